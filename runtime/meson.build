# In layer order: a directory may depend only on those above it.
#
# Several directories share a library, because each library parses the same headers and instantiates the same
# templates again.
subdir('control')

subdir('options')
subdir('plan')
subdir('config')
subdir('session')
subdir('node')
session_deps = [control_dep, gossip_dep, cuda_dep]
session_lib = static_library('gossamer_session',
  option_sources, plan_sources, config_sources, session_sources, node_sources,
  dependencies: [session_deps, xxhash_dep], override_options: control_code)
session_dep = declare_dependency(link_with: session_lib, dependencies: session_deps)

subdir('checkpoint')
subdir('launcher')
subdir('statistics')
subdir('monitoring')
subdir('worker')
runtime_lib = static_library('gossamer_runtime',
  checkpoint_sources, launcher_sources, statistics_sources, monitoring_sources, worker_sources,
  cpp_args: asio_args, dependencies: [session_dep, boost_dep, json_dep, openssl_dep, xxhash_dep],
  override_options: control_code)
runtime_dep = declare_dependency(link_with: runtime_lib, dependencies: session_dep)

subdir('library')
