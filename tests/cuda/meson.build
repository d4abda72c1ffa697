# The fake CUDA driver is linked twice. Tests load libfake_cuda_driver.so by path if they also look for a real
# GPU. Others put libcuda.so.1 on LD_LIBRARY_PATH, so that all code in the process uses it.
# The interpreter executes billions of instructions, so it is optimized and not instrumented in every build.
ptx_args = ['-fno-math-errno', '-fno-sanitize=all']
if host_machine.cpu_family() == 'x86_64' and cpp.get_define('__AVX2__', args: '-march=native') != ''
  ptx_args += '-march=x86-64-v3'
endif
ptx_lib = static_library('ptx', 'ptx_instructions.cc', 'ptx_kernel.cc', include_directories: root_inc,
  override_options: 'optimization=3', cpp_args: ptx_args)
fake_driver_lib = static_library('fake_driver', 'fake_driver.cc', '../../base/check.cc',
  override_options: optimized, dependencies: kernels_dep.partial_dependency(includes: true))
# It links none of Gossamer's libraries. If it is preloaded, these would replace those that a wheel bundles.
fake_driver_args = {'link_whole': fake_driver_lib, 'link_with': ptx_lib, 'dependencies': threads_dep,
  'link_args': '-Wl,-Bsymbolic'}
fake_cuda_driver = shared_library('fake_cuda_driver', kwargs: fake_driver_args)
libcuda = shared_library('cuda', soversion: '1', kwargs: fake_driver_args)
libnvml = shared_library('nvidia-ml', 'fake_nvml.cc', soversion: '1', override_options: unoptimized)
fake_cuda_dir = meson.current_build_dir()
fake_cuda_driver_arg = '-DFAKE_CUDA_DRIVER="@0@"'.format(fake_cuda_driver.full_path())

# Without nvcc there are no kernels to run, and the programs that depend on this are not built.
fake_kernels_dep = cuda_found ? cuda_dep : disabler()
fake_cuda_lib = static_library('fake_cuda', 'fake_cuda.cc',
  cpp_args: '-DFAKE_CUDA_DRIVER="@0@"'.format(libcuda.full_path()),
  override_options: unoptimized, dependencies: transports_dep)
fake_cuda_dep = declare_dependency(dependencies: fake_kernels_dep, link_with: fake_cuda_lib)

# driver_api_test.cc comes last, because cuda.h defines macros with the names of the driver's functions.
cuda_test = executable('cuda_test',
  nvtx_found ? ['nvtx_test.cc'] : [],
  'ptx_test.cc', 'stream_test.cc', 'ucx_keys_test.cc', 'ucx_probe_test.cc', 'worker_test.cc',
  'driver_api_test.cc',
  link_with: ptx_lib, override_options: unoptimized,
  dependencies: [fake_cuda_dep, cuda_headers, runtime_dep, gtest_dep])
cuda_test_env = through_fabrics
cuda_test_env.prepend('LD_LIBRARY_PATH', fake_cuda_dir)
gtests += {'program': cuda_test, 'common': {'env': cuda_test_env, 'depends': [libcuda, libnvml]},
  'except': ['Direct*'],  # releases_test.py runs these with UCX builds that support CUDA
  'tests': {
    'cuda': ['Cuda*'],
    'cuda-workers-long': ['Long*', {'suite': 'long', 'timeout': 1800, 'is_parallel': false}],
    'cuda-workers': ['*', {'suite': 'full'}],
  }, 'samples': {
  'cuda-workers': '-*.SynchronizesAndLaunchesAsDocumented:*.DoesNotWaitBetweenAverages',
}}

subdir('pytorch')

# A build without a GPU does not assemble the PTX, so this checks that the assembler accepts it.
if cuda_found
  test('cuda-machine-code', compile_ptx, suite: 'long', timeout: 300,
    args: [nvcc.full_path(), 'assembled.ptx', 'assembled.fatbin'], workdir: meson.current_build_dir())
endif
