# Tests GPU node groups with a fake NCCL. If nccl.h is installed, the compiler checks the fake against it.
fake_nccl = shared_library('nccl', 'fake_nccl.cc', soversion: '2', include_directories: root_inc,
  dependencies: [cudart_dep.partial_dependency(compile_args: true)])
test('node', executable('node_test', 'node_test.cc', '../../kernels/guarded_cuda.cc', '../../transports/fake_cuda.cc',
    cpp_args: '-DFAKE_CUDA_DRIVER="@0@"'.format(libcuda.full_path()), link_with: emulated_device, dependencies: [runtime_dep, gtest_dep]),
  protocol: 'gtest', depends: [libcuda, fake_nccl],
  env: {'LD_LIBRARY_PATH': ':'.join([meson.current_build_dir(), meson.project_build_root() / 'tests' / 'transports' / 'driver'])})
