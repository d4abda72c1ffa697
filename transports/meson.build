# Moves bytes between peers. Backends implement fabric.h; channel.h sends payloads over any backend.
transports_sources = ['channel/channels.cc', 'channel/environment.cc', 'channel/handshake.cc',
  'channel/link_monitor.cc', 'channel/mailbox_pool.cc', 'channel/notifications.cc', 'channel/pacer.cc',
  'channel/peer.cc', 'channel/receiver.cc', 'channel/send_buffer_pool.cc', 'channel/sender.cc',
  'common/doorbell.cc', 'common/idle_poller.cc', 'common/registration.cc', 'common/shared_memory.cc',
  'common/shm_transport.cc', 'common/stager.cc', 'common/waiter.cc', 'common/wire.cc', 'cuda_memory.cc',
  'factory/transports.cc', 'loopback.cc', 'tcp/tcp.cc']
transports_backend_deps = []
if ucx_dep.found()
  transports_sources += ['ucx/ucx.cc', 'ucx/ucx_core.cc', 'ucx/ucx_endpoints.cc', 'ucx/ucx_library.cc',
    'ucx/ucx_messages.cc', 'ucx/ucx_wire.cc', 'ucx/ucx_writes.cc']
  transports_backend_deps += ucx_dep
else
  transports_sources += 'ucx/ucx_stub.cc'
endif
transports_sources += 'gpu_affinity.cc'
if hwloc_dep.found()
  transports_backend_deps += declare_dependency(compile_args: '-DGOSSAMER_HAVE_HWLOC',
    dependencies: hwloc_dep)
endif
if libfabric_dep.found()
  transports_sources += ['libfabric/ofi_core.cc', 'libfabric/ofi_endpoints.cc', 'libfabric/ofi_library.cc',
    'libfabric/ofi_messages.cc', 'libfabric/ofi_provider.cc']
  transports_backend_deps += libfabric_dep
else
  transports_sources += 'libfabric/ofi_stub.cc'
endif

# Each io_context runs on one thread and its queue lock orders all handlers, so Asio's fences are redundant.
# ThreadSanitizer does not support them.
asio_args = ['-DBOOST_ASIO_NO_DEPRECATED', '-DBOOST_ASIO_SEPARATE_COMPILATION',
  '-DBOOST_ASIO_DISABLE_FENCED_BLOCK']

# The sockets of the TCP backend. The control plane shares its TLS stream.
tcp_lib = static_library('gossamer_tcp',
  'tcp/asio.cc', 'tcp/connection.cc', 'tcp/frame_parser.cc', 'tcp/io_state.cc', 'tcp/io_threads.cc',
  'tcp/stream.cc',
  cpp_args: asio_args, include_directories: root_inc,
  dependencies: [base_dep, boost_dep, openssl_dep, threads_dep],
  override_options: control_code)

transports_lib = static_library('gossamer_transports', transports_sources,
  include_directories: root_inc, dependencies: [base_dep, xxhash_dep] + transports_backend_deps,
  link_with: tcp_lib, override_options: control_code)
transports_dep = declare_dependency(link_with: transports_lib, include_directories: root_inc,
  dependencies: [base_dep])
