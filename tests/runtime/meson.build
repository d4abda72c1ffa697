# Tests of runtime.
subdir('control')
subdir('node')
test('launch', executable('launch_test', 'launcher/launch_test.cc', dependencies: [commands_dep, gtest_dep]), protocol: 'gtest')
test('session', executable('session_test', 'session/agreement_test.cc', 'session/barrier_test.cc', 'session/elastic_test.cc', 'session/collectives_test.cc', 'session/session_test.cc', 'session/state_test.cc', 'session/update_guard_test.cc', override_options: unity, dependencies: [runtime_dep, gtest_dep]), protocol: 'gtest', timeout: 180)
test('session-device', executable('session_device_test', 'session/device_test.cc', dependencies: [fake_cuda_dep, runtime_dep, gtest_dep]),
  protocol: 'gtest', env: {'LD_LIBRARY_PATH': fake_cuda_dir}, depends: libcuda)
# The same on a real GPU.
test('session-gpu', executable('session_gpu_test', 'session/device_test.cc', 'session/gpu_test.cc', dependencies: [runtime_dep, cuda_dep, gtest_dep]),
  protocol: 'gtest', args: '--gtest_filter=*OnAGpu*:*MatchesHostBitwise*')
test('engine-driver', executable('engine_driver_test', 'session/engine_driver_test.cc', dependencies: [runtime_dep, gtest_dep]), protocol: 'gtest')
jitter_test = executable('jitter_test', 'session/jitter_test.cc', dependencies: [runtime_dep, gtest_dep])
test('jitter', jitter_test, protocol: 'gtest', timeout: 120, args: '--gtest_filter=-LongJitter.*')
test('jitter-long', jitter_test, protocol: 'gtest', timeout: 900, suite: 'long', args: '--gtest_filter=LongJitter.*')
test('session-memory', executable('session_memory_test', 'session/memory_test.cc', dependencies: [runtime_dep, gtest_dep, gmock_dep]),
  protocol: 'gtest', timeout: 120, suite: 'full')
test('handshake', executable('handshake_test', 'session/handshake_test.cc', dependencies: [runtime_dep, gtest_dep]), protocol: 'gtest')
test('launch_info', executable('launch_info_test', 'config/launch_info_test.cc', dependencies: [config_dep, gtest_dep]), protocol: 'gtest')
test('config', executable('config_test', 'config/base_test.cc', 'config/run_config_test.cc', 'config/round_trip_test.cc', override_options: unity, dependencies: [runtime_dep, gtest_dep]), protocol: 'gtest')
test('checkpoint', executable('checkpoint_test', 'checkpoint/checkpoint_files_test.cc', 'checkpoint/safetensors_test.cc',
  dependencies: [worker_dep, gtest_dep, gmock_dep]), protocol: 'gtest')
