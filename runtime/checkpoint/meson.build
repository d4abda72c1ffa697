# Checkpoint files, commit protocol and resume.
checkpoint_proto = custom_target(input: 'checkpoint.proto', kwargs: compile_proto)
worker_state_proto = custom_target(input: 'worker_state.proto', kwargs: compile_proto)
checkpoint_sources = files(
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
)
checkpoint_sources += [checkpoint_proto, worker_state_proto]
