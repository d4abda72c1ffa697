# The config file's parser, and the validation of settings.
config_sources = files(
  'buffer_plan.cc',
  'check_graph.cc',
  'check_run.cc',
  'combinations.cc',
  'exchange_profile.cc',
  'launch_info.cc',
  'option_list.cc',
  'placement.cc',
  'reference.cc',
  'remedies.cc',
  'run_config.cc',
  'shorthands.cc',
  'trainer_options.cc',
)
