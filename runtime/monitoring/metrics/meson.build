# Metric records and their serialization.
metrics_proto = custom_target(input: 'metrics.proto', kwargs: compile_proto)
metrics_lib = static_library('gossamer_metrics',
  metrics_proto,
  'drift.cc',
  'incidents.cc',
  'jsonl.cc',
  'messages.cc',
  'speedup_estimate.cc',
  'stalls.cc',
  'summary.cc',
  include_directories: root_inc, dependencies: [session_dep, json_dep, xxhash_dep],
  override_options: unity + ['optimization=1'])
metrics_dep = declare_dependency(link_with: metrics_lib, dependencies: [session_dep])
