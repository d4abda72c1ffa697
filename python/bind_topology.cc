// Binds the topologies library for gossamer.Topology.
#include "base/canonical_name.h"
#include "base/yaml.h"
#include "python/python_worker.h"
#include "simulator/routing.h"
#include "topologies/analysis/check.h"
#include "topologies/analysis/draw.h"
#include "topologies/import_common.h"
#include "topologies/topology_file.h"

namespace gossamer {
namespace {

// `function` takes the round and the number of peers, and returns a _core.Topology.
TopologyFunction wrap_function(nb::object function) {
  // The runtime copies and destroys its options without the GIL.
  const std::shared_ptr<nb::object> shared(new nb::object(std::move(function)), [](nb::object* object) {
    const nb::gil_scoped_acquire acquire;
    delete object;
  });
  return [shared](Round round, std::size_t peers) -> Result<TopologySpec> {
    TopologySpec spec;
    GOSSAMER_TRY(call_python([&] {
      const nb::object topology = (*shared)(round, peers);
      spec = nb::cast<const PythonTopology&>(topology).spec;
    }));
    return spec;
  };
}

Result<TopologySpec> parse_topology_section(const std::string& yaml) {
  GOSSAMER_TRY_ASSIGN(const YamlDocument document, YamlDocument::parse(yaml, "topology"));
  TopologySpec spec = read_topology(document.root(), "");
  GOSSAMER_TRY(document.finish());
  return spec;
}

using ListedEdges = std::vector<std::tuple<PeerId, PeerId, std::optional<double>>>;

std::vector<EdgeSpec> from_listed(const ListedEdges& listed) {
  std::vector<EdgeSpec> edges;
  for (const auto& [from, to, weight] : listed) edges.push_back({from, to, weight});
  return edges;
}

ListedEdges to_listed(const std::vector<EdgeSpec>& edges) {
  ListedEdges listed;
  for (const EdgeSpec& edge : edges) listed.emplace_back(edge.from, edge.to, edge.weight);
  return listed;
}

// An unknown `rule` is reported when the topology is built.
RequestedRule requested_rule(const std::optional<std::string>& rule) {
  if (!rule) return std::nullopt;
  return weight_rule(*rule).value_or(WeightRule::standard);
}

ListedEdges interpret_listed_weights(const ListedEdges& edges, bool directed, std::size_t peers,
                                     const std::optional<std::string>& rule) {
  GraphSpec graph{.edges = from_listed(edges), .directed = directed};
  value_or_raise(interpret_weights(&graph, peers, requested_rule(rule)));
  return to_listed(graph.edges);
}

}  // namespace

PythonTopology::PythonTopology(const std::string& yaml)
    : PythonTopology(value_or_raise(parse_topology_section(yaml))) {}

void bind_topology(nb::module_& module) {
  module.attr("PLACEMENT_KEYS") = std::vector<std::string>(kPlacementKeys.begin(), kPlacementKeys.end());
  std::vector<std::string> rules;
  for (int rule = 0; rule <= static_cast<int>(WeightRule::given); ++rule)
    rules.emplace_back(name(static_cast<WeightRule>(rule)));
  module.attr("WEIGHT_RULES") = rules;
  nb::class_<PythonTopology> type(module, "Topology");
  type.def(nb::init<const std::string&>(), "yaml"_a);
  type.def_static(
      "from_node_link",
      [](const std::string& json) {
        return PythonTopology(value_or_raise(import_node_link(json, "networkx graph")));
      },
      "json"_a);
  type.def_prop_ro("peers", [](const PythonTopology& self) { return self.graph->peer_count(); });
  type.def_prop_ro("period", [](const PythonTopology& self) { return self.graph->period(); });
  type.def("to_yaml", [](const PythonTopology& self) { return value_or_raise(to_yaml(self.spec)); });
  type.def(
      "edges",
      [](const PythonTopology& self, Round round) {
        std::vector<std::tuple<PeerId, PeerId, double>> edges;
        for (PeerId peer = 0; peer < self.graph->peer_count(); ++peer) {
          const Neighbourhood local = self.graph->at(round, peer);
          edges.emplace_back(peer, peer, local.self_weight);
          for (const Edge& edge : local.out) edges.emplace_back(peer, edge.peer, edge.weight);
        }
        return edges;
      },
      "round"_a, "Returns (sender, receiver, weight) for each edge and self weight.");
  type.def("draw", [](const PythonTopology& self) {
    DrawOptions options;
    for (const PeerSpec& member : self.spec.members) options.labels.push_back(member.name);
    return draw_svg(*self.graph, options);
  });
  type.def(
      "check",
      [](const PythonTopology& self, std::optional<std::size_t> parameters, std::optional<double> eta) {
        CheckOptions options;
        options.parameters = parameters.value_or(options.parameters);
        options.eta = eta.value_or(options.eta);
        return to_json(value_or_raise(check_topology(*self.graph, options)));
      },
      "parameters"_a.none(), "eta"_a.none(), "Returns the report as JSON.");
  type.def(
      "round_time",
      [](const PythonTopology& self, const NetworkModel& network, double payload_bytes) {
        value_or_raise(sim::validate(network.options, {}, self.spec.peers));
        return round_time(sim::network_times(network.options, self.spec.peers, payload_bytes), *self.graph);
      },
      "network"_a, "payload_bytes"_a);

  module.def(
      "graph_of_matrix",
      [](const ListedEdges& entries, std::size_t peers, const std::optional<std::string>& rule) {
        const GraphSpec graph =
            value_or_raise(graph_of_matrix(from_listed(entries), peers, requested_rule(rule)));
        return std::tuple(to_listed(graph.edges), graph.directed);
      },
      "entries"_a, "peers"_a, "rule"_a.none(),
      "Takes the (column, row, value) of a matrix's entries. Returns its edges, and whether they are "
      "directed.");
  module.def(
      "name_key", [](const std::string& name) { return name_key(name); }, "name"_a,
      "Returns what all spellings of a peer's name have in common.");
  module.def("interpret_weights", interpret_listed_weights, "edges"_a, "directed"_a, "peers"_a,
             "rule"_a.none(),
             "Returns the (sender, receiver, weight) of a graph or matrix, with None unless they are mixing "
             "weights under ``rule``.");
  module.def(
      "set_topology_function",
      [](Options& options, Callback<PythonTopology(Round, std::size_t)> function) {
        options.topology_function = wrap_function(std::move(function));
      },
      "options"_a, "function"_a, "``function`` takes the round and the number of peers.");
}

}  // namespace gossamer
