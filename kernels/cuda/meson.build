# Compiles the kernels of ../device for CUDA: machine code for Hopper, and PTX that the driver compiles for
# any other GPU from Turing on.
if cuda_found
  nvcc_arguments = ['-std=c++20', '-O3', '--fmad=false', '--expt-relaxed-constexpr', '-I' + meson.project_source_root(),
    '-gencode', 'arch=compute_90,code=sm_90', '-gencode', 'arch=compute_75,code=compute_75',
    '-Xcompiler', '-fPIC,-Wall,-Wextra,-ffp-contract=off'] + (get_option('werror') ? ['-Werror', 'all-warnings'] : [])
  ccache = find_program('ccache', required: false)
  nvcc_command = ccache.found() ? [ccache, nvcc] : [nvcc]
  cuda_objects = []
  foreach source : ['decode', 'encode', 'launch']
    cuda_objects += custom_target(source + '.cu.o', input: source + '.cu', output: source + '.cu.o', depfile: source + '.cu.d',
      command: [nvcc_command, nvcc_arguments, '-MD', '-MF', '@DEPFILE@', '-c', '@INPUT@', '-o', '@OUTPUT@'])
  endforeach
  cuda_lib = static_library('gossamer_cuda', ['cuda_stream.cc'] + cuda_objects, include_directories: root_inc,
    dependencies: [kernels_dep, cudart_dep], install: true)
  cuda_dep = declare_dependency(link_with: cuda_lib, dependencies: [kernels_dep, cudart_dep])
else
  cuda_lib = static_library('gossamer_cuda', 'cuda_stub.cc', include_directories: root_inc, dependencies: kernels_dep, install: true)
  cuda_dep = declare_dependency(link_with: cuda_lib, dependencies: kernels_dep)
endif
