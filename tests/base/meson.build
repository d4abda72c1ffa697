signal_library = shared_module('signal_library', 'signal_library.cc', override_options: unoptimized)
base_test = executable('base_test',
  'dynamic_library_test.cc', 'file_test.cc', 'host_memory_test.cc', 'layout_test.cc', 'random_test.cc',
  'input_limits_test.cc', 'process_watcher_test.cc', 'reserved_port_test.cc', 'serial_test.cc',
  'peer_names_test.cc', 'state_archive_test.cc', 'yaml_test.cc',
  cpp_args: '-DSIGNAL_LIBRARY="@0@"'.format(signal_library.full_path()),
  override_options: unoptimized, dependencies: [base_dep, gtest_dep])
gtests += {'program': base_test, 'common': {'depends': signal_library}, 'tests': {
  'base-large-file': ['LargeFile.*', {'suite': 'long'}],
  'dynamic-library': ['DynamicLibrary.*'],
  'base': ['*'],
}}
