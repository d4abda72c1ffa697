# Tests of gossip: algorithms, engine and channel over fabrics in one process.
gossip_test_deps = [gossip_dep, topologies_dep, gtest_dep]
test('gossip', executable('gossip_test', 'mixers_test.cc', 'consensus_test.cc', dependencies: gossip_test_deps),
  protocol: 'gtest', timeout: 240)
test('engine', executable('engine_test', 'engine_test.cc', 'engine_alone_test.cc', 'last_steps_test.cc', 'average_test.cc', 'transfers_test.cc', 'fusion_test.cc', override_options: unity, dependencies: gossip_test_deps),
  protocol: 'gtest', timeout: 120)
test('membership', executable('membership_test', 'membership_test.cc', dependencies: gossip_test_deps),
  protocol: 'gtest', timeout: 120)
test('consensus-over-ucx', executable('consensus_ucx_test', 'consensus_ucx_test.cc', dependencies: gossip_test_deps),
  protocol: 'gtest', env: through_fabrics, timeout: 240)
# Runs the algorithms in device memory, on the fake CUDA driver and on a GPU if available.
test('gossip-device', executable('gossip_device_test', 'device_test.cc', link_with: fabric_backends,
    dependencies: [fake_kernels_dep] + gossip_test_deps), protocol: 'gtest', timeout: 240, depends: fake_cuda_driver)
# The other algorithms, each against its paper's equations.
test('mixers', executable('family_test', 'async_test.cc', 'every_algorithm_test.cc', 'parameter_server_async_test.cc', 'push_sum_test.cc', 'recursions_test.cc', 'robust_test.cc',
    'tracking_test.cc', 'tree_test.cc', override_options: unity, dependencies: gossip_test_deps),
  protocol: 'gtest', timeout: 240)
