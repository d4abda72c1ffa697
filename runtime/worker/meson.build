# Training with the built-in tasks, what such a run leaves behind (models, records, summary) and what a person sees of it.
results_lib = static_library('gossamer_results',
  'axis.cc', 'chart.cc', 'checkpoint_files.cc', 'checkpoints.cc', 'common_step.cc', 'html.cc', 'jsonl.cc', 'messages.cc', 'node_state.cc', 'page_assets.cc', 'pulses.cc', 'recorder.cc', 'reporter.cc', 'resume.cc', 'run_folder.cc', 'safetensors.cc',
  'series.cc', 'stalls.cc', 'status_line.cc', 'summary.cc', 'table.cc', 'text.cc', 'training.cc',
  include_directories: root_inc, dependencies: [session_dep, node_dep, config_dep, trainer_dep, topologies_dep, base_dep, json_dep, xxhash_dep, fmt_dep],
  override_options: together + ['optimization=1'], install: true)
results_dep = declare_dependency(link_with: results_lib, include_directories: root_inc, dependencies: [session_dep, node_dep, trainer_dep, base_dep])
