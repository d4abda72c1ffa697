# The directories mirror the source tree. docs/testing.md explains the suites `quick`, `full` and `long`.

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
priorities = {'cluster': 3, 'docs': 3, 'frameworks': 3, 'frameworks-restarts': 3, 'packaging': 2,
  'combinations': 1, 'cuda-releases': 1, 'dashboard-e2e': 1, 'life-cycle': 1, 'network-faults': 1,
  'scripts': 1, 'simulator': 1, 'swarm': 1, 'torchrun-environment': 1, 'torchtitan': 1}

foreach entry : gtests
  taken = entry.get('except', [])
  foreach name, part : entry['tests']
    filter = part[0] + (taken.length() > 0 ? '-' + ':'.join(taken) : '')
    options = {'timeout': 240, 'priority': priorities.get(name, 0)}
    options += entry.get('common', {}) + part.get(1, {})
    if name in quick_gtests
      options += {'suite': [options.get('suite', []), 'quick']}
    endif
    test(name, entry['program'], protocol: 'gtest', args: filter == '*' ? [] : '--gtest_filter=' + filter,
      kwargs: options)
    taken += part[0]
  endforeach
endforeach

# Meson makes malloc() fill all memory. That is wasted on compilers, linters and pretrained models.
plain_malloc = {'MALLOC_PERTURB_': '0'}

# Each entry is one pytest process. It has these keys:
#   args     the arguments of pytest; paths are relative to this directory
#   suite    its labels (optional). With `quick`, `tests/run` runs the cases that have this marker.
#   needs    the targets that it uses besides the CLI and the Python package (optional)
#   env      its environment variables (optional)
#   wrapper  a program that starts pytest (optional)
pytest_suites = {
  'scripts': {'args': ['scripts'], 'suite': ['scripts', 'quick'], 'env': plain_malloc},
  'cli-edge-cases': {'args': ['cli'], 'suite': ['cli-edge-cases', 'quick']},
  'dashboard-e2e': {'args': ['runtime/monitoring/dashboard'], 'suite': ['dashboard-e2e', 'quick']},
  'torchrun-environment': {'args': ['e2e'], 'suite': ['e2e', 'full']},
}
if ucx_dep.found() and cuda_found and not sanitized
  pytest_suites += {'cuda-releases': {'args': ['cuda'], 'suite': 'full',
    'needs': [cuda_test, channel_test, fabric_test, fabric_process, fake_cuda_driver, libcuda, libnvml]}}
  pytest_suites += {
    'cuda-releases-long': pytest_suites['cuda-releases'] + {'args': ['cuda', '-m', 'long'], 'suite': 'long'}}
endif
if ucx_dep.found() and libfabric_dep.found() and not sanitized
  pytest_suites += {'conda-forge': {'args': ['transports', '-m', 'long'], 'suite': 'long',
    'needs': [channel_test, fabric_test, fabric_process, fake_cuda_driver]}}
endif
under_test = [gossamer_exe]
if build_binding
  subdir('python')
  under_test += python_site
  fake_gpu_libraries = [libcuda, libnvml, libcublas, fake_nccl]
  pytest_suites += {
    'frameworks': {'suite': ['frameworks', 'quick'],
      'args': ['frameworks', '--ignore=frameworks/rerun_test.py',
        '--ignore=frameworks/elastic_frameworks_test.py']},
    'frameworks-restarts': {'args': ['frameworks/rerun_test.py', 'frameworks/elastic_frameworks_test.py'],
      'suite': 'frameworks'},
    'torchtitan': {'args': ['titan'], 'suite': 'frameworks'},
    'torchtitan-long': {'args': ['titan', '-m', 'long'], 'suite': 'long'},
    'frameworks-oldest': {'args': ['frameworks', '-m', 'long'], 'suite': 'long'},
    'network-faults': {'args': ['network/faults_test.py', 'network/reach_test.py'],
      'suite': ['full', 'network']},
    'cluster-long': {'args': ['cluster/fabric_test.py', 'cluster/requeue_test.py', 'cluster/ssh_test.py',
        'cluster/topology_file_test.py', '-m', 'long'],
      'suite': ['long', 'cluster']},
    'sites': {'args': ['network/across_sites_test.py'], 'suite': ['full', 'network']},
    'sites-long': {'args': ['network/across_sites_test.py', '-m', 'long'], 'suite': ['long', 'network']},
    'network-flood': {'args': ['network/faults_test.py', 'network/reach_test.py', '-m', 'long'],
      'suite': ['long', 'network']},
    'cluster-traffic': {'args': ['cluster/traffic_test.py', '-m', 'long'], 'suite': ['long', 'cluster']},
    'cluster-fine-tuning': {'args': ['cluster/fine_tuning_test.py', '-m', 'long', '-k', 'pretrained'],
      'suite': ['long', 'cluster']},
    'design-large': {'args': ['cli/topology_file_test.py', '-m', 'long'], 'suite': ['long', 'cli']},
    'cluster': {'args': ['cluster'], 'suite': ['full', 'cluster'], 'needs': fake_gpu_libraries},
    'docs': {'args': ['docs'], 'suite': ['full', 'docs'], 'env': plain_malloc},
    'packaging': {'args': ['packaging'], 'suite': ['full', 'packaging'], 'needs': gossamer_lib,
      'env': plain_malloc},
  }
  if has_fake_gpus
    pytest_suites += {'cluster-fine-tuning-device': on_fake_gpus + {'suite': ['long', 'cluster'],
      'args': ['cluster/fine_tuning_test.py', '-m', 'long', '-k', 'on_gpus']}}
    pytest_suites += {'gpu-cluster-device': on_fake_gpus + {'suite': ['long', 'cluster'],
      'args': ['cluster/gpu_cluster_test.py', '-m', 'long']}}
  endif
endif
foreach name, entry : pytest_suites
  priority = priorities.get(name, name.startswith('python') ? 2 : 0)
  # If the test depended on a fake library directly, Meson would put it on the library path of all cases.
  built = custom_target(name + '-needs', output: name + '.stamp', command: ['touch', '@OUTPUT@'],
    depends: [under_test, entry.get('needs', [])])
  command = entry.has_key('wrapper') ? [entry['wrapper'], test_python.full_path()] : [test_python]
  test(name, command[0], priority: priority, timeout: 900, depends: built,
    suite: entry.get('suite', name), workdir: meson.current_source_dir(),
    args: [command.get(1, []), '-m', 'pytest', '--junitxml=' + meson.project_build_root() / name + '.xml',
      entry['args']],
    env: entry.get('env', {}) + {'BUILD_UNDER_TEST': meson.project_build_root()})
endforeach

# These suites run only when named. tests/run has the same list.
add_test_setup('default', exclude_suites: ['vm', 'chaos', 'fuzz', 'long'], is_default: true)
