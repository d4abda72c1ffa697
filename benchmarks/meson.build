# Measurements behind `gossamer bench`.
bench_sources = ['codec_cases.cc', 'device_measure.cc', 'exchange_measure.cc', 'kernels_measure.cc', 'memory_limits.cc', 'process.cc', 'torch_reference.cc',
  'transport_measure.cc', 'transport_references.cc']
bench_sources += libfabric_dep.found() ? 'bare_libfabric.cc' : 'bare_libfabric_stub.cc'
benchmarks_lib = static_library('gossamer_benchmarks', bench_sources, embed.process('assets/torch_reference.py'),
  include_directories: root_inc,
  dependencies: [runtime_dep, gossip_dep, kernels_dep, cuda_dep, transports_dep, worker_dep, base_dep, json_dep.as_system(), fmt_dep,
                 threads_dep] + (libfabric_dep.found() ? [libfabric_dep] : []))
benchmarks_dep = declare_dependency(link_with: benchmarks_lib, include_directories: root_inc,
  dependencies: [runtime_dep, gossip_dep, kernels_dep, cuda_dep, transports_dep, worker_dep])

# Standalone baselines for `bench exchange`. They are not installed.
reference_args = ['-O3'] + cpp.get_supported_arguments('-march=native')
mpi_dep = dependency('ompi-cxx', required: get_option('references'))
if mpi_dep.found()
  executable('exchange_mpi', 'exchange_mpi.cc', dependencies: mpi_dep.as_system(), cpp_args: reference_args)
endif
gloo_dep = cpp.find_library('gloo', has_headers: 'gloo/allreduce.h', required: get_option('references'))
if gloo_dep.found()
  executable('exchange_gloo', 'exchange_gloo.cc', dependencies: [gloo_dep, threads_dep], cpp_args: reference_args,
    override_options: ['warning_level=0', 'werror=false'])
endif
