# Exchanges the statistics of the update rule in the background. Compiled as part of the worker's library.
statistics_files = files(
  'async_all_reduce.cc',
  'norm_exchange.cc',
  'sample_exchange.cc',
  )
statistics_proto = custom_target(input: 'statistics.proto', kwargs: compile_proto)
