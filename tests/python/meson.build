python_site = custom_target('site', input: [core_module, gossamer_exe], output: 'site.stamp',
  build_always_stale: true, build_by_default: true,
  command: [python, files('stage_package.py'), '@INPUT@', '@OUTPUT@'])

# Each part is one process, and none should take much longer than the others. `python` runs the files that
# they do not list. A part with the label `quick` needs at least one case with that marker.
quick_part = {'suite': ['python', 'quick']}
python_parts = {
  'python-scripts': {'files': ['benchmark', 'examples', 'launchers', 'memory', 'scale']},
  'python-membership': {'files': ['containment', 'elastic', 'elastic_metrics', 'membership']},
  'python-nodes': {'files': ['elastic_nodes', 'large_models']},
  'python-restarts': quick_part + {'files': ['checkpoint', 'data_position', 'failures', 'loop', 'restart']},
  'python-ddp': quick_part + {
    'files': ['ddp', 'exact_overlap', 'exact_start', 'hosts', 'node', 'torch', 'validation']},
  'python-step': quick_part + {
    'files': ['common_loops', 'composed_loops', 'hook_cost', 'recorded_steps', 'step', 'step_state']},
  'python-optimizers': quick_part + {
    'files': ['batch_statistics', 'defaults', 'identical_replicas', 'rare_rows']},
  'python-update': {'files': ['one_bit', 'stability', 'step_cost', 'update_rule']},
  'python-experiments': quick_part + {
    'files': ['documented_settings', 'experiments', 'graph_settings', 'plot', 'simulate', 'sweep']},
  'python-native': quick_part + {'files': ['native_restart'], 'needs': noisy_line},
  'python-kernels': {'files': ['benchmarks'], 'needs': gossamer_bench_exe},
}
other_python_files = ['python']
foreach name, part : python_parts
  paths = []
  foreach stem : part['files']
    paths += f'python/@stem@_test.py'
    other_python_files += f'--ignore=python/@stem@_test.py'
  endforeach
  pytest_suites += {name: {'suite': 'python'} + part + {'args': paths}}
endforeach
pytest_suites += {
  'python': quick_part + {'args': other_python_files},
  'python-long': {'args': ['python', '-m', 'long'], 'suite': 'long', 'needs': noisy_line},
}
if has_fake_gpus
  on_fake_gpus = {'wrapper': with_fake_gpus, 'needs': [fake_cudart, fake_aten, libcuda, libnvml]}
  pytest_suites += {
    'python-device': on_fake_gpus + {
      'args': ['python/device_cost_test.py', 'python/device_test.py', 'python/fake_gpus_test.py']},
    'python-device-long': on_fake_gpus + {'args': ['python', '-m', 'long or any_device'], 'suite': 'long'},
  }
endif

test('python-oldest', test_python, suite: 'long', timeout: 900, workdir: meson.current_source_dir(),
  depends: [python_site, noisy_line, gossamer_bench_exe],
  args: [files('environment'), '--oldest', 'pytest', '.',
    '--junitxml=' + meson.project_build_root() / 'python-oldest.xml'],
  env: {'BUILD_UNDER_TEST': meson.project_build_root()})

# Requires root, for network namespaces.
# The 16 processes of the sharded job need longer steps, or they would saturate two cores.
chaos_runs = {'chaos-pytorch': [], 'chaos-pytorch-nodes': ['--node-size=2', '--step-time=1.5']}
foreach name, options : chaos_runs
  test(name, test_python, args: [files('../chaos/train_with_faults.py'), options], suite: 'chaos',
    depends: python_site, timeout: 3600, is_parallel: false,
    env: {'BUILD_UNDER_TEST': meson.project_build_root()})
endforeach
