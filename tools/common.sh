# Helpers for the project's shell scripts. Source this file after `set -euo pipefail`.
# shellcheck shell=bash

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
# Lets ccache share objects between checkouts.
export CCACHE_BASEDIR=$root CCACHE_NOHASHDIR=1

say() { printf '%s\n' "$*"; }
warn() { printf 'warning: %s\n' "$*" >&2; }
# die CAUSE [REMEDY]
die() {
  printf 'error: %s\n' "$1" >&2
  if [ $# -gt 1 ]; then printf '  %s\n' "$2" >&2; fi
  exit 1
}

# Prints the comment at the top of the calling script.
print_help() { sed -n '2,/^set /{/^set /!s/^# \{0,1\}//p}' "$0"; }

# The Python environment that Gossamer is built for and installed in. A conda environment qualifies only if it has the
# libraries of environment.yml, because its Python and the system's libraries may not work in one process.
conda=
if [ -n "${CONDA_PREFIX:-}" ] && [ -e "$CONDA_PREFIX/include/CLI/CLI.hpp" ]; then conda=$CONDA_PREFIX; fi
environment=${VIRTUAL_ENV:-${conda:-$root/.venv}}
python=$environment/bin/python

# Activating conda-forge's compiler sets flags that would override the optimization level of every library, and turn
# off the assertions. _FORTIFY_SOURCE warns in the tests, which are not optimized.
remove_conda_optimization_flags() {
  local variable
  for variable in CPPFLAGS CXXFLAGS; do
    export "$variable=$(sed -E 's/(^| )(-O2|-ftree-vectorize|-DNDEBUG|-D_FORTIFY_SOURCE=2)//g' <<<"${!variable:-}")"
  done
}
if [ -n "$conda" ]; then remove_conda_optimization_flags; fi

build_tools=('meson>=1.4' 'meson-python>=0.18' 'nanobind>=3.1' 'pip>=24')
# The environment of environment.yml, if these scripts create it. An installation that was built in it loads its
# libraries, so it is outside of build/.
own_conda=$root/.conda

# create_conda_environment FILE PREFIX: does nothing if PREFIX was already created from the same file.
create_conda_environment() {
  local file=$1 prefix=$2 manager packages
  if cmp -s "$file" "$prefix/created-from.yml"; then return 0; fi
  # After `conda init`, the command is a shell function, and only these variables tell scripts where it is.
  manager=$(type -P micromamba || type -P mamba || type -P conda || say "${MAMBA_EXE:-${CONDA_EXE:-}}")
  [ -n "$manager" ] || die "cannot get the dependencies from conda-forge: found neither micromamba, mamba nor conda" \
    "Put one of them on the PATH, and retry. micromamba is a single file, and needs no root: https://mamba.readthedocs.io"
  say "conda: creating ${prefix#"$root/"} with $manager"
  rm -rf "$prefix"
  packages=$(<"$file")
  # The names of the compiler's packages contain the architecture.
  if [ "$HOSTTYPE" = aarch64 ]; then packages=${packages//_linux-64/_linux-aarch64}; fi
  mkdir -p "$root/build"
  printf '%s\n' "$packages" >"$root/build/conda-packages.yml"
  logged "$root/build/conda.log" "creating the environment" env CONDA_OVERRIDE_GLIBC=2.28 \
    CONDA_ALWAYS_YES=true MAMBA_ALWAYS_YES=true "$manager" env create --prefix "$prefix" --file "$root/build/conda-packages.yml"
  cp "$file" "$prefix/created-from.yml"
}

use_own_conda_environment() {
  create_conda_environment "$root/environment.yml" "$own_conda"
  conda=$own_conda
  export CONDA_PREFIX=$conda PATH=$conda/bin:$PATH
  local script
  set +eu  # these scripts, which select the compiler, are written for interactive shells
  for script in "$conda"/etc/conda/activate.d/*.sh; do
    # shellcheck disable=SC1090
    . "$script" >/dev/null
  done
  set -eu
  remove_conda_optimization_flags
  export CXX="ccache $CXX"  # Meson adds ccache only to a compiler that it has chosen itself
}

# CUDA 12 cannot parse the headers of the conda environment's GCC, so its nvcc gets an older one, in build/.
use_nvcc_host_compiler() {
  local version prefix=$root/build/nvcc-host
  version=$(PATH=$PATH:/usr/local/cuda/bin nvcc --version 2>/dev/null) || return 0
  [[ -n $conda && $version == *"release 12."* && -z ${NVCC_PREPEND_FLAGS:-} ]] || return 0
  mkdir -p "$root/build"
  printf '%s\n' 'channels: [conda-forge, nodefaults]' 'dependencies: [gxx=12, sysroot_linux-64=2.28]' >"$prefix.yml"
  create_conda_environment "$prefix.yml" "$prefix"
  export NVCC_PREPEND_FLAGS="-ccbin $prefix/bin/g++"
}

# Provides the compiler and the libraries: from the system's packages if possible, and otherwise from conda-forge.
use_toolchain() {
  if [ -n "$conda" ]; then return 0; fi
  if [ "$python" -ef "$own_conda/bin/python" ]; then
    use_own_conda_environment
  elif ! "$root/tools/setup" run; then
    [ ! -x "$python" ] || die "the Python of $environment cannot use the libraries of conda-forge instead" \
      "Install the packages above. Or deactivate that environment, remove .venv if it exists, and retry."
    say "setup: continuing despite that error, with conda-forge instead of the system's packages"
    use_own_conda_environment
  fi
}

# Installs the dependencies of the build, creates the environment if necessary, and puts it first on PATH.
use_environment() {
  use_toolchain
  use_nvcc_host_compiler
  if [ ! -x "$python" ]; then
    [ "$environment" = "$root/.venv" ] || die "the active environment $environment has no Python" \
      "Install Python in it, or deactivate it."
    say "python: creating .venv"
    "$(PATH=${conda:-/usr}/bin:$PATH command -v python3)" -m venv "$environment"  # this one has its headers
  fi
  if ! "$python" -c 'import pip' 2>/dev/null; then  # uv omits it
    logged "$root/build/tools.log" "installing pip" "$python" -m ensurepip
  fi
  # This also upgrades older versions, and needs no network if they are recent enough.
  logged "$root/build/tools.log" "installing the build tools" \
    "$python" -m pip install --no-input "${build_tools[@]}"
  PATH=$environment/bin:$PATH
}

# Meson builds the extension module for the interpreter that it runs under.
meson() { "$python" -m mesonbuild.mesonmain "$@"; }

# supervise COMMAND...: runs the command in its own process group, and returns its exit status. If this script is
# interrupted, the whole group gets SIGTERM, and SIGKILL ten seconds later.
supervised=
progress_pid=
supervise() {
  local status=0
  set -m
  "$@" </dev/null &
  supervised=$!
  set +m
  wait "$supervised" || status=$?
  supervised=
  return "$status"
}

# The signal handler: `trap 'interrupted 130' INT; trap 'interrupted 143' TERM HUP`.
interrupted() {
  trap '' INT TERM HUP
  if [ -n "$progress_pid" ]; then kill "$progress_pid" 2>/dev/null || true; fi
  if [ -n "$supervised" ]; then
    kill -TERM -- "-$supervised" 2>/dev/null || true
    local tries=0
    while kill -0 -- "-$supervised" 2>/dev/null && [ "$tries" -lt 100 ]; do
      sleep 0.1
      tries=$((tries + 1))
    done
    kill -KILL -- "-$supervised" 2>/dev/null || true
  fi
  printf 'interrupted\n' >&2
  exit "$1"
}

# Redirects only the command. Messages of a signal handler still go to the script's output.
redirect() {
  local log=$1
  shift
  "$@" >"$log" 2>&1
}

# logged LOG WHAT COMMAND...: the command's output goes to LOG. Its last line is shown every 10 seconds, and the end of
# the log if the command fails.
logged() {
  local log=$1 what=$2 status=0
  shift 2
  mkdir -p "$(dirname "$log")"
  : >"$log"
  (
    trap 'kill $! 2>/dev/null; exit 0' TERM
    while sleep 10 >/dev/null 2>&1 & wait $!; do
      # Only ASCII, because cut counts bytes and would split a character of pip's progress bar.
      line=$(tail -n 1 "$log" | tr '\r' '\n' | tail -n 1 | LC_ALL=C tr -cd '[:print:]' | cut -c 1-100)
      if [ "$line" != "${shown:-}" ]; then say "  $what: $line"; fi
      shown=$line
    done
  ) &
  progress_pid=$!
  supervise redirect "$log" "$@" || status=$?
  kill "$progress_pid" 2>/dev/null || true
  wait "$progress_pid" 2>/dev/null || true
  progress_pid=
  if [ "$status" -ne 0 ]; then
    printf 'error: %s failed (status %s). Last lines of %s:\n' "$what" "$status" "$log" >&2
    tail -n 40 "$log" | sed 's/^/  | /' >&2
  fi
  return "$status"
}

# reject_warnings LOG: fails if a build log has a compiler warning. Unlike -Werror, this leaves the compiler's
# arguments alone, so CI shares its cached objects with all other builds. ccache repeats the warnings of a cached object.
reject_warnings() {
  if grep -E -A 4 ': warning( #[0-9]+-D)?: ' "$1" >&2; then
    die "the compiler printed warnings" "Fix them; the full output is in $1."
  fi
}

# configure DIR OPTION...: runs `meson setup` if DIR is new or the options have changed. Meson itself notices changed
# meson.build files.
configure() {
  local dir=$1 options verb=()
  shift
  options=$(printf '%s\n' "$@")
  if [ -f "$dir/build.ninja" ] && [ "$(cat "$dir/environment.txt" 2>/dev/null)" != "$environment" ]; then
    say "build: starting over, because $dir was built for another environment"
    rm -r "$dir"  # another environment may have another compiler and other libraries
  elif [ -f "$dir/build.ninja" ]; then
    if [ "$(cat "$dir/options.txt" 2>/dev/null)" = "$options" ]; then return 0; fi
    verb=(--reconfigure)
  elif [ -e "$dir" ]; then
    verb=(--wipe)  # an earlier configuration failed
    [ -f "$dir/meson-private/coredata.dat" ] || verb=()
  fi
  # Uses a fast linker if there is one, unless $CXX_LD names another. conda-forge's compiler keeps its own.
  if [ -z "${CXX_LD:-}$conda" ]; then
    if command -v mold >/dev/null; then export CXX_LD=mold
    elif command -v ld.lld >/dev/null; then export CXX_LD=lld
    fi
  fi
  logged "$dir.configure.log" "configuring $dir" meson setup "${verb[@]}" "$@" "$dir" "$root"
  printf '%s\n' "$options" >"$dir/options.txt"
  printf '%s\n' "$environment" >"$dir/environment.txt"
}
