# `gossamer sweep`: grids of runs, tuning, figures and tables.
sweep_lib = static_library('gossamer_sweep',
  'cells.cc', 'figure.cc', 'page.cc', 'presentation.cc', 'results.cc', 'shard.cc', 'statistics.cc', 'sweep.cc', 'sweep_file.cc',
  'timing.cc', 'trial.cc', 'trial_runner.cc', 'tuning.cc', embed.process('assets/sweep_results.html'),
  include_directories: root_inc,
  dependencies: [simulator_dep, worker_dep, config_dep, topologies_dep, base_dep, boost_dep, json_dep, xxhash_dep, fmt_dep],
  override_options: unity + ['optimization=1'])
sweep_dep = declare_dependency(link_with: sweep_lib, include_directories: root_inc, dependencies: [simulator_dep, worker_dep, config_dep])
