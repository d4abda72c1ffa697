# Tests for the control plane.
control_tests = {
  'control-components': ['components_test.cc'],
  'control': ['control_test.cc'],
  'control-key': ['key_test.cc'],
  'control-messages': ['messages_test.cc'],
  'control-network': ['network_test.cc'],
  'control-admission': ['admission_test.cc'],
  'control-forged-frames': ['forged_frames_test.cc'],
  'control-incarnations': ['incarnations_test.cc'],
  'control-rejoin': ['rejoin_test.cc'],
  'control-unauthenticated': ['unauthenticated_test.cc'],
  'control-processes': ['processes_test.cc'],
  'control-failures': ['failures_test.cc'],
  'control-preflight': ['preflight_test.cc'],
}
foreach name, sources : control_tests
  test(name, executable(name.underscorify() + '_test', sources, control_proto[1], cpp_args: asio_args,
    dependencies: [control_dep, boost_dep, protobuf_dep, gtest_dep]), protocol: 'gtest', timeout: 60)
endforeach
