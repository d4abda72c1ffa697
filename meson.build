# Gossamer: decentralized gossip-based training.
#
# Directories are listed in layer order: each may depend only on those before it.
# tests/scripts/layers_test.py enforces this.
project('gossamer', 'cpp',
  version: '0.1.0',
  license: 'Apache-2.0',
  meson_version: '>=1.4',
  # Without dpkg-dev, Meson defaults libdir to lib64 on Debian, which pkg-config does not search.
  default_options: ['cpp_std=c++23', 'warning_level=3', 'buildtype=release', 'b_ndebug=false',
    'b_pie=true', 'default_library=static', 'libdir=lib'])

cpp = meson.get_compiler('cpp')
fs = import('fs')
root_inc = include_directories('.')

# Fused multiply-add is disabled so that results are bitwise identical across compilers.
add_project_arguments(cpp.get_supported_arguments(
    '-ffp-contract=off', '-Wno-missing-field-initializers', '-Wimplicit-fallthrough', '-Wnon-virtual-dtor'),
  language: 'cpp')

# Keeps the source path out of __FILE__, so that ccache can share objects between checkouts.
add_project_arguments('-fmacro-prefix-map=@0@/='.format(meson.project_source_root()), language: 'cpp')

# Less frequent garbage collection makes GCC compile faster, at the cost of memory.
if cpp.get_id() == 'gcc'
  add_project_arguments('--param=ggc-min-heapsize=786432', language: 'cpp')
endif

# ThreadSanitizer does not model fences; ours only order memory shared between processes. Sanitizers also
# cause false -Wmaybe-uninitialized warnings.
sanitized = get_option('b_sanitize') != 'none'
if sanitized
  add_project_arguments(cpp.get_supported_arguments('-Wno-tsan', '-Wno-maybe-uninitialized'), language: 'cpp')
endif

# Peers parse what other machines send, so a memory error must end the process instead of running code. The
# options are those of the OpenSSF's hardening guide. tests/packaging checks the binaries for them.
add_project_arguments(cpp.get_supported_arguments('-fstack-protector-strong', '-fstack-clash-protection',
    '-fcf-protection=full', '-mbranch-protection=standard'),
  '-D_GLIBCXX_ASSERTIONS=1', language: 'cpp')
add_project_link_arguments('-Wl,-z,relro', '-Wl,-z,now', '-Wl,-z,noexecstack', language: 'cpp')
if not sanitized  # fortified functions bypass the sanitizers' own checks
  add_project_arguments('-include', meson.project_source_root() / 'base/fortify.h', language: 'cpp')
endif

# Parsing headers dominates compile time, so libraries use unity builds. Names in anonymous namespaces must
# therefore be unique within a library.
unity = ['unity=on', 'unity_size=256']
# Only loops over tensors gain from -O3. All other code uses these options, and compiles a third faster.
control_code = unity + ['optimization=1']
# Spurious in unity builds.
add_project_arguments(cpp.get_supported_arguments('-Wno-subobject-linkage'), language: 'cpp')

# Before glibc 2.34, dlopen(), shm_open() and the threads are not part of libc.
add_project_link_arguments('-ldl', '-lrt', '-pthread', language: 'cpp')

# A job may not load the cluster's module from which the compiler came. Conda's LDFLAGS have their own path.
libstdcxx = run_command(cpp.cmd_array(), '-print-file-name=libstdc++.so.6', check: true).stdout().strip()
has_own_libstdcxx = fs.is_absolute(libstdcxx) and not libstdcxx.startswith('/usr/lib')
if has_own_libstdcxx and not ' '.join(get_option('cpp_link_args')).contains('-rpath')
  add_project_link_arguments('-Wl,-rpath,' + fs.parent(libstdcxx), language: 'cpp')
endif

threads_dep = dependency('threads')

# All missing dependencies are reported at once, with their packages in Debian and Ubuntu.
missing = []
foreach library : [
    # variable, pkg-config module, minimum version, package
    ['cli11_dep', 'CLI11', '2.1', 'libcli11-dev'],
    ['eigen_dep', 'eigen3', '3.4', 'libeigen3-dev'],
    ['fmt_dep', 'fmt', '9', 'libfmt-dev'],
    ['hwy_dep', 'libhwy', '1.0', 'libhwy-dev'],
    ['json_dep', 'nlohmann_json', '3.11', 'nlohmann-json3-dev'],
    ['openssl_dep', 'openssl', '3.0', 'libssl-dev'],
    ['protobuf_dep', 'protobuf', '3.21', 'libprotobuf-dev'],
    ['spdlog_dep', 'spdlog', '1.10', 'libspdlog-dev'],
    ['utf8proc_dep', 'libutf8proc', '2.2', 'libutf8proc-dev'],
    ['xxhash_dep', 'libxxhash', '0.8', 'libxxhash-dev'],
    ['yaml_dep', 'yaml-cpp', '0.7', 'libyaml-cpp-dev'],
    ['zlib_dep', 'zlib', '1.2', 'zlib1g-dev'],
  ]
  candidate = dependency(library[1], version: '>=' + library[2], required: false)
  set_variable(library[0], candidate)
  if not candidate.found()
    missing += '@0@ @1@ or later (@2@)'.format(library[1], library[2], library[3])
  endif
endforeach
protoc = find_program('protoc', required: false)
if not protoc.found()
  missing += 'protoc (protobuf-compiler)'
