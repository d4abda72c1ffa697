# Configuration structs, and their YAML parser and validation.
config_sources = files(
  'buffer_plan.cc',
  'check_graph.cc',
  'check_run.cc',
  'combinations.cc',
  'composition.cc',
  'exchange_profile.cc',
  'launch_info.cc',
  'option_list.cc',
  'options.cc',
  'placement.cc',
  'presets.cc',
  'reference.cc',
  'remedies.cc',
  'run_config.cc',
  'shorthands.cc',
  'trainer_options.cc',
)
