# Moves bytes between peers. Backends implement fabric.h; channel.h sends payloads over any backend.
transports_sources = ['channel.cc', 'channel_notifications.cc', 'cuda_memory.cc', 'common/doorbell.cc', 'loopback.cc',
  'common/shm_transport.cc', 'common/shared_memory.cc', 'factory/transports.cc', 'common/waiter.cc', 'common/wire.cc']
transports_backend_deps = []
if ucx_dep.found()
  transports_sources += ['ucx/ucx.cc', 'ucx/ucx_core.cc', 'ucx/ucx_endpoints.cc', 'ucx/ucx_library.cc', 'ucx/ucx_messages.cc', 'ucx/ucx_wire.cc']
  transports_backend_deps += ucx_dep
else
  transports_sources += 'ucx/ucx_stub.cc'
endif
if libfabric_dep.found()
  transports_sources += ['libfabric/ofi_core.cc', 'libfabric/ofi_endpoints.cc', 'libfabric/ofi_library.cc', 'libfabric/ofi_messages.cc', 'libfabric/ofi_provider.cc']
  transports_backend_deps += libfabric_dep
else
  transports_sources += 'libfabric/ofi_stub.cc'
endif

transports_lib = static_library('gossamer_transports', transports_sources,
  include_directories: root_inc, dependencies: [base_dep, xxhash_dep] + transports_backend_deps,
  override_options: unity, install: true)
transports_dep = declare_dependency(link_with: transports_lib, include_directories: root_inc, dependencies: [base_dep])
