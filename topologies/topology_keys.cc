#include "topologies/topology_keys.h"

#include <algorithm>
#include <string>
#include <utility>
#include <vector>

#include "topologies/family.h"

namespace gossamer {
namespace {

// `known` are the keys that may accompany those of the graph.
void reject_misspelled_graph_keys(const YamlMap& graph, std::vector<std::string> known) {
  known.insert(known.end(), {"family", "edges", "directed", "matcha"});
  for (const Family& family : families())
    for (const FamilyOption& option : family.options)
      if (std::ranges::find(known, option.key) == known.end()) known.emplace_back(option.key);
  // Ranks list their neighbours. JSON, and thus a dict from Python, has them in quotes.
  for (const std::string& key : graph.keys())
    if (key.find_first_not_of("0123456789") == std::string::npos) known.push_back(key);
  graph.reject_keys_except(std::move(known));
}

}  // namespace

void reject_misspelled_topology_keys(const YamlMap& topology) {
  reject_misspelled_graph_keys(
      topology, {"file", "peers", "name", "seed", "weights", "allow_disconnected", "graph", "schedule"});
  if (const YamlValue graph = topology.find("graph"); graph.is_map())
    reject_misspelled_graph_keys(graph.map(), {});
  if (const YamlValue schedule = topology.find("schedule"); schedule.is_list())
    for (const YamlValue& graph : schedule.items())
      if (graph.is_map()) reject_misspelled_graph_keys(graph.map(), {"rounds"});
}

}  // namespace gossamer
