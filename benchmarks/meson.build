# `gossamer-bench`, which is not installed.
gossamer_bench_exe = executable('gossamer-bench', 'codec_cases.cc', 'device_measure.cc', 'main.cc',
  'rendezvous.cc', 'step_cases.cc',
  control_proto[1], cpp_args: asio_args,
  dependencies: [commands_dep, control_dep, boost_dep, kernels_dep, cuda_dep, json_dep.as_system()],
  override_options: control_code, build_by_default: not wheel)
