checkers_lib = static_library('checkers', 'checked_run.cc', 'checkers.cc',
  override_options: optimized, dependencies: [simulator_dep, xxhash_dep])
checkers_dep = declare_dependency(link_with: checkers_lib, dependencies: simulator_dep)
simulator_test_deps = [checkers_dep, gtest_dep]
simulator_options = {'env': {'SOURCE_ROOT': meson.project_source_root()}}
simulator_test = executable('simulator_test',
  'checkers_test.cc', 'combinations_test.cc', 'defaults_test.cc', 'diloco_test.cc', 'elastic_test.cc',
  'files_test.cc', 'fusion_test.cc', 'identities_test.cc', 'methods_test.cc', 'priority_scheduling_test.cc',
  'predicted_plan_test.cc', 'round_time_test.cc', 'routing_test.cc', 'server_test.cc', 'simulation_test.cc',
  'streaming_test.cc', 'survey_test.cc',
  override_options: optimized, dependencies: simulator_test_deps)
gtests += {'program': simulator_test, 'common': simulator_options, 'tests': {
  # Checks the compatibility table: supported combinations must run, and the others must be rejected.
  'combinations': ['Combinations.*', {'suite': 'full'}],
  'survey': ['*Survey.*'],
  'simulator-streaming': ['LongStreaming.*', {'suite': 'long'}],
  'simulator': ['*', {'timeout': 600}],
}, 'samples': {
  'combinations': '*/one_bit_gossip:*/all_reduce:*/ad_psgd:*.ElasticCombinationsSurviveRestart/*',
  'simulator': '-ElasticSimulation.EveryAlgorithmSurvives*:*.ScalesToThousandPeers:' +
    '*.SurvivesFailuresAroundTheSwitch:*.ExactStepsLoadHostsLikeARing:*.ConvergesAtMaximumStaleness:' +
    '*.OnlyBlockingOnesCostTime:*.SendsOldestRoundFirst:*.LargerWindowsAreFaster*:*.HopDropsNothing*:' +
    '*.ModelsRandomPauses:*.TrafficIsBoundedForAnyPeerCount:*.KeepsThroughputWithABrokenLink:' +
    '*.OverlapsForwardPass:*.MatchesLatencyBoundRuns:*.BeatsBothExtremes:*.ViewMayPrecede*',
}}
gtests += {'program': simulator_test, 'tests': {
  'all-combinations': ['Combinations.*',
    {'suite': 'long', 'timeout': 900, 'env': simulator_options['env'] + {'GOSSAMER_COMBINATIONS': 'all'}}],
}}

# Config keys. A separate program, because it registers an algorithm.
settings_test = executable('settings_test', 'every_key_test.cc', 'new_algorithm_test.cc', 'bubble.cc',
  override_options: optimized, dependencies: simulator_test_deps)
gtests += {'program': settings_test, 'common': simulator_options, 'tests': {'settings': ['*']}}

lockstep_test = executable('lockstep_test', 'lockstep_test.cc', 'step_clock_test.cc',
  override_options: unoptimized, dependencies: [simulator_dep, gtest_dep])
gtests += {'program': lockstep_test, 'tests': {'lockstep': ['*', {'timeout': 600}]}}
gtests += {'program': lockstep_test, 'tests': {
  'many-lockstep-cases': ['All/*',
    {'suite': 'long', 'timeout': 4800, 'env': {'GOSSAMER_LOCKSTEP_CASES': '40'}}],
}}
