# Randomized simulations with 100 seeds. Use `swarm --seeds N` to run more.
swarm = executable('swarm', 'swarm_test.cc',
  cpp_args: '-DGOSSAMER_SWARM_DIR="@0@/"'.format(meson.current_build_dir()),
  override_options: optimized, dependencies: [checkers_dep, gtest_library_dep])
# Consecutive seeds take the algorithms in turn, so CI has one seed for each.
test('swarm', swarm, protocol: 'gtest', args: sanitized ? [] : ['--seeds', '29'], timeout: 240, priority: 1)
test('whole-swarm', swarm, protocol: 'gtest', suite: 'long', timeout: 240)
