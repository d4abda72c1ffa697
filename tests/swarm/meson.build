# Random runs in virtual time.  100 seeds here; `swarm --seeds 5000` plays more.
gtest_only_dep = dependency('gtest', main: false)
test('swarm', executable('swarm', 'swarm_test.cc', cpp_args: '-DGOSSAMER_SWARM_DIR="@0@/"'.format(meson.current_build_dir()),
  dependencies: [simulator_dep, gtest_only_dep]), protocol: 'gtest', timeout: 240)
