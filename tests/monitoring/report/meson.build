test('report', executable('report_test', 'chart_test.cc', 'html_test.cc', '../metrics/jsonl_test.cc',
  '../metrics/drift_test.cc', '../metrics/stalls_test.cc', 'status_line_test.cc', '../metrics/summary_test.cc', 'table_test.cc',
  dependencies: [worker_dep, gtest_dep, gmock_dep], override_options: unity), protocol: 'gtest')
