# The built-in trainer, which is a client of the runtime.

trainer_state_proto = custom_target(input: 'trainer_state.proto', kwargs: compile_proto)

# The forward pass, the backward pass and the optimizers are fully optimized. A square root that sets errno
# would keep AdamW's loop from being vectorized.
trainer_loops_lib = static_library('gossamer_trainer_loops',
  'loop_rules.cc',
  'losses.cc',
  'multiply.cc',
  'network.cc',
  'optimizer.cc',
  'quadratic.cc',
  trainer_state_proto[1],
  cpp_args: '-fno-math-errno', dependencies: [kernels_dep, hwy_dep], override_options: unity)
trainer_lib = static_library('gossamer_trainer',
  'averaged_buffers.cc',
  'batches.cc',
  'cublas.cc',
  'data.cc',
  'data_files.cc',
  'device_network.cc',
  'local_step.cc',
  'partition.cc',
  'peer_process.cc',
  'task_factory.cc',
  'tasks.cc',
  'torch_data.cc',
  'torch_task.cc',
  'trainer.cc',
  'training.cc',
  trainer_state_proto,
  link_whole: trainer_loops_lib, dependencies: [runtime_dep, boost_dep, zlib_dep, xxhash_dep],
  override_options: control_code)
trainer_dep = declare_dependency(link_with: trainer_lib, dependencies: runtime_dep)
