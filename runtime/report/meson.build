# HTML reports, result tables and the status line.
report_lib = static_library('gossamer_report',
  'axis.cc', 'chart.cc', 'html.cc', 'page_assets.cc', 'series.cc', 'status_line.cc', 'table.cc',
  include_directories: root_inc, dependencies: [metrics_dep, json_dep, xxhash_dep],
  override_options: unity + ['optimization=1'], install: true)
report_dep = declare_dependency(link_with: report_lib, dependencies: [metrics_dep])
