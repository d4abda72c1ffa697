# HTML reports, result tables and the status line.
# The HTML assets are fmt templates with named fields. The dashboard shares the style sheet and the script.
report_shared_assets = files('assets/report.css', 'assets/report.js')
report_lib = static_library('gossamer_report',
  'axis.cc',
  'chart.cc',
  'html.cc',
  'series.cc',
  'status_line.cc',
  'table.cc',
  embed.process(report_shared_assets, 'assets/axis_bar.html', 'assets/report.html'),
  include_directories: root_inc, dependencies: [metrics_dep, openssl_dep],
  override_options: unity + ['optimization=1'])
report_dep = declare_dependency(link_with: report_lib, dependencies: [metrics_dep])
