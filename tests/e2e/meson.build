# End-to-end tests that run the CLI with real processes.
e2e_test = executable('e2e_test',
  'accuracy_test.cc', 'any_command_test.cc', 'chaos_test.cc', 'device_training_test.cc', 'elastic_test.cc',
  'every_algorithm_test.cc', 'joining_test.cc', 'listening_test.cc', 'modes_test.cc',
  'output_files_test.cc', 'reproducibility_test.cc', 'resume_test.cc', 'termination_test.cc',
  'validation_test.cc', 'waiting_test.cc', 'hostile_test.cc', 'command.cc', 'synthetic.cc',
  cpp_args: [asio_args, libfabric_dep.found() ? '-DGOSSAMER_HAVE_LIBFABRIC' : []],
  override_options: unoptimized,
  dependencies: [control_dep, gossip_dep, boost_dep, json_dep.as_system(), xxhash_dep, gtest_dep])

internal_command = executable('internal_command', 'internal_command.cc', dependencies: commands_dep,
  override_options: 'optimization=0')

e2e_env = environment()
e2e_env.set('INTERNAL_COMMAND', internal_command.full_path())
e2e_env.set('COMMAND_UNDER_TEST', gossamer_exe.full_path())
e2e_env.set('SOURCE_ROOT', meson.project_source_root())
e2e_env.set('OPENBLAS_NUM_THREADS', '1')
e2e_options = {'env': e2e_env, 'depends': [gossamer_exe, internal_command], 'suite': 'e2e'}
e2e_full = {'suite': ['e2e', 'full']}
e2e_chaos = {'suite': ['e2e', 'chaos'], 'timeout': 1800, 'is_parallel': false}
# AddressSanitizer's slow unwinder delays a peer's heartbeats by seconds, so only the suites that need
# libfabric's leak suppressions use it.
libfabric_env = e2e_env
libfabric_env.append('ASAN_OPTIONS', slow_unwinder)
e2e_libfabric = e2e_full + {'env': libfabric_env}
device_training = ['*DeviceConfigs.*', 'DeviceTraining.*']

gtests += {'program': e2e_test, 'common': e2e_options, 'except': device_training, 'tests': {
  'chaos-ad_psgd': ['Chaos.*/ad_psgd', e2e_chaos],
  'chaos-choco_sgd': ['Chaos.*/choco_sgd', e2e_chaos],
  'chaos-d_psgd': ['Chaos.*', e2e_chaos],
  'e2e-accuracy': ['Accuracy.*', e2e_full],
  'e2e-accuracy-long': ['AccuracyOfFiveSeeds.*', {'suite': ['e2e', 'long'], 'timeout': 900}],
  'e2e-aggregator-failover': ['AggregatorFailover.*', e2e_full],
  'e2e-any-command': ['AnyCommand.*'],
  'e2e-async-algorithms': ['AsyncAlgorithms.*'],
  'e2e-elastic': ['Elastic.*:ElasticCheckpoints.*', e2e_full],
  'e2e-elastic-kinds': ['ElasticKinds.*'],
  'e2e-every-algorithm': ['SyncAlgorithms.*:Algorithms.*'],
  'e2e-hostile': ['Hostile.*/3000', e2e_full],
  'e2e-hostile-long': ['Hostile.*', e2e_chaos],
  'e2e-joining': ['Joining.*'],
  'e2e-listening': ['*Listening.*:Processes.*', e2e_libfabric],
  'e2e-modes': ['*Modes.*:*Tasks.*', e2e_full],
  'e2e-output-files': ['Bytes.*:MetricsRecords.*:OutputFiles.*'],
  'e2e-reproducibility': ['*Reproducibility.*', e2e_libfabric],
  'e2e-resume': ['Resuming.*:*/Signals.*', e2e_full],
  'e2e-resume-every-algorithm': ['Resuming/Every*'],
  'e2e-termination': ['Termination.*'],
  'e2e-waiting': ['Straggler.*:Waiting.*', e2e_full],
  'e2e-validation': ['*'],
}, 'samples': {
  'e2e-accuracy': '*.WarnsAboutDriftingModels',
  'e2e-aggregator-failover': '-*.SurvivesKillAtEndOfRun:*.SuccessorWritesResults',
  'e2e-elastic': '-*.SurvivesKillDuringZeroCopy:*.LateKill*:*.DoNotWaitForEarlierIncarnation:' +
    '*.PeerRejoinsTwice:*.TwoKilledNeighboursRejoin',
  'e2e-elastic-kinds': '*/choco_sgd',
  'e2e-listening': '-*/3:*/4:*/5',
  'e2e-modes': '*Modes.*/layerwise:*Modes.*/priority_scheduling:*Tasks.*',
  'e2e-reproducibility': '*/Reproducibility.*/choco_qsgd_hypercube',
  'e2e-resume-every-algorithm': '*/exact_start:*/all_reduce*:*/one_bit*:*/ad_psgd',
}}

many_kills = e2e_env
many_kills.set('GOSSAMER_KILLS', '300')
gtests += {'program': e2e_test, 'common': e2e_options, 'tests': {
  'chaos-checkpoints': ['*KilledAtRandomMoments*', e2e_chaos + {'env': many_kills}],
}}

# The CLI on the fake CUDA driver, and on a GPU if there is one.
device_env = e2e_env
device_env.set('LD_LIBRARY_PATH', fake_cuda_dir, meson.project_build_root() / 'tests' / 'trainer')
if cuda_found
  foreach name, options : {
      'e2e-training-device': {'env': device_env, 'depends': [gossamer_exe, libcuda, libcublas]},
      'e2e-training-gpu': {},
    }
    gtests += {'program': e2e_test, 'common': e2e_options + e2e_full,
      'tests': {name: [':'.join(device_training), options]},
      'samples': {'e2e-training-device': '*/mlp_adamw:*/mlp_layerwise:DeviceTraining.*'}}
  endforeach
endif
