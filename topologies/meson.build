# topologies_dep is for the folders above.
topologies_lib = static_library('gossamer_topologies',
  'base_graph.cc', 'analysis/check.cc', 'analysis/check_report.cc', 'circulant.cc', 'analysis/draw.cc', 'analysis/draw_layout.cc', 'analysis/design.cc', 'explicit_graph.cc', 'analysis/export.cc',
  'families.cc', 'fresh_graphs.cc', 'graph_rule.cc', 'grid.cc', 'import_json.cc', 'import_text.cc', 'matcha.cc', 'one_peer.cc', 'analysis/prediction.cc',
  'random_graphs.cc', 'spectrum.cc', 'topology_file.cc', 'repair.cc',
  include_directories: root_inc,
  dependencies: [base_dep, fmt_dep, eigen_dep.as_system(), json_dep.as_system(), boost_dep],
  # A round asks for one peer's edges; the rest is done once, and takes a compiler three times as long at -O3.
  override_options: unity + ['optimization=1'], install: true)
topologies_dep = declare_dependency(link_with: topologies_lib, include_directories: root_inc, dependencies: [base_dep])
