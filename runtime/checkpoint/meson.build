# Checkpoint files, commit protocol and resume.
checkpoint_proto = custom_target(input: 'checkpoint.proto', kwargs: compile_proto)
checkpoint_lib = static_library('gossamer_checkpoint',
  checkpoint_proto,
  'committer.cc',
  'coordinator.cc',
  'identity.cc',
  'inventory.cc',
  'manifest.cc',
  'member_directories.cc',
  'member_list.cc',
  'order.cc',
  'resume.cc',
  'safepoint_coordinator.cc',
  'safetensors.cc',
  'start_plan.cc',
  'state_file.cc',
  include_directories: root_inc, dependencies: [node_dep, json_dep, xxhash_dep],
  override_options: unity + ['optimization=1'])
checkpoint_dep = declare_dependency(link_with: checkpoint_lib, dependencies: [node_dep])
