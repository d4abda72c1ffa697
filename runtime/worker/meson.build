# Runs the steps of a training process.
worker_sources = files(
  'gpu_claim.cc',
  'worker.cc',
  'worker_finish.cc',
  'averaging/combine_models.cc',
  'averaging/evaluator.cc',
  'averaging/finalizer.cc',
  'averaging/model_export.cc',
  'averaging/pruned_weights.cc',
  'jobs/host_discovery.cc',
  'jobs/job_directories.cc',
  'jobs/script.cc',
  'leaving/departure.cc',
  'leaving/emergency_exit.cc',
  'update/combined_batch.cc',
  'update/update_rule.cc',
  'update/vector_update.cc',
)
