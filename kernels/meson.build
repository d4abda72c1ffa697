# The inner loops are optimized in every build, because most of the time of the tests is spent in them.
# Sanitizers are the exception: with them, optimizing makes compilation four times slower.
kernel_loops_options = get_option('b_sanitize') == 'none' ? ['optimization=3'] : []
# To detect uses after a return, GCC 12 moves stack frames to memory that is not aligned for AVX-512.
kernel_loops_args = []
if get_option('b_sanitize').contains('address') and cpp.get_id() == 'gcc'
  kernel_loops_args += '--param=asan-use-after-return=0'
endif
kernel_loops_sources = files('convert.cc', 'damping.cc', 'low_rank.cc', 'positions.cc', 'scalar/factors.cc',
  'scalar/kernels.cc', 'scalar/reference.cc', 'select.cc', 'simd/kernels.cc', 'sketch.cc')
kernel_loops_sources += files('clipping.cc', 'factored_moments.cc', 'gradient_sketch.cc', 'samples.cc')
kernel_loops_lib = static_library('gossamer_kernel_loops', kernel_loops_sources,
  override_options: kernel_loops_options, cpp_args: kernel_loops_args,
  include_directories: root_inc, dependencies: [base_dep, hwy_dep.as_system()])
kernels_sources = files(
  'chunks.cc', 'compressor.cc', 'device/codecs.cc', 'device/low_rank_codec.cc', 'device/sparse_codec.cc',
  'device/tile_codec.cc', 'device/vector.cc', 'edge_reference.cc', 'low_rank_codec.cc', 'low_rank_payload.cc',
  'low_rank_steps.cc', 'parallel.cc', 'quantizer.cc', 'sparse_codec.cc', 'sparse_payload.cc', 'tile_codec.cc',
  'tile_payload.cc', 'vector.cc', 'wire.cc')
kernels_lib = static_library('gossamer_kernels', kernels_sources, link_whole: kernel_loops_lib,
  include_directories: root_inc, dependencies: [base_dep, hwy_dep.as_system(), threads_dep],
  override_options: unity)

kernels_dep = declare_dependency(link_with: kernels_lib, include_directories: root_inc,
  dependencies: [base_dep, hwy_dep.as_system()])
subdir('cuda')
