# `gossamer-bench`, which is not installed.
gossamer_bench_exe = executable('gossamer-bench', 'codec_cases.cc', 'device_measure.cc', 'main.cc',
  dependencies: [commands_dep, kernels_dep, cuda_dep, json_dep.as_system()],
  override_options: unity, build_by_default: not wheel)
