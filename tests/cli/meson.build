cli_test = executable('cli_test',
  'algorithms_test.cc', 'command_test.cc', 'doctor_test.cc', 'hosts_test.cc', 'report_command_test.cc',
  'topology_command_test.cc',
  cpp_args: fake_cuda_driver_arg, override_options: unoptimized,
  dependencies: [commands_dep, json_dep.as_system(), gtest_dep, gmock_dep])
cli_options = {'depends': [gossamer_exe, fake_cuda_driver],
  'env': {'COMMAND_UNDER_TEST': gossamer_exe.full_path(), 'SOURCE_ROOT': meson.project_source_root()}}
gtests += {'program': cli_test, 'common': cli_options, 'tests': {
  'algorithms': ['Algorithms.*'],
  'doctor': ['Doctor*'],
  'hosts': ['Hosts.*:LaunchRequest.*'],
  'report-command': ['ReportCommand.*'],
  'topology-command': ['TopologyCommand.*'],
  'command': ['*'],
}, 'samples': {
  'algorithms': '-*.TextListsAlgorithmsAndReasons',
}}
