# End-to-end tests that run the CLI with real processes.
e2e_command = static_library('e2e_command', 'command.cc', 'synthetic.cc', dependencies: [json_dep.as_system(), base_dep, gtest_dep])
e2e_env = environment({'COMMAND_UNDER_TEST': gossamer_exe.full_path(), 'SOURCE_ROOT': meson.project_source_root(),
           'OPENBLAS_NUM_THREADS': '1'})
e2e_env.append('ASAN_OPTIONS', 'fast_unwind_on_malloc=0')
# These run in the default tier.
e2e_default = ['e2e-any-command', 'e2e-joining', 'e2e-nodes', 'e2e-output-files', 'e2e-termination', 'e2e-validation',
  'e2e-every-algorithm', 'e2e-async-algorithms', 'e2e-resume-every-algorithm', 'e2e-elastic-kinds']
foreach name, file : {
    'e2e-reproducibility': 'reproducibility_test.cc',
    'e2e-modes': 'modes_test.cc',
    'e2e-output-files': 'output_files_test.cc',
    'e2e-validation': 'validation_test.cc',
    'e2e-joining': 'joining_test.cc',
    'e2e-termination': 'termination_test.cc',
    'e2e-any-command': 'any_command_test.cc',
    'e2e-waiting': 'waiting_test.cc',
    'e2e-listening': 'listening_test.cc',
    'e2e-nodes': 'nodes_test.cc',
  }
  test(name, executable(fs.stem(file), file, link_with: e2e_command, cpp_args: libfabric_dep.found() ? '-DGOSSAMER_HAVE_LIBFABRIC' : [], dependencies: [json_dep.as_system(), base_dep, gtest_dep]),
    protocol: 'gtest', env: e2e_env, depends: gossamer_exe, timeout: 180, suite: name in e2e_default ? 'e2e' : ['e2e', 'full'])
endforeach

# Links gossip for the algorithm registry.
every_algorithm_test = executable('every_algorithm_test', 'every_algorithm_test.cc', link_with: e2e_command,
  dependencies: [json_dep.as_system(), gossip_dep, xxhash_dep, base_dep, gtest_dep])
foreach name, filter : {'e2e-every-algorithm': '*SyncAlgorithms.*:Algorithms.*', 'e2e-async-algorithms': '*AsyncAlgorithms.*'}
  test(name, every_algorithm_test, protocol: 'gtest', env: e2e_env, depends: gossamer_exe, timeout: 180, suite: name in e2e_default ? 'e2e' : ['e2e', 'full'], args: '--gtest_filter=' + filter)
endforeach

resume_test = executable('resume_test', 'resume_test.cc', link_with: e2e_command, dependencies: [json_dep.as_system(), gossip_dep, base_dep, gtest_dep])
foreach name, filter : {'e2e-resume': 'Resuming.*:*Signals.*', 'e2e-resume-every-algorithm': '*Kind.*'}
  test(name, resume_test, protocol: 'gtest', env: e2e_env, depends: gossamer_exe, timeout: 180, suite: name in e2e_default ? 'e2e' : ['e2e', 'full'], args: '--gtest_filter=' + filter)
endforeach
many_kills = e2e_env
many_kills.set('GOSSAMER_KILLS', '300')
test('chaos-checkpoints', resume_test, protocol: 'gtest', env: many_kills, depends: gossamer_exe, timeout: 1800, is_parallel: false,
  suite: ['e2e', 'chaos'], args: '--gtest_filter=*KilledAtRandomMoments*')

# These tests mostly sleep, so they run as three parallel groups.
elastic_test = executable('elastic_test', 'elastic_test.cc', link_with: e2e_command, dependencies: [json_dep.as_system(), base_dep, gtest_dep])
foreach name, filter : {'e2e-elastic': 'Elastic.*:ElasticCheckpoints.*', 'e2e-aggregator-failover': 'AggregatorFailover.*', 'e2e-elastic-kinds': '*ElasticKinds.*'}
  test(name, elastic_test, protocol: 'gtest', env: e2e_env, depends: gossamer_exe, timeout: 180, suite: name in e2e_default ? 'e2e' : ['e2e', 'full'], args: '--gtest_filter=' + filter)
endforeach

chaos_test = executable('chaos_test', 'chaos_test.cc', link_with: e2e_command, dependencies: [json_dep.as_system(), base_dep, gtest_dep])
foreach kind : ['d_psgd', 'choco_sgd', 'ad_psgd']
  test('chaos-' + kind, chaos_test, protocol: 'gtest', env: e2e_env, depends: gossamer_exe, timeout: 900, is_parallel: false,
    suite: ['e2e', 'chaos'], args: '--gtest_filter=*/' + kind)
endforeach

hostile_test = executable('hostile_test', 'hostile_test.cc', link_with: e2e_command, cpp_args: asio_args,
  dependencies: [json_dep.as_system(), control_dep, boost_dep, base_dep, gtest_dep])
test('e2e-hostile', hostile_test, protocol: 'gtest', env: e2e_env, depends: gossamer_exe, timeout: 180, suite: ['e2e', 'full'],
  args: '--gtest_filter=*/3000')
test('e2e-hostile-long', hostile_test, protocol: 'gtest', env: e2e_env, depends: gossamer_exe, timeout: 900, is_parallel: false,
  suite: ['e2e', 'chaos'], args: '--gtest_filter=*/100000')

accuracy_test = executable('accuracy_test', 'accuracy_test.cc', link_with: e2e_command,
  dependencies: [json_dep.as_system(), base_dep, gtest_dep])
test('e2e-accuracy', accuracy_test, protocol: 'gtest', env: e2e_env, depends: gossamer_exe, timeout: 180, suite: ['e2e', 'full'],
  args: '--gtest_filter=Accuracy.*')
test('e2e-accuracy-long', accuracy_test, protocol: 'gtest', env: e2e_env, depends: gossamer_exe, timeout: 900,
  suite: ['e2e', 'long'], args: '--gtest_filter=AccuracyOfFiveSeeds.*')

# The CLI on the fake CUDA driver.
device_env = e2e_env
device_env.set('LD_LIBRARY_PATH', fake_cuda_dir, meson.project_build_root() / 'tests' / 'trainer')
device_training_test = executable('device_training_test', 'device_training_test.cc', link_with: e2e_command,
  dependencies: [fake_kernels_dep.partial_dependency(), json_dep.as_system(), base_dep, gtest_dep])
test('e2e-training-device', device_training_test, protocol: 'gtest', env: device_env, depends: [gossamer_exe, libcuda, libcublas],
  timeout: 180, suite: ['e2e', 'full'])
test('e2e-training-gpu', device_training_test, protocol: 'gtest', env: e2e_env, depends: gossamer_exe, timeout: 180, suite: ['e2e', 'full'])
