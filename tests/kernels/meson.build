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
device_test = executable('device_test', 'device_cases.cc', 'device_vector_cases.cc', 'device_test.cc',
  override_options: optimized, dependencies: [fake_cuda_dep, gtest_dep])
gtests += {'program': device_test, 'tests': {
  'device-long': ['*.Long*', {'suite': 'long', 'timeout': 900, 'depends': libcuda}],
  # Must not find the fake driver, neither in its process nor on the library path, where `depends` puts it.
  'device-gpu': ['*.CudaMatchesHost/*'],
  'device': ['*', {'depends': libcuda}],
}, 'samples': {
  'device': '-*/low_rank_3_*:*/low_rank_4_*:*/low_rank_*_by_tensor__rejects',
}}
