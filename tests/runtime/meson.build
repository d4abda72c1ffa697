subdir('control')
subdir('node')
subdir('monitoring')
subdir('worker')
subdir('library')

runtime_test = executable('runtime_test',
  'storage/checkpoint_files_test.cc',
  'checkpoint/checkpoint_messages_test.cc',
  'storage/safetensors_test.cc',
  'checkpoint/start_plan_test.cc',
  'config/base_test.cc',
  'config/launch_info_test.cc',
  'config/round_trip_test.cc',
  'config/run_config_test.cc',
  'config/check_run_test.cc',
  'launcher/launch_test.cc',
  override_options: unoptimized, dependencies: [commands_dep, gtest_dep, gmock_dep])
gtests += {'program': runtime_test, 'tests': {
  'checkpoint': ['Checkpoint*:Safetensors.*:StopPolicy.*'],
  'launch': ['Launch.*:LaunchProcess.*:StopSignals.*'],
  'config': ['*'],
}, 'samples': {
  'config': '-Validator.*/simulated_*:Validator.*/cpp_nodes:Validator.*/pytorch',
}}

session_test = executable('session_test',
  data_plane_proto[1],
  exchange_proto[1],
  plan_proto[1],
  group_proto[1],
  'plan/fragment_policy_test.cc',
  'plan/overlap_policy_test.cc',
  'plan/plan_test.cc',
  'config/defaults_test.cc',
  'plan/shares_test.cc',
  'group/data_plane/engine_driver_test.cc',
  'group/data_plane/handshake_test.cc',
  'group/data_plane/transport_log_test.cc',
  'group/data_plane/update_guard_test.cc',
  'session/device_test.cc',
  'plan/agenda/agenda_test.cc',
  'session/exchange/state_test.cc',
  'session/gpu_test.cc',
  'group/barrier_test.cc',
  'group/collectives_test.cc',
  'group/control_all_reduce_test.cc',
  'group/elastic_test.cc',
  'group/spill_buffer_test.cc',
  'session/jitter_test.cc',
  'session/messages_test.cc',
  'session/session_test.cc',
  override_options: unoptimized, dependencies: [runtime_dep, trainer_dep, cuda_dep, gtest_dep, gmock_dep])
gtests += {'program': session_test, 'except': ['*SessionOnADevice.*', '*OnAGpu.*'], 'tests': {
  'engine-driver': ['EngineDriver.*'],
  'handshake': ['FabricSelection.*:FabricTrial.*'],
  'jitter': ['Jitter*'],
  'jitter-long': ['LongJitter.*', {'suite': 'long', 'timeout': 900}],
  'session': ['*'],
}, 'samples': {
  'session': '-SavedState.ResumesBitwise/*:ResetAlgorithm.ForgetsHistory/*',
  'jitter': 'Jitter.*/ad_psgd_on_an_odd_ring:Jitter.*/*push_sum:JitterControl.*',
}}
if cuda_found
  gtests += {'program': session_test, 'tests': {
    'session-device': ['*SessionOnADevice.*',
      {'env': {'LD_LIBRARY_PATH': fake_cuda_dir}, 'depends': libcuda}],
  }}
endif
# The same on a real GPU.
gtests += {'program': session_test, 'tests': {'session-gpu': ['*OnAGpu.*:*MatchesHostBitwise*']}}

# A separate program, because it replaces operator new.
session_memory_test = executable('session_memory_test', 'session/memory_test.cc',
  override_options: unoptimized, dependencies: [runtime_dep, gtest_dep, gmock_dep])
gtests += {'program': session_memory_test, 'tests': {'session-memory': ['*', {'suite': 'full'}]}}
