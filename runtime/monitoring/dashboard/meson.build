# The live dashboard. Its headers do not expose Boost.Beast.
dashboard_lib = static_library('gossamer_dashboard',
  'event_client.cc',
  'http_server.cc',
  'live_run.cc',
  'live_text.cc',
  'watch.cc',
  embed.process(report_shared_assets, 'assets/dashboard.css', 'assets/dashboard.html', 'assets/dashboard.js'),
  cpp_args: asio_args, include_directories: root_inc,
  dependencies: [collector_dep, control_dep, topologies_dep, base_dep, boost_dep, openssl_dep, json_dep,
    fmt_dep, threads_dep],
  override_options: unity + ['optimization=1'])
dashboard_dep = declare_dependency(link_with: dashboard_lib, include_directories: root_inc,
  dependencies: [collector_dep])
