test('report', executable('report_test', 'chart_test.cc', 'checkpoint_files_test.cc', 'html_test.cc', 'jsonl_test.cc', 'safetensors_test.cc',
  'stalls_test.cc', 'status_line_test.cc', 'summary_test.cc', 'table_test.cc',
  dependencies: [results_dep, gtest_dep, gmock_dep]), protocol: 'gtest')
