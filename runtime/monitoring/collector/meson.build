# Collects metrics from all peers and writes the output directory.
collector_lib = static_library('gossamer_collector',
  'aggregator.cc',
  'aggregator_role.cc',
  'interval_metrics.cc',
  'metrics_delivery.cc',
  'output_dir.cc',
  'reporter.cc',
  'status_reports.cc',
  'training_counters.cc',
  include_directories: root_inc, dependencies: [checkpoint_dep, report_dep, json_dep, xxhash_dep],
  override_options: unity + ['optimization=1'])
collector_dep = declare_dependency(link_with: collector_lib, dependencies: [checkpoint_dep, report_dep])
