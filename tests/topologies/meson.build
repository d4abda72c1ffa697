# Tests of topologies.
test('topologies', executable('topologies_test', 'design_test.cc', 'families_test.cc', 'random_schedules_test.cc',
  'prediction_test.cc', 'spectrum_test.cc', 'repair_test.cc',
  override_options: unity, dependencies: [topologies_dep, gtest_dep]), protocol: 'gtest')
test('topology-files', executable('topology_files_test', 'docs_test.cc', 'draw_test.cc', 'file_test.cc',
  cpp_args: ['-DGOSSAMER_TEST_DATA="@0@"'.format(meson.current_source_dir() / 'data'),
    '-DGOSSAMER_DOCS="@0@"'.format(meson.project_source_root() / 'docs')],
  override_options: unity, dependencies: [topologies_dep, gtest_dep, json_dep]), protocol: 'gtest')
test('topologies-large', executable('topologies_large_test', 'large_test.cc',
  dependencies: [topologies_dep, gtest_dep]), protocol: 'gtest', timeout: 120, suite: 'long')
