# Conformance suites that run on every backend, followed by backend-specific tests.

fabric_backends = static_library('fabric_backends', 'backends.cc', '../cuda/fake_cuda.cc', 'faulty.cc',
  cpp_args: '-DFAKE_CUDA_DRIVER="@0@"'.format(fake_cuda_driver.full_path()), dependencies: [transports_dep, gtest_dep])
test('cuda-memory', executable('cuda_memory_test', 'cuda_memory_test.cc', link_with: fabric_backends,
  dependencies: [transports_dep, gtest_dep]), protocol: 'gtest', depends: fake_cuda_driver)
test('shared-memory', executable('shared_memory_test', 'common/shared_memory_test.cc',
  dependencies: [transports_dep, gtest_dep]), protocol: 'gtest')
test('ring', executable('ring_test', 'common/ring_test.cc', 'common/shm_transport_test.cc', dependencies: [transports_dep, gtest_dep]),
  protocol: 'gtest', timeout: 120)
test('wire', executable('wire_test', 'common/wire_test.cc', dependencies: [transports_dep, gtest_dep]), protocol: 'gtest')
test('gpu-affinity', executable('gpu_affinity_test', 'gpu_affinity_test.cc',
  cpp_args: '-DDGX_H100="@0@"'.format(meson.project_source_root() / 'tests/cli/machines/dgx-h100.xml'),
  dependencies: [transports_dep, gtest_dep, gmock_dep]), protocol: 'gtest')
test('tcp', executable('tcp_test', 'tcp/tcp_test.cc', dependencies: [transports_dep, gtest_dep]), protocol: 'gtest')
fabric_test = executable('fabric_test', 'fabric_test.cc', 'fabric_device_test.cc', 'fabric_map_test.cc', 'faulty_test.cc',
  link_with: fabric_backends, dependencies: [transports_dep, gtest_dep])
test('fabrics', fabric_test, protocol: 'gtest', env: through_fabrics, timeout: 120, depends: fake_cuda_driver,
  args: '--gtest_filter=-OnDevice/*:*/FabricLong.*')
test('fabrics-stress', fabric_test, protocol: 'gtest', env: through_fabrics, timeout: 900, suite: 'long', depends: fake_cuda_driver,
  args: '--gtest_filter=*/FabricLong.*')
test('fabrics-device', fabric_test, protocol: 'gtest', env: through_fabrics, timeout: 120, depends: fake_cuda_driver,
  args: '--gtest_filter=OnDevice/*')
fabric_peers_test = executable('fabric_peers_test', 'fabric_peers_test.cc',
  link_with: fabric_backends, dependencies: [transports_dep, gtest_dep])
test('fabric-peers', fabric_peers_test, protocol: 'gtest', env: through_fabrics, timeout: 120, depends: fake_cuda_driver,
  args: '--gtest_filter=-OnDevice/*')
test('fabric-peers-device', fabric_peers_test, protocol: 'gtest', env: through_fabrics, timeout: 120, depends: fake_cuda_driver,
  args: '--gtest_filter=OnDevice/*')
fabric_process = executable('fabric_process', 'fabric_process.cc', dependencies: [transports_dep, gtest_dep])
fabric_wireup_test = executable('fabric_wireup_test', 'fabric_wireup_test.cc',
  cpp_args: '-DFABRIC_PROCESS="@0@"'.format(fabric_process.full_path()), dependencies: [transports_dep, gtest_dep])
test('fabric-wire-up', fabric_wireup_test, protocol: 'gtest', env: through_fabrics, timeout: 120, depends: fabric_process,
  args: '--gtest_filter=*/FabricWireUp.*')
test('fabric-wire-up-stress', fabric_wireup_test, protocol: 'gtest', env: through_fabrics, timeout: 900, depends: fabric_process,
  suite: 'chaos', args: '--gtest_filter=*/FabricWireUpChaos.*')
fabric_processes_test = executable('fabric_processes_test', 'fabric_processes_test.cc',
  cpp_args: '-DFABRIC_PROCESS="@0@"'.format(fabric_process.full_path()),
  dependencies: [transports_dep, gtest_dep])
test('fabric-processes', fabric_processes_test, protocol: 'gtest', env: through_fabrics, timeout: 120, depends: fabric_process)
if ucx_dep.found()
  subdir('ucx')
endif
if libfabric_dep.found()
  fake_efa = shared_library('fabric', 'libfabric/fake_efa.cc', soversion: '1', include_directories: root_inc,
    cpp_args: '-DREAL_LIBFABRIC="@0@"'.format(dependency('libfabric').get_variable('libdir') / 'libfabric.so.1'),
    dependencies: libfabric_dep)
  test('libfabric', executable('ofi_test', 'libfabric/ofi_test.cc', cpp_args: '-DFAKE_EFA="@0@"'.format(fake_efa.full_path()),
    dependencies: [libfabric_dep, transports_dep, gtest_dep, gmock_dep]), protocol: 'gtest', env: through_fabrics, depends: fake_efa)
endif
channel_test = executable('channel_test', 'channel_test.cc', 'channel_peer_changes_test.cc', 'channel_pool_test.cc', 'channel_hostile_test.cc',
  'channel_backends_test.cc', 'channel_device_test.cc', 'channel_zero_copy_test.cc', 'channel_reconnect_test.cc',
  link_with: fabric_backends, override_options: unity, dependencies: [transports_dep, gtest_dep])
test('channel', channel_test, protocol: 'gtest', env: through_fabrics, timeout: 120, depends: fake_cuda_driver,
  args: '--gtest_filter=-*/ChannelBackends.*:OnDevice/*')
test('channel-backends', channel_test, protocol: 'gtest', env: through_fabrics, timeout: 120, depends: fake_cuda_driver,
  args: '--gtest_filter=Every/ChannelBackends.*')
test('channel-device', channel_test, protocol: 'gtest', env: through_fabrics, timeout: 120, depends: fake_cuda_driver,
  args: '--gtest_filter=OnDevice/*')
