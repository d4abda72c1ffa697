# Saving and resuming, and the return of an elastic peer.
checkpoint_proto = custom_target(input: 'checkpoint.proto', kwargs: compile_proto)
checkpoint_sources = files(
  'checkpoint_directory.cc',
  'checkpoint_interval.cc',
  'checkpoint_loader.cc',
  'checkpoint_saver.cc',
  'checkpoint_space.cc',
  'checkpointer.cc',
  'committer.cc',
  'coordinator.cc',
  'framework_job.cc',
  'job_checker.cc',
  'member_directories.cc',
  'member_list_writer.cc',
  'restartable_job.cc',
  'resume.cc',
  'run_identity.cc',
  'start_plan.cc',
  'storage_check.cc',
  'training_loops.cc',
  'rejoin/loop_follower.cc',
  'rejoin/recovery.cc',
)
checkpoint_sources += checkpoint_proto
