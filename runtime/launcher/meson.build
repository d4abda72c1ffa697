# Starts and supervises peer processes.
launcher_lib = static_library('gossamer_launcher',
  'launch.cc',
  'launch_request.cc',
  'peer_environment.cc',
  'processes.cc',
  'stop_signals.cc',
  include_directories: root_inc, dependencies: [checkpoint_dep, json_dep, xxhash_dep],
  override_options: unity + ['optimization=1'])
launcher_dep = declare_dependency(link_with: launcher_lib, dependencies: [checkpoint_dep])
