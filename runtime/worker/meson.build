# The lifecycle of a training process.
worker_proto = custom_target(input: 'worker.proto', kwargs: compile_proto)

worker_lib = static_library('gossamer_worker',
  'checkpointer.cc',
  'combine_models.cc',
  'context.cc',
  'evaluator.cc',
  'finalizer.cc',
  'framework_job.cc',
  'host_discovery.cc',
  'job_progress.cc',
  'messages.cc',
  'model_export.cc',
  'node_membership.cc',
  'pruned_weights.cc',
  'recovery.cc',
  'restartable_job.cc',
  'script.cc',
  'sketch_queue.cc',
  'state_guard.cc',
  'step_counts.cc',
  'step_window.cc',
  'storage_check.cc',
  'update_rule.cc',
  'worker.cc',
  worker_proto,
  statistics_files,
  statistics_proto,
  include_directories: root_inc, dependencies: [collector_dep, dashboard_dep, json_dep, xxhash_dep],
  override_options: unity + ['optimization=1'])
worker_dep = declare_dependency(link_with: worker_lib,
  dependencies: [launcher_dep, collector_dep, dashboard_dep])

runtime_dep = declare_dependency(dependencies: worker_dep)
