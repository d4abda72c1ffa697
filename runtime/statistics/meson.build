# Exchanges the statistics of the update rule in the background.
statistics_sources = files(
  'async_all_reduce.cc',
  'norm_exchange.cc',
  'sample_exchange.cc',
)
statistics_proto = custom_target(input: 'statistics.proto', kwargs: compile_proto)
statistics_sources += statistics_proto
