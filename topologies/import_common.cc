#include <fmt/format.h>
#include <algorithm>
#include <cctype>
#include <charconv>
#include <unordered_map>

#include "topologies/explicit_graph.h"
#include "topologies/import_common.h"
#include "topologies/topology_file.h"

namespace gossamer {
namespace {

// Published graphs also have labels such as "St. Louis", "(0, 1)" and "2.5".
bool is_address(const std::string& name) {
  const auto fits = [](char c) {
    return std::isalnum(static_cast<unsigned char>(c)) ||
           std::string_view(".:@-_[]").find(c) != std::string_view::npos;
  };
  const bool is_number =
      name.find_first_not_of("-.0123456789") == name.npos && std::ranges::count(name, '.') < 2;
  return name.find_first_of(".:@") != name.npos && std::ranges::all_of(name, fits) && !is_number &&
         !name.ends_with('.');
}

}  // namespace

bool replaces_weights(WeightRule rule) {
  return rule != WeightRule::given && rule != WeightRule::standard && rule != WeightRule::row_stochastic &&
         rule != WeightRule::column_stochastic;
}

void remove_edge_weights(GraphSpec* graph) {
  std::erase_if(graph->edges, [](const EdgeSpec& edge) { return edge.from == edge.to; });
  for (EdgeSpec& edge : graph->edges) edge.weight.reset();
}

std::string position(const std::string& origin, std::string_view text, std::size_t offset) {
  offset = std::min(offset, text.size());
  const auto before = text.substr(0, offset);
  const auto line = 1 + std::count(before.begin(), before.end(), '\n');
  const auto newline = before.rfind('\n');
  const std::size_t column = newline == std::string_view::npos ? offset + 1 : offset - newline;
  return fmt::format("{}:{}:{}", origin, line, column);
}

Result<std::vector<PeerId>> assign_ranks(const std::vector<std::string>& ids,
                                         std::vector<PeerSpec>* members) {
  std::vector<PeerId> ranks(ids.size());
  std::vector<char> seen(ids.size(), 0);
  bool numbered = true;
  for (std::size_t i = 0; i < ids.size() && numbered; ++i) {
    const char* end = ids[i].data() + ids[i].size();
    const auto [stop, error] = std::from_chars(ids[i].data(), end, ranks[i]);
    numbered = error == std::errc{} && stop == end && ranks[i] < ids.size() && !seen[ranks[i]];
    if (numbered) seen[ranks[i]] = 1;
  }
  if (numbered) return ranks;
  std::unordered_map<std::string_view, std::size_t> first;
  for (std::size_t i = 0; i < ids.size(); ++i) {
    if (const auto [at, inserted] = first.emplace(ids[i], i); !inserted)
      return fail(Errc::invalid_argument, fmt::format("node {} occurs twice (entries {} and {}); remove one",
                                                      ids[i], at->second + 1, i + 1));
    ranks[i] = static_cast<PeerId>(i);
    members->push_back({ids[i], "", 0});
  }
  // YAML files refer to peers by rank or name, so names must not be numeric.
  for (auto& member : *members)
    if (std::all_of(member.name.begin(), member.name.end(),
                    [](unsigned char c) { return c >= '0' && c <= '9'; }))
      member.name = "node-" + member.name;
  return ranks;
}

Result<TopologySpec> finish_import(TopologySpec spec, std::vector<std::size_t> edge_offsets,
                                   std::string_view text, const std::string& origin, RequestedRule rule) {
  if (spec.peers == 0)
    return fail(Errc::invalid_argument, fmt::format("{}: the graph has no nodes; add at least one", origin));
  for (const PeerSpec& peer : spec.members)
    if (peer.host.empty() && is_address(peer.name))
      return fail(
          Errc::invalid_argument,
          fmt::format("{}: node {} would only name a peer on this machine; rename the nodes, or give each a "
                      "`host` attribute in node-link JSON, GraphML or GML",
                      origin, peer.name));
  auto& edges = spec.schedule[0].edges;
  if (rule && replaces_weights(*rule)) {
    std::vector<std::size_t> remaining;
    for (std::size_t i = 0; i < edges.size(); ++i)
      if (edges[i].from != edges[i].to) remaining.push_back(edge_offsets[i]);
    edge_offsets = std::move(remaining);
    remove_edge_weights(&spec.schedule[0]);
  }
  // A graph built from an adjacency matrix has weight 1 on every edge, which is not a mixing weight.
  if (rule != WeightRule::given &&
      std::ranges::all_of(edges, [](const EdgeSpec& edge) { return edge.weight.value_or(1) == 1; }))
    for (EdgeSpec& edge : edges) edge.weight.reset();
  const auto weighted =
      std::count_if(edges.begin(), edges.end(), [](const EdgeSpec& edge) { return edge.weight.has_value(); });
  if (weighted > 0 && static_cast<std::size_t>(weighted) == edges.size()) spec.weights = WeightRule::given;
  if (rule) spec.weights = *rule;
  if (const auto problem = check_edges(spec.schedule[0], spec.peers, spec.weights, spec.members))
    return fail(
        Errc::invalid_argument,
        fmt::format("{}: {}", position(origin, text, edge_offsets[problem->index]), problem->message));
  if (const auto made = make_topology(spec); !made)
    return fail(made.error().code,
                fmt::format("{}: {}{}", origin, made.error().message,
                            weighted > 0 ? " (the `weight` attribute of an edge is read as its mixing "
                                           "weight, unless a rule such as `weights: metropolis` replaces it)"
                                         : ""));
  return spec;
}

}  // namespace gossamer
