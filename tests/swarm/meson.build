# Randomized simulations with 100 seeds. Use `swarm --seeds N` to run more.
gtest_only_dep = dependency('gtest', main: false)
test('swarm', executable('swarm', 'swarm_test.cc', cpp_args: '-DGOSSAMER_SWARM_DIR="@0@/"'.format(meson.current_build_dir()),
  dependencies: [simulator_dep, gtest_only_dep]), protocol: 'gtest', timeout: 240)
