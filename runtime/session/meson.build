# One peer of a run, for processes that own their training loop.
session_lib = static_library('gossamer_session',
  'config_fields.cc', 'elastic.cc', 'engine_driver.cc', 'barrier.cc', 'session.cc', 'session_join.cc', 'transport_log.cc', 'session_members.cc', 'session_buckets.cc', 'session_start.cc', 'session_state.cc',
  include_directories: root_inc,
  dependencies: [control_dep, config_dep, gossip_dep, transports_dep, kernels_dep, cuda_dep, topologies_dep, base_dep, fmt_dep, xxhash_dep, threads_dep],
  override_options: unity, install: true)
session_dep = declare_dependency(link_with: session_lib, include_directories: root_inc, dependencies: [control_dep, config_dep, gossip_dep, transports_dep, cuda_dep])
