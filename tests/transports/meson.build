fabric_backends = static_library('fabric_backends', 'backends.cc', 'faulty.cc', '../cuda/fake_cuda.cc',
  cpp_args: fake_cuda_driver_arg, override_options: unoptimized, dependencies: [transports_dep, gtest_dep])
fabric_process = executable('fabric_process', 'fabric_process.cc', override_options: unoptimized,
  dependencies: [transports_dep, gtest_library_dep])
fabric_process_arg = '-DFABRIC_PROCESS="@0@"'.format(fabric_process.full_path())
fabric_options = {'env': through_fabrics, 'depends': [fake_cuda_driver, fabric_process]}

# Conformance suites, which run on every backend.
fabric_test = executable('fabric_test',
  'fabric_device_test.cc', 'fabric_map_test.cc', 'fabric_peers_test.cc', 'fabric_processes_test.cc',
  'fabric_test.cc', 'faulty_test.cc',
  cpp_args: fabric_process_arg, link_with: fabric_backends, override_options: optimized,
  dependencies: [transports_dep, gtest_dep])
gtests += {'program': fabric_test, 'common': fabric_options, 'tests': {
  'fabrics-stress': ['*/FabricLong.*', {'suite': 'long', 'timeout': 900}],
  'fabrics-device': ['OnDevice/*'],
  'fabric-peers': ['*/FabricPeers.*'],
  'fabric-processes': ['*/FabricProcesses.*'],
  'fabrics': ['*'],
}, 'samples': {
  'fabrics-device': '-*64MiB*:*/FabricPeers.*:*/libfabric_tcp_staged',
  'fabric-peers': '-*/libfabric_tcp_*',
  'fabric-processes': '-*/libfabric_default:*/libfabric_shm_not_mapped',
  'fabrics': '-*/FabricConformance.*/libfabric_tcp_*',
}}

channel_test = executable('channel_test',
  'channel_backends_test.cc', 'channel_device_test.cc', 'channel_hostile_test.cc',
  'channel_order_test.cc', 'channel_peer_changes_test.cc', 'channel_pool_test.cc', 'channel_rdma_test.cc',
  'channel_reconnect_test.cc', 'channel_stress_test.cc', 'channel_test.cc', 'channel_zero_copy_test.cc',
  link_with: fabric_backends, override_options: optimized,
  dependencies: [transports_dep, gtest_dep, gmock_dep])
gtests += {'program': channel_test, 'common': fabric_options, 'tests': {
  'channel-backends': ['Every/ChannelBackends.*'],
  'channel-stress': ['Every/ChannelLong.*', {'suite': 'long', 'timeout': 600}],
  'channel-device': ['OnDevice/*'],
  'channel': ['*'],
}, 'samples': {
  'channel-backends': '-*/libfabric_tcp_*',
  'channel': '-*Among200Peers:*/ChannelStream.*_in_device',
}}

# Single backends. These tests control how UCX, libfabric and CUDA are loaded, which the programs above do
# at start-up.
backend_sources = files('gpu_affinity_test.cc')
backend_args = [fabric_process_arg,
  '-DDGX_H100="@0@"'.format(meson.project_source_root() / 'tests/cli/machines/dgx-h100.xml')]
backend_tests = {}
backend_options = fabric_options
if ucx_dep.found()
  subdir('ucx')
endif
if libfabric_dep.found()
  real_libfabric = dependency('libfabric').get_variable('libdir') / 'libfabric.so.1'
  fake_efa = shared_library('fabric', 'libfabric/fake_efa.cc', soversion: '1', include_directories: root_inc,
    cpp_args: '-DREAL_LIBFABRIC="@0@"'.format(real_libfabric), override_options: unoptimized,
    dependencies: libfabric_dep)
  backend_sources += files('libfabric/ofi_test.cc')
  backend_args += '-DFAKE_EFA="@0@"'.format(fake_efa.full_path())
  backend_tests += {'libfabric': ['Efa.*:Ofi*']}
  # The program loads this library at start-up, whichever tests it runs.
  backend_options += {'depends': fabric_options['depends'] + fake_efa}
endif
transports_test = executable('transports_test', backend_sources,
  'common/ring_test.cc', 'common/shared_memory_test.cc', 'common/shm_transport_test.cc',
  'common/wire_test.cc', 'cuda_memory_test.cc', 'fabric_wireup_test.cc', 'tcp/tcp_test.cc',
  cpp_args: backend_args, link_with: fabric_backends, override_options: unoptimized,
  dependencies: [libfabric_dep, ucx_dep, transports_dep, gtest_dep, gmock_dep])
gtests += {'program': transports_test, 'common': backend_options, 'tests': backend_tests + {
  'cuda-memory': ['*/CudaMemory.*:FakeCuda*:NoCuda.*'],
  'fabric-wire-up': ['*/FabricWireUp.*'],
  'fabric-wire-up-stress': ['*/FabricWireUpChaos.*', {'suite': 'chaos', 'timeout': 900}],
  'ring': ['Ring.*:ShmTransport.*'],
  'transports': ['*'],
}, 'samples': {
  'fabric-wire-up': '-*/libfabric_*',
}}
