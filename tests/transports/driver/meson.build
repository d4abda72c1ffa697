# The fake CUDA driver as libcuda.so.1. Tests select it by adding this directory to LD_LIBRARY_PATH.
libcuda = shared_library('cuda', '../fake_cuda_driver.cc', soversion: '1',
  dependencies: [threads_dep, cudart_dep.partial_dependency(compile_args: true)])