endif
boost_dep = dependency('boost', version: '>=1.74', required: false)
if not boost_dep.found()
  # Recent Meson versions miss a Boost that has no compiled libraries. Only its headers are needed.
  if not cpp.compiles('#include <boost/version.hpp>\nstatic_assert(BOOST_VERSION >= 107400);',
    name: 'Boost headers')
    missing += 'Boost 1.74 or later (libboost-dev)'
  endif
  boost_dep = declare_dependency(compile_args: '-DBOOST_ALL_NO_LIB')
endif
if cpp.get_id() == 'gcc' and cpp.version().version_compare('<16')
  missing += 'GCC 16 or later (g++)'
endif
if missing.length() > 0
  error('these dependencies are missing:\n  ' + '\n  '.join(missing) +
    '\nInstall them, or run tools/build in the source tree. It gets them with apt or, without root, from ' +
    'conda-forge (environment.yml). See docs/guides/installation.md.')
endif

# Headers only: transports/ucx/ucx_library.cc loads the library at run time.
ucx_dep = dependency('ucx', version: '>=1.13', required: get_option('ucx')).partial_dependency(
  compile_args: true, includes: true)
# Only its headers: transports/libfabric/ofi_library.cc loads it when a run needs it.
libfabric_dep = dependency('libfabric', version: '>=1.17',
  required: get_option('libfabric')).partial_dependency(
  compile_args: true, includes: true)
# Only its headers, likewise: transports/gpu_affinity.cc loads it.
hwloc_dep = dependency('hwloc', version: '>=2.1', required: get_option('hwloc')).partial_dependency(
  compile_args: true, includes: true)

# The toolkit only compiles the kernels. base/cuda_driver.cc loads the driver at run time.
nvcc = find_program('nvcc', dirs: ['/usr/local/cuda/bin'], required: get_option('cuda'))
cuda_home = nvcc.found() ? fs.parent(fs.parent(nvcc.full_path())) : '/usr/local/cuda'
cuda_found = nvcc.found()
if not fs.exists(cuda_home / 'include/cuda.h')  # as in conda-forge's toolkit
  cuda_home = cuda_home / 'targets' / host_machine.cpu_family() + '-linux'
endif
# Tests compare the declarations of dynamically loaded functions with these headers.
cuda_headers = declare_dependency(compile_args: cuda_found ? ['-isystem', cuda_home / 'include'] : [])
# conda-forge and NVIDIA's repositories package these headers separately from the compiler.
nvtx_found = cuda_found and fs.exists(cuda_home / 'include/nvtx3/nvToolsExt.h')

# Embeds asset files in a target. With embed.process('assets/report.css') among its sources, the target can
# include <report.css.h>, which defines gossamer::assets::kReportCss.
embed = generator(find_program('tools/embed.py'), output: '@PLAINNAME@.h', arguments: ['@INPUT@', '@OUTPUT@'])

# Compiles a directory's message schemas. With custom_target(input: 'NAME.proto', kwargs: compile_proto)
# among its sources, a library can include "DIRECTORY/NAME.pb.h".
compile_proto = {
  'output': ['@BASENAME@.pb.cc', '@BASENAME@.pb.h'],
  'command': [protoc, '--proto_path=@SOURCE_ROOT@', '--cpp_out=@BUILD_ROOT@', '@INPUT@'],
}

wheel = get_option('wheel')
build_binding = wheel or get_option('python')
if build_binding
  python = import('python').find_installation(pure: false)
endif
executable_install = {'install': true}
if wheel
  executable_install += {'install_dir': python.get_install_dir() / 'gossamer/bin',
    'install_tag': 'python-runtime'}
endif

subdir('include')
subdir('base')
subdir('topologies')
subdir('kernels')
subdir('transports')
subdir('gossip')
subdir('runtime')
subdir('trainer')
subdir('simulator')
subdir('cli')
subdir('benchmarks')
subdir('tests/gpu')
if build_binding
  subdir('python')
endif

foreach directory : ['digits', 'data', 'libtorch']
  install_subdir('examples' / directory, install_dir: get_option('datadir') / 'gossamer' / 'examples')
endforeach

if get_option('tests').allowed()
  gtest_library_dep = dependency('gtest', required: get_option('tests'))
  gmock_dep = dependency('gmock', required: get_option('tests'))
  if gtest_library_dep.found()
    subdir('tests')
  endif
endif

# tools/build repeats the lines that say NO.
foreach feature : [
    # option, whether it is built, what it provides, what it needs
    ['cuda', cuda_found, 'training on GPUs', 'nvcc 12 or later on the PATH'],
    ['ucx', ucx_dep.found(), 'RDMA through UCX', 'the headers of UCX 1.13 or later'],
    ['libfabric', libfabric_dep.found(), 'RDMA through libfabric', 'the headers of libfabric 1.17 or later'],
    ['hwloc', hwloc_dep.found(), 'GPU to NIC affinity', 'the headers of hwloc 2.1 or later'],
  ]
  if feature[1]
    outcome = 'YES'
  elif get_option(feature[0]).disabled()
    outcome = 'NO (-D@0@=disabled)'.format(feature[0])
  else
    outcome = 'NO (needs @0@)'.format(feature[3])
  endif
  summary(feature[2], outcome, section: 'Features')
endforeach
if cuda_found
  summary('machine code for GPUs',
    expects_gpu ? 'YES' : 'NO (the driver compiles it at the first start; -Dcuda=enabled includes it)',
    section: 'Features')
  summary('ranges in GPU profiles', nvtx_found ? 'YES' : 'NO (needs the NVTX headers of the CUDA toolkit)',
    section: 'Features')
endif
