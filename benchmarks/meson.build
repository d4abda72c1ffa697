kernel_cases_lib = static_library('kernel_cases', 'codec_cases.cc', 'device_measure.cc', 'step_cases.cc',
  dependencies: kernels_dep, override_options: control_code, build_by_default: false)
# `gossamer-bench`, which is not installed.
gossamer_bench_exe = executable('gossamer-bench', 'main.cc', 'rendezvous.cc',
  control_proto[1], cpp_args: asio_args, link_with: kernel_cases_lib,
  dependencies: [commands_dep, control_dep, boost_dep, kernels_dep, cuda_dep, json_dep.as_system()],
  override_options: control_code, build_by_default: not wheel)
