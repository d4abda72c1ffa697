test('kernels', executable('kernels_test', 'codecs_test.cc', 'conformance_test.cc', 'dense_codecs_test.cc', 'implementations_test.cc', 'low_rank_test.cc', 'vector_test.cc',
  override_options: unity, dependencies: [kernels_dep, gtest_dep]), protocol: 'gtest')
# The compiled GPU kernels, in the interpreter and on a GPU if there is one.
device_test = executable('device_test', 'device_cases.cc', 'device_test.cc', 'device_vector_cases.cc', dependencies: [fake_cuda_dep, gtest_dep])
test('device', device_test, protocol: 'gtest', depends: libcuda, timeout: 300, args: '--gtest_filter=-*.Long*')
test('device-long', device_test, protocol: 'gtest', depends: libcuda, timeout: 900, suite: 'long', args: '--gtest_filter=*.Long*')
