trainer_test = executable('trainer_test',
  'allocation_test.cc',
  'data_test.cc',
  'optimizer_test.cc',
  'partition_test.cc',
  'primitives_test.cc',
  'tasks_test.cc',
  'training_test.cc',
  cuda_found ? 'device_test.cc' : [],
  cpp_args: '-DGOSSAMER_EXAMPLES="@0@"'.format(meson.project_source_root() / 'examples'),
  override_options: unoptimized,
  dependencies: [cuda_found ? fake_cuda_dep : [], trainer_dep, zlib_dep, hwy_dep, gtest_dep])
gtests += {'program': trainer_test, 'tests': {'trainer': ['*', {'depends': libcuda}]}}

# Fake cuBLAS, which executables with the emulated GPU find through LD_LIBRARY_PATH.
libcublas = shared_module('cublas', 'fake_cublas.cc', name_suffix: 'so.13', include_directories: root_inc,
  link_with: libcuda, override_options: optimized, dependencies: cuda_headers)
