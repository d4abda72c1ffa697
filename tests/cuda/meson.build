# The fake CUDA driver is linked twice. Tests load libfake_cuda_driver.so by path if they also look for a real
# GPU. Others put libcuda.so.1 on LD_LIBRARY_PATH, so that all code in the process uses it.
fake_driver_lib = static_library('fake_driver', 'fake_driver.cc', dependencies: kernels_dep)
fake_driver_args = {'link_whole': fake_driver_lib, 'link_with': emulated_device, 'dependencies': kernels_dep,
  'link_args': '-Wl,-Bsymbolic'}
fake_cuda_driver = shared_library('fake_cuda_driver', kwargs: fake_driver_args)
libcuda = shared_library('cuda', soversion: '1', kwargs: fake_driver_args)
libnvml = shared_library('nvidia-ml', 'fake_nvml.cc', soversion: '1')
fake_cuda_dir = meson.current_build_dir()

# Lets a program create CUDA streams on the fake driver, even in a build without nvcc.
fake_kernels_dep = declare_dependency(dependencies: cuda_dep,
  sources: cuda_found ? [] : files('placeholder_ptx.cc'))
fake_cuda_dep = declare_dependency(dependencies: fake_kernels_dep, link_with: static_library('fake_cuda', 'fake_cuda.cc',
  cpp_args: '-DFAKE_CUDA_DRIVER="@0@"'.format(libcuda.full_path()), dependencies: transports_dep))

# releases_test.py runs the Direct* cases with UCX builds that support CUDA.
cuda_test = executable('cuda_test', 'driver_api_test.cc', 'stream_test.cc', 'worker_test.cc',
  dependencies: [fake_cuda_dep, cuda_headers, runtime_dep, gtest_dep])
cuda_test_env = through_fabrics
cuda_test_env.prepend('LD_LIBRARY_PATH', fake_cuda_dir)
test('cuda', cuda_test, protocol: 'gtest', env: cuda_test_env, depends: libcuda, args: '--gtest_filter=Cuda*')
test('cuda-workers', cuda_test, protocol: 'gtest', env: cuda_test_env, depends: [libcuda, libnvml], suite: 'full',
  timeout: 300, args: '--gtest_filter=-Cuda*:Direct*')
