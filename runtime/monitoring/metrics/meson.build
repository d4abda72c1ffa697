# Metric records and their serialization.
metrics_proto = custom_target(input: 'metrics.proto', kwargs: compile_proto)
metrics_sources = files(
  'accounts.cc',
  'bottleneck.cc',
  'incidents.cc',
  'jsonl.cc',
  'logged_names.cc',
  'loss_trend.cc',
  'messages.cc',
  'sketch_distance.cc',
  'speedup_estimate.cc',
  'stalls.cc',
  'summary.cc',
  'wording.cc',
)
metrics_sources += metrics_proto
