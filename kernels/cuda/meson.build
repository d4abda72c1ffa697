# The kernels of ../device are embedded as PTX, which the driver compiles when it first loads them.
cuda_sources = files('cuda_stream.cc', 'memory_pool.cc', 'nvtx.cc', 'ptx.cc', 'stopwatch.cc',
  'torch_allocator.cc')
cuda_args = []
if cuda_found
  # Machine code avoids that delay, but is slow to build. So it is left out unless a GPU is expected.
  expects_gpu = get_option('cuda').enabled() or fs.exists('/dev/nvidiactl')
  compile_ptx = find_program('compile_ptx.py')
  kernels_ptx = custom_target('kernels.ptx', input: 'kernels.cu', output: ['kernels.ptx', 'kernels.fatbin'],
    depfile: 'kernels.ptx.d',
    command: [compile_ptx, expects_gpu ? [] : '--ptx-only', nvcc.full_path(), '@OUTPUT@',
      '-MD', '-MF', '@DEPFILE@'])
  cuda_sources += embed.process(kernels_ptx)
  cuda_args += ['-DGOSSAMER_HAVE_CUDA', '-Wno-overlength-strings']
endif
if nvtx_found
  cuda_args += '-DGOSSAMER_HAVE_NVTX'
endif
cuda_lib = static_library('gossamer_cuda', cuda_sources, cpp_args: cuda_args,
  dependencies: [kernels_dep, cuda_headers],
  override_options: control_code)
cuda_dep = declare_dependency(link_with: cuda_lib, dependencies: kernels_dep)
