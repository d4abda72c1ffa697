# Graph families, mixing weights, file formats and analysis.
topologies_lib = static_library('gossamer_topologies',
  'base_graph.cc', 'broken_links.cc', 'circulant.cc', 'explicit_graph.cc', 'families.cc', 'graph_rule.cc',
  'grid.cc', 'import_common.cc', 'import_edge_list.cc', 'import_json.cc', 'import_matrix.cc',
  'import_networkx.cc', 'matcha.cc', 'matchings.cc', 'normalize.cc', 'one_peer.cc', 'random_graphs.cc',
  'reaching_matchings.cc',
  'random_schedules.cc', 'repair.cc', 'spectrum.cc', 'topology_file.cc', 'topology_keys.cc',
  'analysis/check.cc', 'analysis/check_report.cc', 'analysis/design.cc', 'analysis/draw.cc',
  'analysis/draw_layout.cc',
  'analysis/prediction.cc', 'analysis/step_time.cc',
  embed.process('assets/convert_graph.py', 'assets/topology.css'),
  include_directories: root_inc,
  dependencies: [base_dep, fmt_dep, eigen_dep.as_system(), json_dep.as_system(), boost_dep],
  # Eigen's assertions are slow to compile.
  cpp_args: sanitized ? [] : '-DEIGEN_NO_DEBUG',
  override_options: control_code)
topologies_dep = declare_dependency(link_with: topologies_lib, include_directories: root_inc,
  dependencies: [base_dep])
