# The `gossamer` command: a file for each subcommand.
cli_args = []
doctor_deps = []
built_with = []  # for `gossamer doctor`
if ucx_dep.found()
  cli_args += '-DGOSSAMER_HAVE_UCX'
  doctor_deps += ucx_dep
  built_with += '"UCX"'
endif
if libfabric_dep.found()
  doctor_deps += libfabric_dep
  built_with += '"libfabric"'
endif
if hwloc_dep.found()
  cli_args += '-DGOSSAMER_HAVE_HWLOC'
  doctor_deps += hwloc_dep
  built_with += '"hwloc"'
endif
if cuda_found
  built_with += '"CUDA"'
endif
foreach name, found : gpu_found
  if found
    built_with += '"@0@ (not used yet)"'.format(name)
  endif
endforeach
cli_args += '-DGOSSAMER_BUILT_WITH=' + ','.join(built_with)
commands_lib = static_library('gossamer_commands',
  'algorithms_command.cc', 'command_line.cc', 'doctor.cc', 'doctor_gpus.cc', 'doctor_hosts.cc', 'doctor_libraries.cc', 'host_command.cc', 'hosts.cc', 'launch.cc',
  'order.cc', 'peer.cc', 'processes.cc', 'report_command.cc', 'run_command.cc', 'start_command.cc', 'stop_signals.cc', 'topology_command.cc', 'topology_design.cc', 'watch_command.cc',
  include_directories: root_inc, cpp_args: cli_args,
  dependencies: [runtime_dep, network_options_dep, doctor_deps, cli11_dep.as_system(), json_dep.as_system(), fmt_dep, threads_dep],
  override_options: together + ['optimization=1'])
commands_dep = declare_dependency(link_with: commands_lib, include_directories: root_inc, dependencies: [runtime_dep, network_options_dep, fmt_dep])
