# Groups the processes of a node into a single peer.
node_proto = custom_target(input: 'node.proto', kwargs: compile_proto)
node_lib = static_library('gossamer_node',
  'host_group.cc',
  'local_group.cc',
  'members.cc',
  'nccl.cc',
  'nccl_group.cc',
  'node.cc',
  node_proto,
  include_directories: root_inc,
  dependencies: [session_dep, config_dep, transports_dep, kernels_dep, base_dep, fmt_dep, threads_dep],
  override_options: unity)
node_dep = declare_dependency(link_with: node_lib, include_directories: root_inc,
  dependencies: [session_dep, transports_dep])
