# Asio's macros change function signatures, so they must match those of the library.
monitoring_test = executable('monitoring_test',
  'collector/accountant_test.cc',
  'collector/interval_metrics_test.cc',
  'collector/metrics_delivery_test.cc',
  'collector/progress_test.cc',
  'collector/training_counters_test.cc',
  'dashboard/http_server_test.cc',
  'dashboard/live_run_test.cc',
  'metrics/jsonl_test.cc',
  'metrics/loss_trend_test.cc',
  'metrics/messages_test.cc',
  'metrics/speedup_estimate_test.cc',
  'metrics/stalls_test.cc',
  'metrics/summary_test.cc',
  'report/chart_test.cc',
  'report/html_test.cc',
  'report/status_line_test.cc',
  'report/table_test.cc',
  cpp_args: asio_args, override_options: unoptimized,
  dependencies: [runtime_dep, boost_dep, json_dep.as_system(), gtest_dep, gmock_dep])
gtests += {'program': monitoring_test, 'tests': {
  'dashboard': ['HttpServer*:LiveRun*'],
  'report': ['*'],
}, 'samples': {
  'report': '-Report.RespectsSizeLimit',
}}

# A preview server for work on the dashboard; see showcase.cc.
executable('showcase', 'dashboard/showcase.cc', build_by_default: false, override_options: unoptimized,
  dependencies: [runtime_dep, topologies_dep, fmt_dep])
