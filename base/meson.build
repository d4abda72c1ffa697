# These visit every character of a dataset, so they are fully optimized.
base_text_lib = static_library('gossamer_base_text', 'canonical_name.cc', 'table.cc', 'text_file.cc',
  include_directories: root_inc, dependencies: [boost_dep, fmt_dep, utf8proc_dep], override_options: unity)
base_lib = static_library('gossamer_base',
  'check.cc', 'clock.cc', 'file.cc', 'layout.cc', 'log.cc', 'memory.cc', 'payload.cc', 'nearest.cc',
  'reserved_port.cc', 'result.cc', 'yaml.cc', 'yaml_node.cc', 'yaml_writer.cc', 'cuda_driver.cc',
  'dynamic_library.cc', 'environment.cc', 'host_memory.cc', 'input_limits.cc', 'interfaces.cc',
  'interpreter.cc', 'peer_names.cc', 'process_watcher.cc', 'shell.cc', 'state_archive.cc', 'text.cc',
  'version.cc',
  cpp_args: '-DGOSSAMER_VERSION="@0@"'.format(meson.project_version()),
  include_directories: root_inc, dependencies: [fmt_dep, protobuf_dep, spdlog_dep, threads_dep, yaml_dep],
  link_whole: base_text_lib, override_options: control_code)
base_dep = declare_dependency(link_with: base_lib, include_directories: root_inc,
  dependencies: [fmt_dep, protobuf_dep, threads_dep])
