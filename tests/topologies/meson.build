topologies_test = executable('topologies_test',
  'design_test.cc', 'docs_test.cc', 'draw_test.cc', 'families_test.cc', 'file_test.cc', 'large_test.cc',
  'prediction_test.cc', 'random_schedules_test.cc', 'reaching_matchings_test.cc', 'repair_test.cc',
  'spectrum_test.cc',
  cpp_args: ['-DGOSSAMER_TEST_DATA="@0@"'.format(meson.current_source_dir() / 'data'),
    '-DGOSSAMER_DOCS="@0@"'.format(meson.project_source_root() / 'docs')],
  override_options: optimized, dependencies: [topologies_dep, gtest_dep, json_dep])
gtests += {'program': topologies_test, 'tests': {
  'topologies-large': ['*HugeTopology.*:*LargeTopology.*', {'suite': 'long'}],
  'topologies': ['*'],
}, 'samples': {
  'topologies': '-*.MatchPublishedConsensusFactors:*.ClosedFormMatchesComputation/1?',
}}
