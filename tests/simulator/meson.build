# The tests of the simulator.
simulator_test_deps = [simulator_dep, gtest_dep]
simulator_test = executable('simulator_test', 'checkers_test.cc', 'defaults_test.cc', 'diloco_test.cc', 'elastic_test.cc', 'files_test.cc', 'priority_scheduling_test.cc', 'fusion_test.cc', 'identities_test.cc', 'methods_test.cc', 'round_time_test.cc', 'routing_test.cc', 'server_test.cc', 'simulation_test.cc', 'streaming_test.cc', override_options: unity, dependencies: simulator_test_deps)
test('simulator', simulator_test, protocol: 'gtest', timeout: 300, args: '--gtest_filter=-LongStreaming.*')
test('simulator-streaming', simulator_test, protocol: 'gtest', timeout: 300, suite: 'long', args: '--gtest_filter=LongStreaming.*')
test('survey', executable('survey_test', 'survey_test.cc', dependencies: simulator_test_deps), protocol: 'gtest', timeout: 120,
  env: {'SOURCE_ROOT': meson.project_source_root()})
# Checks the compatibility table: supported combinations must run, and the others must be rejected.
combinations_test = executable('combinations_test', 'combinations_test.cc', dependencies: simulator_test_deps)
test('combinations', combinations_test, protocol: 'gtest', timeout: 300, suite: 'full')
test('all-combinations', combinations_test, protocol: 'gtest', timeout: 900, suite: 'long', env: {'GOSSAMER_COMBINATIONS': 'all'})
# Config keys. A separate program, because it registers an algorithm.
test('settings', executable('settings_test', 'bubble.cc', 'every_key_test.cc', 'new_algorithm_test.cc', dependencies: simulator_test_deps),
  protocol: 'gtest', timeout: 240, env: {'SOURCE_ROOT': meson.project_source_root()})
