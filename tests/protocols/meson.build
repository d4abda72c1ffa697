# The control protocols on their own, with generated delays and failures.
protocols_test = executable('protocols_test',
  'async_all_reduce_test.cc',
  'checkpoint_commit_test.cc',
  'checkpoint_interval_test.cc',
  'cut_test.cc',
  'message_count_test.cc',
  'norm_exchange_test.cc',
  'progress_table_test.cc',
  'protocol_driver_test.cc',
  'safepoint_coordinator_test.cc',
  'step_counts_test.cc', worker_proto[1],
  statistics_proto[1],
  override_options: unoptimized, dependencies: [simulator_dep, gtest_dep])
in_memory = {'TMPDIR': '/dev/shm'}  # the tests flush thousands of checkpoint files
gtests += {'program': protocols_test, 'tests': {'protocols': ['*', {'timeout': 600, 'env': in_memory}]}}
gtests += {'program': protocols_test, 'tests': {
  'all-protocols': ['*', {'suite': 'long', 'timeout': 1800,
    'env': in_memory + {'GOSSAMER_PROTOCOL_CASES': '500'}}],
}}

# Optimized, because the libraries would otherwise use its slow copies of their templates.
life_cycle_test = executable('life_cycle_test', 'life_cycle_test.cc', override_options: 'optimization=1',
  dependencies: [simulator_dep, gtest_dep])
long_life_cycles = {'suite': 'long', 'timeout': 7200, 'env': in_memory}
gtests += {'program': life_cycle_test, 'tests': {
  'life-cycle': ['Small/*/auto_3_elastic_shared_*:Small/*/adpsgd_2_fixed_*:Small/EarlyStop.*/auto_*_vote3_*',
    {'timeout': 600, 'env': in_memory}],
  'life-cycles-ad-psgd': ['*/adpsgd_*', long_life_cycles],
  'life-cycles-choco-sgd': ['*/chocosgd_*', long_life_cycles],
  'life-cycles-default': ['*', long_life_cycles],
}}

# The test takes the place of MessageLite::ParseFromArray(), through which all peers parse their messages.
dishonest_member_test = executable('dishonest_member_test', 'dishonest_member_test.cc',
  cpp_args: ['-DGOSSAMER_SOURCE_ROOT="@0@"'.format(meson.project_source_root()),
    '-DGOSSAMER_PROTOC="@0@"'.format(protoc.full_path())],
  link_args: '-Wl,--wrap=_ZN6google8protobuf11MessageLite14ParseFromArrayEPKvi',
  override_options: 'optimization=1', dependencies: [simulator_dep, gtest_dep])
# ThreadSanitizer cannot follow a fork within a fiber, and the test has only one thread.
if get_option('b_sanitize') != 'thread'
  gtests += {'program': dishonest_member_test, 'tests': {
    'dishonest-member': ['*', {'timeout': 600, 'env': in_memory}],
  }}
  gtests += {'program': dishonest_member_test, 'tests': {
    'every-lie': ['*', {'suite': 'long', 'timeout': 3600,
      'env': in_memory + {'GOSSAMER_PROTOCOL_CASES': '1000000'}}],
  }}
endif
