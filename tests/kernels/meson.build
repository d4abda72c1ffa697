kernels_test = executable('kernels_test',
  'codecs_test.cc', 'conformance_test.cc', 'damping_test.cc', 'dense_codecs_test.cc',
  'edge_reference_test.cc', 'implementations_test.cc', 'low_rank_test.cc', 'vector_test.cc',
  override_options: optimized, dependencies: [kernels_dep, gtest_dep])
gtests += {'program': kernels_test, 'tests': {'kernels': ['*']}, 'samples': {
  'kernels': '-*/EachCode.*/stochastic*_two:*.SatisfyContractionBound/*_model',
}}
if host_machine.cpu_family() == 'x86_64'
  selection_test = executable('selection_test', 'selection_test.cc', override_options: unoptimized,
    dependencies: [kernels_dep, gtest_dep])
  gtests += {'program': selection_test, 'tests': {'kernel-selection': ['*']}}
endif

# The compiled GPU kernels, in the interpreter and on a GPU if there is one.
device_test = executable('device_test', 'device_test.cc', link_with: device_cases_lib,
  override_options: optimized, dependencies: [fake_cuda_dep, gtest_dep])
gtests += {'program': device_test, 'tests': {
  'device-long': ['*.Long*', {'suite': 'long', 'timeout': 900, 'depends': libcuda}],
  # Must not find the fake driver, neither in its process nor on the library path, where `depends` puts it.
  'device-gpu': ['*.CudaMatchesHost/*'],
  'device': ['*', {'depends': libcuda}],
}, 'samples': {
  'device': '-*/low_rank_3_*:*/low_rank_4_*:*/low_rank_*_by_tensor__rejects',
}}

# The source of the same kernels under ThreadSanitizer, which excludes other instrumentation.
tsan = '-fsanitize=thread'
if (host_machine.cpu_family() == 'x86_64' and not sanitized and not get_option('b_coverage')
    and cpp.links('int main() {}', args: tsan, name: 'ThreadSanitizer'))
  fiber_warp_lib = static_library('fiber_warp', 'fiber_warp.cc', include_directories: root_inc,
    override_options: 'optimization=2')
  # The instrumented copies of inline functions replace those of the libraries.
  race_test = executable('race_test', 'fiber_stream.cc', 'race_test.cc', cpp_args: [tsan, '-g1'],
    link_args: tsan, link_with: [fiber_warp_lib, device_cases_lib],
    override_options: unity + ['optimization=g'], dependencies: [kernels_dep, gtest_dep])
  test('kernel-races', race_test, args: '--gtest_filter=-Long*', protocol: 'gtest', timeout: 600)
  test('kernel-races-long', race_test, args: '--gtest_filter=Long*',
    protocol: 'gtest', timeout: 1800, suite: 'long')
endif
