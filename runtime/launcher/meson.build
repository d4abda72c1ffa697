# Starts and supervises peer processes.
launcher_proto = custom_target(input: 'launcher.proto', kwargs: compile_proto)
launcher_lib = static_library('gossamer_launcher',
  'encoding.cc',
  'launch.cc',
  'launch_request.cc',
  'peer_environment.cc',
  'processes.cc',
  'restart_policy.cc',
  'stop_signals.cc',
  launcher_proto,
  include_directories: root_inc, dependencies: [checkpoint_dep, xxhash_dep],
  override_options: unity + ['optimization=1'])
launcher_dep = declare_dependency(link_with: launcher_lib, dependencies: [checkpoint_dep])
