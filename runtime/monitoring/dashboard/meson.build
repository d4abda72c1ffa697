# The live dashboard. Its headers do not expose Boost.Beast.
dashboard_sources = files(
  'event_client.cc',
  'http_server.cc',
  'live_run.cc',
  'live_text.cc',
  'logged_curves.cc',
  'watch.cc',
)
dashboard_sources += embed.process('assets/dashboard.css', 'assets/dashboard.html', 'assets/dashboard.js')
