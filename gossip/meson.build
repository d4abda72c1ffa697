subdir('mixers')

gossip_lib = static_library('gossamer_gossip',
  'algorithm_option.cc', 'algorithms.cc', 'average.cc', 'chunk_store.cc', 'chunked_mixer.cc',
  'direct_all_reduce.cc', 'engine.cc', 'inbox.cc', 'fusion.cc', 'gradient_format.cc', 'membership.cc',
  'outer_optimizer.cc', 'bucket_engine.cc', 'periodic_average.cc', 'ratio_warmup.cc', 'requirements.cc',
  'transfers.cc', 'view.cc', mixer_files, 'damping.cc',
  include_directories: root_inc,
  dependencies: [base_dep, topologies_dep, kernels_dep, transports_dep, xxhash_dep],
  override_options: unity)
gossip_dep = declare_dependency(link_with: gossip_lib, include_directories: root_inc,
  dependencies: [transports_dep, kernels_dep, topologies_dep, base_dep])
