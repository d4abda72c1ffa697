# The engine over fabrics in one process.
engine_test = executable('engine_test',
  'engine_alone_test.cc',
  'engine_test.cc',
  'fragments_test.cc',
  'fusion_test.cc',
  'last_steps_test.cc',
  'membership_test.cc',
  gossip_proto[1],
  'round_policies_test.cc',
  'collectives/message_queues_test.cc',
  'collectives/pipelined_all_reduce_test.cc',
  'collectives/transfer_pacer_test.cc',
  'collectives/transfers_test.cc',
  'update/damping_test.cc',
  'update/moment_sharing_test.cc',
  'update/parameter_groups_test.cc',
  'update/parameter_usage_test.cc',
  'update/sample_means_test.cc',
  'update/shadow_optimizer_test.cc',
  'update/divergence_monitor_test.cc',
  'update/stabilizer_test.cc',
  'update/update_statistics_test.cc',
  update_state_proto[1],
  cuda_found ? 'device_test.cc' : [],
  link_with: fabric_backends, override_options: unoptimized, dependencies: [cuda_dep, gossip_dep, gtest_dep])
# In device memory, on the fake CUDA driver and on a GPU if there is one.
gossip_device = cuda_found ? {'gossip-device': ['*GossipOnDevice.*', {'depends': fake_cuda_driver}]} : {}
gtests += {'program': engine_test, 'tests': gossip_device + {
  'membership': ['*Membership.*'],
  'engine': ['*'],
}, 'samples': {
  'gossip-device': '-*.MemoryMatchesDocumentation',
  'engine': '-*/AverageOf.*/6:*/AverageOf.*/7:*/AverageOf.*/9:EngineMean.IsPreservedForLargeVectors',
}}

# Every elastic algorithm under crashes, departures, broken links and rejoins.
faults_test = executable('faults_test', 'faults_test.cc', 'new_edges_test.cc',
  override_options: optimized, dependencies: [gossip_dep, gtest_dep])
gtests += {'program': faults_test, 'tests': {
  'all-faults': ['*/LongFaults.*', {'suite': 'long', 'timeout': 900}],
  'faults': ['*'],
}}

# Each algorithm against the equations of its paper.
mixers_test = executable('mixers_test',
  'async_test.cc',
  'consensus_test.cc',
  'consensus_ucx_test.cc',
  'every_algorithm_test.cc',
  'mixers_test.cc',
  'parameter_server_async_test.cc',
  'push_sum_test.cc',
  'recursions_test.cc',
  'robust_test.cc',
  'tracking_test.cc',
  'tree_test.cc',
  mixer_state_proto[1],
  override_options: optimized, dependencies: [gossip_dep, gtest_dep])
gtests += {'program': mixers_test, 'tests': {
  'consensus-over-ucx': ['*/ConsensusOverUcx.*', {'env': through_fabrics}],
  'consensus': ['*Consensus.*:*ConsensusDivergence.*'],
  'mixers': ['*'],
}, 'samples': {
  'consensus-over-ucx': '*/shared_memory_sign:*/tcp_identity',
  'consensus': '-*/top1percent',
}}
