# Gossamer: decentralized gossip-based training.
#
# Directories are listed in layer order: each may depend only on those before it.
# tests/scripts/layers_test.py enforces this.
project('gossamer', 'cpp',
  version: '0.1.0',
  license: 'Apache-2.0',
  meson_version: '>=1.0',
  # Without dpkg-dev, Meson defaults libdir to lib64 on Debian, which pkg-config does not search.
  default_options: ['cpp_std=c++20', 'warning_level=3', 'buildtype=release', 'b_ndebug=false',
    'default_library=static', 'libdir=lib'])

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

# At -O3, GCC 12 reports false positives inside std::string and std::vector (GCC bugs 105329 and 105651).
if get_option('optimization') == '3'
  add_project_arguments(cpp.get_supported_arguments('-Wno-restrict', '-Wno-stringop-overflow'),
    language: 'cpp')
endif

# ThreadSanitizer does not model fences; ours only order memory shared between processes. Sanitizers also
# cause false -Wmaybe-uninitialized warnings.
sanitized = get_option('b_sanitize') != 'none'
if sanitized
  add_project_arguments(cpp.get_supported_arguments('-Wno-tsan', '-Wno-maybe-uninitialized'), language: 'cpp')
endif

# Parsing headers dominates compile time, so libraries use unity builds. Names in anonymous namespaces must
# therefore be unique within a library.
unity = ['unity=on', 'unity_size=256']
# Only loops over tensors gain from -O3. All other code uses these options, and compiles a third faster.
control_code = unity + ['optimization=1']
# Spurious in unity builds.
add_project_arguments(cpp.get_supported_arguments('-Wno-subobject-linkage'), language: 'cpp')

threads_dep = dependency('threads')
expected_dep = declare_dependency()
if not cpp.has_header('tl/expected.hpp')
  error('tl/expected.hpp not found: run `tools/setup run`, or see docs/installation.md')
endif
fmt_dep = dependency('fmt', version: '>=9')
spdlog_dep = dependency('spdlog', version: '>=1.10')
xxhash_dep = dependency('libxxhash')
yaml_dep = dependency('yaml-cpp', version: '>=0.7')
json_dep = dependency('nlohmann_json', version: '>=3.11')
eigen_dep = dependency('eigen3', version: '>=3.4')
zlib_dep = dependency('zlib')
hwy_dep = dependency('libhwy', version: '>=1.0')
cli11_dep = dependency('CLI11', version: '>=2.1')
protobuf_dep = dependency('protobuf', version: '>=3.21')
protoc = find_program('protoc')
boost_dep = dependency('boost', version: '>=1.74', required: false)
if not boost_dep.found()
  # Recent Meson versions miss a Boost that has no compiled libraries. Only its headers are needed.
  if not cpp.compiles('#include <boost/version.hpp>\nstatic_assert(BOOST_VERSION >= 107400);',
    name: 'Boost headers')
    error('Boost 1.74 or later not found: run `tools/setup run`, or see docs/installation.md')
  endif
  boost_dep = declare_dependency(compile_args: '-DBOOST_ALL_NO_LIB')
endif
openssl_dep = dependency('openssl', version: '>=3.0')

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
cuda_note = '(nvcc not found: GPU tests are skipped)'
if get_option('cuda').disabled()
  cuda_note = '(-Dcuda=disabled: GPU tests are skipped)'
endif
# Tests compare the declarations of dynamically loaded functions with these headers.
cuda_headers = declare_dependency(compile_args: cuda_found ? ['-isystem', cuda_home / 'include'] : [])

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

summary({
    'UCX': ucx_dep,
    'libfabric': libfabric_dep,
    'CUDA': cuda_found ? nvcc.full_path() : 'NO ' + cuda_note,
  }, section: 'Features', bool_yn: true)
