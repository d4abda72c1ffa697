# The ExchangeSession API, through which a training loop communicates with other peers.
session_lib = static_library('gossamer_session',
  'agreement.cc', 'spill_buffer.cc', 'state_transfer.cc',
  'algorithm_state.cc', 'barrier.cc', 'bucket_exchange.cc', 'bucket_mixers.cc', 'bucket_tuner.cc',
  'call_checker.cc', 'collectives.cc', 'config_fields.cc', 'data_plane.cc', 'elastic.cc', 'engine_driver.cc',
  'group.cc', 'handshake.cc', 'messenger.cc', 'peer_tracker.cc', 'session.cc', 'session_join.cc',
  'vector_exchange.cc', 'memory_check.cc', 'momentum_checkpoint.cc',
  'choice_checker.cc', 'link_probe.cc', 'topology_updater.cc',
  'transport_log.cc', 'update_guard.cc', 'wait_loop.cc', 'watchdog.cc', 'exact_steps.cc',
  'gradient_copy.cc', 'replica_check.cc',
  include_directories: root_inc,
  dependencies: [control_dep, config_dep, gossip_dep, transports_dep, kernels_dep, cuda_dep, topologies_dep,
    base_dep, fmt_dep, xxhash_dep, threads_dep],
  override_options: unity)
session_dep = declare_dependency(link_with: session_lib, include_directories: root_inc,
  dependencies: [control_dep, config_dep, gossip_dep, transports_dep, cuda_dep])
