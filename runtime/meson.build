# In layer order: a directory may depend only on those above it.
#
# Several directories share a library, because each library parses the same headers and instantiates the same
# templates again.
subdir('control')

subdir('config')
subdir('group')
subdir('plan')
subdir('session')
subdir('node')
session_deps = [control_dep, gossip_dep, cuda_dep]
session_lib = static_library('gossamer_session',
  config_sources, group_sources, plan_sources, session_sources, node_sources,
  dependencies: [session_deps, xxhash_dep], override_options: control_code)
session_dep = declare_dependency(link_with: session_lib, dependencies: session_deps)

subdir('storage')
subdir('launcher')
subdir('monitoring')
subdir('coordination')
subdir('state')
subdir('checkpoint')
subdir('worker')
runtime_lib = static_library('gossamer_runtime',
  storage_sources, launcher_sources, monitoring_sources, coordination_sources, state_sources,
  checkpoint_sources, worker_sources,
  cpp_args: asio_args, dependencies: [session_dep, boost_dep, json_dep, openssl_dep, xxhash_dep],
  override_options: control_code)
runtime_dep = declare_dependency(link_with: runtime_lib, dependencies: session_dep)

subdir('library')
