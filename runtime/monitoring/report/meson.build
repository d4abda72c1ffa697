# HTML reports, result tables and the status line.
# The HTML assets are fmt templates with named fields. The dashboard shares the style sheet and the script.
report_sources = files(
  'axis.cc',
  'chart.cc',
  'chart_style.cc',
  'html.cc',
  'progress_display.cc',
  'series.cc',
  'status_line.cc',
  'table.cc',
)
report_sources += embed.process(
  'assets/axis_bar.html', 'assets/report.css', 'assets/report.html', 'assets/report.js')
