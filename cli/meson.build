# The `gossamer` command: a file for each subcommand.
cli_args = []
doctor_deps = []
built_with = []  # for `gossamer doctor`
if ucx_dep.found()
  built_with += '"UCX"'
endif
if libfabric_dep.found()
  doctor_deps += libfabric_dep
  built_with += '"libfabric"'
endif
if hwloc_dep.found()
  built_with += '"hwloc"'
endif
if cuda_found
  built_with += '"CUDA"'
endif
cli_args += '-DGOSSAMER_BUILT_WITH=' + ','.join(built_with)
doctor_proto = custom_target(input: 'doctor.proto', kwargs: compile_proto)
commands_lib = static_library('gossamer_commands',
  'algorithms_command.cc',
  'command_line.cc',
  'doctor.cc',
  'doctor_command.cc',
  'doctor_gpus.cc',
  'doctor_libraries.cc',
  'fabric_check.cc',
  'fabric_report.cc',
  'host_command.cc',
  'hosts.cc',
  'link_tester.cc',
  'report_command.cc',
  'run_command.cc',
  'simulate_command.cc',
  'site.cc',
  'start_command.cc',
  'stop_command.cc',
  'topology_command.cc',
  'topology_design.cc',
  'topology_variables.cc',
  'trial_round.cc',
  'watch_command.cc',
  doctor_proto,
  include_directories: root_inc, cpp_args: cli_args,
  dependencies: [runtime_dep, simulator_dep, doctor_deps, cli11_dep.as_system(), json_dep.as_system(),
    fmt_dep, threads_dep],
  override_options: control_code)
commands_dep = declare_dependency(link_with: commands_lib, include_directories: root_inc,
  dependencies: [runtime_dep, simulator_dep, fmt_dep])

gossamer_exe = executable('gossamer', 'main.cc', dependencies: commands_dep,
  override_options: 'optimization=1', kwargs: executable_install)
