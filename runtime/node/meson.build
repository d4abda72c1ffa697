# Groups the processes of a node into a single peer.
node_proto = custom_target(input: 'node.proto', kwargs: compile_proto)
node_sources = files(
  'host_group.cc',
  'local_group.cc',
  'members.cc',
  'nccl.cc',
  'nccl_group.cc',
  'node.cc',
  'shared_gather.cc',
)
node_sources += node_proto
