# Asio's macros change function signatures, so they must match those of the library.
test('dashboard', executable('watch_units_test', 'http_server_test.cc', 'live_run_test.cc',
  cpp_args: asio_args,
  dependencies: [dashboard_dep, boost_dep, json_dep.as_system(), gtest_dep, gmock_dep], override_options: unity), protocol: 'gtest', timeout: 60)

# A preview server for work on the dashboard; see showcase.cc.
executable('showcase', 'showcase.cc', dependencies: [dashboard_dep, topologies_dep, fmt_dep], build_by_default: false)
