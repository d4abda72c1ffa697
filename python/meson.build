# The extension module gossamer._core. nanobind is distributed as source inside its Python package.
nanobind_query = run_command(python, '-c', 'import nanobind; print(nanobind.__path__[0])', check: false)
if nanobind_query.returncode() != 0
  error('nanobind not found: run `@0@ -m pip install nanobind`'.format(python.full_path()))
endif
nanobind_dir = nanobind_query.stdout().strip()
abi_args = []
abi_options = {}
if get_option('stable_abi')
  abi_args = ['-DPy_LIMITED_API=0x030C0000']
  abi_options = {'limited_api': '3.12'}
endif
nanobind_headers = declare_dependency(dependencies: python.dependency().as_system(),
  compile_args: ['-isystem', nanobind_dir / 'include', '-isystem', nanobind_dir / 'ext/robin_map/include',
    abi_args])
nanobind_lib = static_library('nanobind', nanobind_dir / 'src/nb_combined.cpp',
  dependencies: nanobind_headers,
  cpp_args: ['-fno-strict-aliasing', '-w'], gnu_symbol_visibility: 'hidden',
  override_options: 'optimization=s')  # as in nanobind's own build

binding_proto = custom_target(input: 'messages.proto', kwargs: compile_proto)
binding_lib = static_library('gossamer_binding',
  'binding.cc', 'bind_checkpointer.cc', 'bind_exchange.cc', 'bind_framework_job.cc', 'bind_group.cc',
  'bind_messages.cc', 'bind_options.cc', 'bind_partition.cc', 'bind_progress.cc', 'bind_reporter.cc',
  'bind_run_settings.cc', 'bind_shared_gather.cc', 'bind_simulation.cc', 'bind_sweep.cc', 'bind_task.cc',
  'bind_task_plan.cc', 'bind_tensors.cc', 'bind_topology.cc', 'bind_update_rule.cc', 'bind_worker.cc',
  'bind_rules.cc', 'bind_rule_device.cc', 'bind_rule_report.cc', binding_proto,
  dependencies: [nanobind_headers, runtime_dep, simulator_dep, boost_dep, json_dep.as_system()],
  gnu_symbol_visibility: 'hidden', override_options: control_code)
# --exclude-libs hides the symbols of static libraries, because the process may hold other versions of them.
binding_dep = declare_dependency(link_with: nanobind_lib, dependencies: [runtime_dep, simulator_dep],
  link_args: '-Wl,--exclude-libs,ALL')
binding_objects = binding_lib.extract_all_objects(recursive: false)

core_module = python.extension_module('_core', objects: binding_objects, dependencies: binding_dep,
  subdir: 'gossamer', install: wheel, install_tag: 'python-runtime', kwargs: abi_options)
binding_build_dir = meson.current_build_dir()
subdir('gossamer')

if wheel
  caches = []
  foreach package : ['', '_checks', '_comm', '_experiments', '_experiments/rules', '_experiments/sweep',
                     '_optim', '_runtime', '_state', '_training', 'integrations']
    caches += package / '__pycache__'
  endforeach
  install_subdir('gossamer', install_dir: python.get_install_dir(), install_tag: 'python-runtime',
    exclude_directories: caches, exclude_files: 'meson.build')
endif
