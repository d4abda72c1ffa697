# The directories mirror the source tree. CONTRIBUTING.md explains the suites `quick`,
# `full` and `long`.

# The GoogleTest suites that `tests/run` runs without arguments. Compiling takes most of its time, so these
# are a few programs. Pytest suites with the label `quick` cover the other components.
quick_gtests = ['base', 'dynamic-library', 'kernel-selection', 'transports', 'ring', 'engine', 'membership',
  'trainer', 'config', 'checkpoint', 'worker', 'library']

# UCX and libfabric lack frame pointers, so leak suppressions need AddressSanitizer's slow unwinder.
slow_unwinder = 'fast_unwind_on_malloc=0'
through_fabrics = environment()
through_fabrics.append('ASAN_OPTIONS', slow_unwinder)
test_python = find_program(get_option('test_python'))

# The files of a program are compiled as one unit, so each has its own namespace. Optimization doubles the
# compile time, and pays only for programs that compute a lot. Their copies of inline functions and templates
# also replace those of the libraries.
unoptimized = unity + ['optimization=0']
optimized = unity + ['optimization=1']

gtest_dep = declare_dependency(dependencies: gtest_library_dep,
  link_with: static_library('test_main', 'main.cc', override_options: unoptimized,
    include_directories: root_inc, dependencies: gtest_library_dep))

# The directories list their GoogleTest programs here. An entry has these keys:
#   program  the executable
#   tests    for each Meson test, a list of a GoogleTest filter and, optionally, keyword arguments of test().
#            A case runs only in the first test that matches it, so a final '*' selects the remaining cases.
#   common   keyword arguments of all these tests (optional)
#   except   patterns of the cases that are run elsewhere (optional)
#   samples  for each expensive test, a GoogleTest filter of the cases that run in CI (optional). The test
#            whole-NAME in the suite `long` then runs all its cases, and so do sanitized builds.
gtests = []

subdir('base')
subdir('topologies')
subdir('cuda')
subdir('kernels')
subdir('fuzz')
subdir('transports')
subdir('gossip')
subdir('runtime')
subdir('trainer')
subdir('simulator')
subdir('protocols')
subdir('cli')
subdir('swarm')
subdir('e2e')
subdir('network')
subdir('vm')

# The longest tests start first, so that none of them runs alone at the end.
priorities = {'cluster': 3, 'docs': 3, 'frameworks': 3, 'packaging': 2,
  'combinations': 1, 'cuda-releases': 1, 'dashboard-e2e': 1, 'life-cycle': 1, 'network': 1,
  'scripts': 1, 'simulator': 1, 'torchrun-environment': 1, 'torchtitan': 1}

foreach entry : gtests
  taken = entry.get('except', [])
  foreach name, part : entry['tests']
    filter = part[0] + (taken.length() > 0 ? '-' + ':'.join(taken) : '')
    options = {'timeout': 240, 'priority': priorities.get(name, 0)}
    options += entry.get('common', {}) + part.get(1, {})
    args = filter == '*' ? [] : ['--gtest_filter=' + filter]
    if name in entry.get('samples', {}) and not sanitized
      test('whole-' + name, entry['program'], protocol: 'gtest', args: args,
        kwargs: options + {'suite': 'long'})
      args += ['--sample', entry['samples'][name]]
    endif
    if name in quick_gtests
      options += {'suite': [options.get('suite', []), 'quick']}
    endif
    test(name, entry['program'], protocol: 'gtest', args: args, kwargs: options)
    taken += part[0]
  endforeach
endforeach

