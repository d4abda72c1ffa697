# The built-in trainer, which is a client of the runtime.
trainer_lib = static_library('gossamer_trainer',
  'batches.cc',
  'cublas.cc',
  'data.cc',
  'data_files.cc',
  'device_network.cc',
  'losses.cc',
  'multiply.cc',
  'network.cc',
  'optimizer.cc',
  'partition.cc',
  'quadratic.cc',
  'tasks.cc',
  'trainer.cc',
  'training.cc',
  include_directories: root_inc, dependencies: [worker_dep, kernels_dep, zlib_dep, xxhash_dep, hwy_dep],
  override_options: unity)
trainer_dep = declare_dependency(
  link_with: trainer_lib, include_directories: root_inc, dependencies: [worker_dep, kernels_dep])
