# Configuration structs, and their YAML parser and validation.
config_lib = static_library('gossamer_config',
  'buffer_plan.cc', 'check_graph.cc', 'check_run.cc', 'combinations.cc', 'composition.cc', 'option_list.cc',
  'options.cc', 'launch_info.cc', 'presets.cc', 'reference.cc', 'placement.cc', 'run_config.cc',
  'shorthands.cc', 'trainer_options.cc',
  include_directories: root_inc,
  dependencies: [control_dep, gossip_dep, trainer_dep, topologies_dep, kernels_dep, base_dep, fmt_dep],
  override_options: unity + ['optimization=1'])
config_dep = declare_dependency(link_with: config_lib, include_directories: root_inc,
  dependencies: [control_dep, gossip_dep, trainer_dep])
