trainer_lib = static_library('gossamer_trainer',
  'batch_statistics.cc', 'batches.cc', 'cublas.cc', 'data.cc', 'data_files.cc', 'device_network.cc',
  'losses.cc', 'lr_scale.cc', 'multiply.cc', 'network.cc', 'optimizer.cc', 'parameter_usage.cc',
  'partition.cc', 'quadratic.cc', 'row_overlap.cc', 'shadow_optimizer.cc', 'tasks.cc', 'trainer.cc',
  include_directories: root_inc, dependencies: [kernels_dep, base_dep, zlib_dep, xxhash_dep, hwy_dep],
  override_options: unity)
trainer_dep = declare_dependency(
  link_with: trainer_lib, include_directories: root_inc, dependencies: [kernels_dep, base_dep])
