# Collects metrics from all peers and writes the output directory.
collector_sources = files(
  'accountant.cc',
  'aggregator.cc',
  'aggregator_role.cc',
  'interval_metrics.cc',
  'metrics_delivery.cc',
  'output_dir.cc',
  'progress_tracker.cc',
  'reporter.cc',
  'status_reports.cc',
  'training_counters.cc',
)
