# In layer order: a directory may depend only on those above it.
subdir('control')
subdir('config')
subdir('session')
subdir('node')
subdir('metrics')
subdir('checkpoint')
subdir('report')
subdir('monitor')
subdir('dashboard')
subdir('launcher')
subdir('worker')

runtime_dep = declare_dependency(dependencies: [worker_dep, launcher_dep, dashboard_dep])
