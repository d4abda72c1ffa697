# Starts and supervises peer processes.
launcher_proto = custom_target(input: 'launcher.proto', kwargs: compile_proto)
launcher_sources = files(
  'encoding.cc',
  'launch.cc',
  'launch_request.cc',
  'peer_environment.cc',
  'processes.cc',
  'restart_policy.cc',
  'stop_signals.cc',
)
launcher_sources += launcher_proto
