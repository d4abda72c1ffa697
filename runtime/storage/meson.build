# The file formats of a checkpoint directory.
inventory_proto = custom_target(input: 'inventory.proto', kwargs: compile_proto)
worker_state_proto = custom_target(input: 'worker_state.proto', kwargs: compile_proto)
storage_sources = files(
  'clean_exit.cc',
  'disk.cc',
  'identity.cc',
  'inventory.cc',
  'manifest.cc',
  'member_list.cc',
  'order.cc',
  'probation.cc',
  'safetensors.cc',
  'state_file.cc',
)
storage_sources += [inventory_proto, worker_state_proto]
