# Tests of base.
base_test = executable('base_test', 'file_test.cc', 'host_memory_test.cc', 'layout_test.cc', 'random_test.cc', 'reserved_port_test.cc', 'serial_test.cc', 'yaml_test.cc',
  override_options: unity, dependencies: [base_dep, gtest_dep])
test('base', base_test, protocol: 'gtest', args: '--gtest_filter=-LargeFile.*')
test('base-large-file', base_test, protocol: 'gtest', args: '--gtest_filter=LargeFile.*', suite: 'long')

signal_library = shared_module('signal_library', 'signal_library.cc')
test('dynamic-library', executable('dynamic_library_test', 'dynamic_library_test.cc',
  cpp_args: '-DSIGNAL_LIBRARY="@0@"'.format(signal_library.full_path()), dependencies: [base_dep, gtest_dep]),
  protocol: 'gtest', depends: signal_library)
