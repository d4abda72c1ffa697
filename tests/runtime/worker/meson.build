worker_test = executable('worker_test',
  'large_model_test.cc', '../coordination/progress/loop_totals_test.cc', '../coordination/messages_test.cc',
  '../coordination/stop_state_test.cc', '../state/transferred_state_test.cc',
  'worker_test.cc', worker_proto[1],
  override_options: unoptimized, dependencies: [runtime_dep, gtest_dep, gmock_dep])
gtests += {'program': worker_test, 'tests': {
  'large-model': ['*LargeModel.*', {'suite': 'long', 'timeout': 1200, 'is_parallel': false}],
  # Needs about 12 GB of memory and 6 GB of disk.
  'worker-large-state': ['LargeState.*', {'suite': 'long', 'timeout': 900}],
  'worker': ['*'],
}}