# Each entry is one pytest process. It has these keys:
#   args     the arguments of pytest; paths are relative to this directory
#   suite    its labels (optional). With `quick`, `tests/run` runs the cases that have this marker.
#   long     true if some cases are marked `long`. The test NAME-long then runs them (optional).
#   needs    the targets that it uses besides the CLI and the Python package (optional)
#   wrapper  a program that starts pytest (optional)
pytest_suites = {
  'scripts': {'args': ['scripts'], 'suite': ['scripts', 'quick']},
  'cli-edge-cases': {'args': ['cli'], 'suite': ['cli-edge-cases', 'quick'], 'long': true},
  'dashboard-e2e': {'args': ['runtime/monitoring/dashboard'], 'suite': ['dashboard-e2e', 'quick'],
    'long': true},
  'torchrun-environment': {'args': ['e2e'], 'suite': ['e2e', 'full'], 'long': true},
}
if ucx_dep.found() and cuda_found and not sanitized
  pytest_suites += {'cuda-releases': {'args': ['cuda'], 'suite': 'full', 'long': true,
    'needs': [cuda_test, channel_test, fabric_test, fabric_process, fake_cuda_driver, libcuda, libnvml]}}
endif
if ucx_dep.found() and libfabric_dep.found() and not sanitized
  pytest_suites += {'conda-forge': {'args': ['transports', '-m', 'long'], 'suite': 'long',
    'needs': [channel_test, fabric_test, fabric_process, fake_cuda_driver, fake_efa, gossamer_exe, libcuda,
      libnvml] + (cuda_found ? [cuda_test] : [])}}
endif
under_test = [gossamer_exe]
if build_binding
  subdir('python')
  under_test += python_site
  pytest_suites += {
    'frameworks': {'args': ['frameworks'], 'suite': ['frameworks', 'quick'], 'long': true},
    'torchtitan': {'args': ['titan'], 'suite': 'frameworks', 'long': true},
    'network': {'args': ['network'], 'suite': ['full', 'network'], 'long': true},
    'cluster': {'args': ['cluster'], 'suite': ['full', 'cluster'], 'long': true,
      'needs': [libcuda, libnvml, libcublas, fake_nccl]},
    'docs': {'args': ['docs'], 'suite': ['full', 'docs'], 'long': true},
    'packaging': {'args': ['packaging'], 'suite': ['full', 'packaging'], 'long': true, 'needs': gossamer_lib},
  }
  if has_fake_gpus
    on_gpu_cluster = on_fake_gpus + {'needs': [on_fake_gpus['needs'], libcublas, fake_nccl]}
    pytest_suites += {
      'cluster-device': on_gpu_cluster + {'args': ['cluster'], 'suite': ['full', 'cluster']},
      'cluster-device-long': on_gpu_cluster + {'args': ['cluster', '-m', 'gpu and long'], 'suite': 'long'},
    }
  endif
endif

long_pytest_suites = {}
foreach name, entry : pytest_suites
  if entry.get('long', false)
    long_pytest_suites += {name + '-long': entry + {'args': [entry['args'], '-m', 'long'], 'suite': 'long'}}
  endif
endforeach

# Meson makes malloc() fill all memory, which the C++ tests keep. It is wasted on PyTorch and on compilers.
pytest_env = {'BUILD_UNDER_TEST': meson.project_build_root(), 'MALLOC_PERTURB_': '0'}
foreach name, entry : pytest_suites + long_pytest_suites
  priority = priorities.get(name, name.startswith('python') ? 2 : 0)
  # If the test depended on a fake library directly, Meson would put it on the library path of all cases.
  built = custom_target(name + '-needs', output: name + '.stamp', command: ['touch', '@OUTPUT@'],
    depends: [under_test, entry.get('needs', [])])
  command = entry.has_key('wrapper') ? [entry['wrapper'], test_python.full_path()] : [test_python]
  suite = entry.get('suite', name)
  test(name, command[0], priority: priority, timeout: 'long' in suite ? 3600 : 900, depends: built,
    suite: suite, workdir: meson.current_source_dir(), env: pytest_env,
    args: [command.get(1, []), '-m', 'pytest', '--junitxml=' + meson.project_build_root() / name + '.xml',
      entry['args']])
endforeach

# These suites run only when named. tests/run has the same list.
add_test_setup('default', exclude_suites: ['vm', 'chaos', 'fuzz', 'long'], is_default: true)
