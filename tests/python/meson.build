python_site = custom_target('site', input: [core_module, core_stub, gossamer_exe], output: 'site.stamp',
  build_always_stale: true, build_by_default: true,
  command: [python, files('stage_package.py'), '@INPUT@', '@OUTPUT@'])

# Each directory is one process. One with the label `quick` needs at least one case with that marker.
with_quick_cases = {'suite': ['python', 'quick']}
python_directories = {
  'asynchrony': {},
  'checkpoints': with_quick_cases + {'needs': noisy_line},
  'ddp': with_quick_cases,
  'diagnostics': with_quick_cases + {'needs': fake_cuda_driver},
  'experiments': with_quick_cases,
  'faults': with_quick_cases,
  'graphs': with_quick_cases,
  'jobs': with_quick_cases + {'needs': gossamer_bench_exe},
  'nodes': with_quick_cases,
  'security': {},
  'step': with_quick_cases,
  'update': with_quick_cases + {'needs': noisy_line},
}
foreach directory, options : python_directories
  entry = {'args': ['python' / directory], 'suite': 'python', 'long': true}
  pytest_suites += {'python-' + directory: entry + options}
endforeach
if has_fake_gpus
  on_fake_gpus = {'wrapper': with_fake_gpus, 'needs': [fake_cudart, fake_aten, libcuda, libnvml, gpu_check]}
  pytest_suites += {
    'python-device': on_fake_gpus + {'args': ['python/device']},
    'python-device-long': on_fake_gpus + {'args': ['python', '-m', 'gpu or any_device'], 'suite': 'long'},
  }
endif

test('python-oldest', test_python, suite: 'long', timeout: 3600, workdir: meson.current_source_dir(),
  depends: [python_site, noisy_line, gossamer_bench_exe],
  args: [files('environment'), '--oldest', 'pytest', '.',
    '--junitxml=' + meson.project_build_root() / 'python-oldest.xml'],
  env: {'BUILD_UNDER_TEST': meson.project_build_root()})

# Requires root, for network namespaces.
# The 16 processes of the sharded job need longer steps, or they would saturate two cores.
chaos_runs = {'chaos-pytorch': [], 'chaos-pytorch-nodes': ['--node-size=2', '--step-time=1.5']}
foreach name, options : chaos_runs
  test(name, test_python, args: [files('../chaos/train_with_faults.py'), options], suite: 'chaos',
    depends: python_site, timeout: 4800, is_parallel: false,
    env: {'BUILD_UNDER_TEST': meson.project_build_root()})
endforeach
