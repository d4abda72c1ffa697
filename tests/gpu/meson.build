# Every build can make the kernels' part of tests/gpu/run, because it needs no test framework.
device_cases_lib = static_library('device_cases', '../kernels/device_cases.cc',
  '../kernels/device_vector_cases.cc', override_options: control_code, dependencies: kernels_dep,
  build_by_default: false)
gpu_check = executable('gpu_check', 'main.cc', link_with: [device_cases_lib, kernel_cases_lib],
  dependencies: [cuda_dep, json_dep.as_system()], override_options: control_code,
  build_by_default: not wheel)
