test('doctor', executable('doctor_test', 'doctor_test.cc', dependencies: [commands_dep, gmock_dep, gtest_dep]), protocol: 'gtest',
  env: {'SOURCE_ROOT': meson.project_source_root()})
test('hosts', executable('hosts_test', 'hosts_test.cc', dependencies: [commands_dep, gtest_dep]), protocol: 'gtest')
test('command', executable('command_test', 'command_test.cc', cpp_args: '-DFAKE_CUDA_DRIVER="@0@"'.format(fake_cuda_driver.full_path()),
    dependencies: [commands_dep, json_dep.as_system(), gtest_dep]),
  protocol: 'gtest', depends: [gossamer_exe, gossamer_tools_exe, fake_cuda_driver],
  env: {'COMMAND_UNDER_TEST': gossamer_exe.full_path(), 'SOURCE_ROOT': meson.project_source_root()})
test('algorithms', executable('algorithms_test', 'algorithms_test.cc', dependencies: [config_dep, json_dep.as_system(), gtest_dep]),
  protocol: 'gtest', depends: gossamer_exe,
  env: {'COMMAND_UNDER_TEST': gossamer_exe.full_path(), 'SOURCE_ROOT': meson.project_source_root()})
test('report-command', executable('report_command_test', 'report_command_test.cc', dependencies: [commands_dep, json_dep.as_system(), gtest_dep]),
  protocol: 'gtest')
test('topology-command', executable('topology_command_test', 'topology_command_test.cc',
  dependencies: [commands_dep, json_dep, gtest_dep]), protocol: 'gtest')
