# The control protocols on their own, with generated delays and failures.
protocols_test = executable('protocols_test',
  'background_sum_test.cc', 'end_vote_test.cc', 'pause_coordinator_test.cc', 'roll_call_test.cc',
  override_options: unoptimized, dependencies: [simulator_dep, gtest_dep])
gtests += {'program': protocols_test, 'tests': {'protocols': ['*']}}
gtests += {'program': protocols_test, 'tests': {
  'all-protocols': ['*', {'suite': 'long', 'timeout': 900, 'env': {'GOSSAMER_PROTOCOL_CASES': '500'}}],
}}
