#include <fmt/format.h>
#include <algorithm>
#include <cctype>
#include <charconv>
#include <cmath>
#include <unordered_map>
#include <unordered_set>

#include "base/canonical_name.h"
#include "topologies/explicit_graph.h"
#include "topologies/import_common.h"
#include "topologies/topology_file.h"

namespace gossamer {
namespace {

// What arithmetic leaves in place of a zero is smaller than these fractions of the other entries.
constexpr double kFloat32Noise = 0x1p-20;
constexpr double kFloat64Noise = 0x1p-40;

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

bool has_only_zeros_and_ones(const GraphSpec& graph) {
  return std::ranges::all_of(graph.edges, [](const EdgeSpec& edge) {
    const double weight = edge.weight.value_or(1);
    return weight == 0 || weight == 1;
  });
}

// Whether each row, or each column, has the weight 1 exactly once. The identity does not count, because it
// means the same as an adjacency matrix.
bool is_also_stochastic(const GraphSpec& graph, std::size_t peers) {
  std::unordered_map<PeerId, std::size_t> in_rows;
  std::unordered_map<PeerId, std::size_t> in_columns;
  bool has_edges = false;
  for (const EdgeSpec& edge : graph.edges) {
    if (!edge.weight) return false;
    if (*edge.weight == 0) continue;
    ++in_rows[edge.to];
    ++in_columns[edge.from];
    if (edge.from == edge.to) continue;
    has_edges = true;
    if (graph.directed) continue;
    ++in_rows[edge.from];
    ++in_columns[edge.to];
  }
  const auto has_one_each = [peers](const auto& counts) {
    return counts.size() == peers &&
           std::ranges::all_of(counts, [](const auto& ones) { return ones.second == 1; });
  };
  return has_edges && (has_one_each(in_rows) || has_one_each(in_columns));
}

// Restores the sums of the rows, or of the columns. Self weights that are omitted will be completed anyway.
void add_to_self_weights(GraphSpec* graph, const std::vector<EdgeSpec>& removed, bool by_columns) {
  std::unordered_map<PeerId, double> missing;
  for (const EdgeSpec& edge : removed) {
    if (!graph->directed || by_columns) missing[edge.from] += *edge.weight;
    if (!graph->directed || !by_columns) missing[edge.to] += *edge.weight;
  }
  for (EdgeSpec& edge : graph->edges)
    if (edge.from == edge.to && edge.weight.value_or(0) != 0) edge.weight = *edge.weight + missing[edge.to];
}

// Keeps the first of each. Repeated mixing weights stay, to be refused: they might be meant to add up.
void remove_repeated_edges(GraphSpec* graph) {
  std::unordered_set<std::uint64_t> seen;
  std::vector<EdgeSpec> kept;
  for (const EdgeSpec& edge : graph->edges)
    if (edge.weight || seen.insert(edge_key(edge, graph->directed)).second) kept.push_back(edge);
  graph->edges = std::move(kept);
}

}  // namespace

Failure too_many_edges(const std::string& origin) {
  return fail(Errc::invalid_argument,
              fmt::format("{}: the graph exceeds the limit of {} edges; use a sparser graph, or a family",
                          origin, kImportedEdgesMax));
}

Failure direction_is_fixed(const std::string& origin) {
  return fail(
      Errc::invalid_argument,
      fmt::format("{}: `directed` applies only to edge lists, whereas this file itself says whether its "
                  "graph is directed; remove the key",
                  origin));
}

PeerSpec labelled_peer(std::string_view label) {
  std::string name = canonical_name(label);
  const bool may_be_host = is_address(name);
  return {.name = std::move(name), .name_may_be_host = may_be_host};
}

// A mixing weight as small as float32's noise does not move a model noticeably, so it is no edge either way.
// A rule would give it full weight, and its values may have any unit and range.
Result<std::vector<EdgeSpec>> remove_noise(std::vector<EdgeSpec>* edges, RequestedRule rule) {
  const bool is_replaced = rule && replaces_weights(*rule);
  const auto size_of = [](const EdgeSpec& edge) { return std::abs(edge.weight.value_or(0)); };
  double scale = is_replaced ? 0 : 1;
  if (is_replaced)
    for (const EdgeSpec& edge : *edges)
      if (std::isfinite(size_of(edge))) scale = std::max(scale, size_of(edge));
  const auto is_noise = [&](const EdgeSpec& edge) {
    return size_of(edge) > 0 && size_of(edge) < kFloat32Noise * scale;
  };
  std::vector<EdgeSpec> removed;
  for (const EdgeSpec& edge : *edges) {
    if (edge.from == edge.to || !is_noise(edge)) continue;
    if (is_replaced && size_of(edge) >= kFloat64Noise * scale)
      return fail(Errc::invalid_argument,
                  fmt::format("the entry W[{}, {}] is {:.3g}, less than a millionth of the largest, so it "
                              "could be an edge or rounding noise; remove such edges (in a matrix, set them "
                              "to zero), or if they are real, give all edges the weight 1",
                              edge.to, edge.from, *edge.weight));
    removed.push_back(edge);
  }
  if (removed.empty()) return removed;
  for (EdgeSpec& edge : *edges)
    if (edge.from == edge.to && is_noise(edge)) edge.weight = 0.0;
  std::erase_if(*edges, is_noise);
  return removed;
}

Result<> interpret_weights(GraphSpec* graph, std::size_t peers, RequestedRule rule) {
  GOSSAMER_TRY_ASSIGN(const std::vector<EdgeSpec> noise, remove_noise(&graph->edges, rule));
  if (!noise.empty() && !has_only_zeros_and_ones(*graph))
    add_to_self_weights(graph, noise, rule == WeightRule::column_stochastic);
  if (rule && declares_weights(*rule)) return {};
  if (!rule || !replaces_weights(*rule)) {
    const bool has_weights = std::any_of(graph->edges.begin(), graph->edges.end(),
                                         [](const EdgeSpec& edge) { return edge.weight.has_value(); });
    if (!has_weights || !has_only_zeros_and_ones(*graph)) return {};
    if (!rule && is_also_stochastic(*graph, peers))
      return fail(Errc::invalid_argument,
                  "a matrix of zeros and ones whose rows or columns sum to 1 could hold mixing weights, or "
                  "only say where the edges are; set `weights` to row-stochastic, column-stochastic or "
                  "explicit to mix with it as it is, or to standard to read it as an adjacency matrix");
    std::erase_if(graph->edges, [](const EdgeSpec& edge) { return edge.weight == 0.0; });
  }
  remove_edge_weights(graph);
  return {};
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
  std::unordered_map<std::string, std::size_t> first;
  for (std::size_t i = 0; i < ids.size(); ++i) {
    if (const auto [at, inserted] = first.emplace(name_key(ids[i]), i); !inserted)
      return fail(Errc::invalid_argument, fmt::format("node {} occurs twice (entries {} and {}); remove one",
                                                      ids[i], at->second + 1, i + 1));
    ranks[i] = static_cast<PeerId>(i);
    members->push_back(labelled_peer(ids[i]));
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
  auto& edges = spec.schedule[0].edges;
  const std::vector<EdgeSpec> listed = edges;
  if (const auto read = interpret_weights(&spec.schedule[0], spec.peers, rule); !read)
    return fail(origin, read.error());
  remove_repeated_edges(&spec.schedule[0]);
  // The remaining edges are in their original order.
  std::vector<std::size_t> remaining;
  for (std::size_t i = 0; i < listed.size() && remaining.size() < edges.size(); ++i) {
    const EdgeSpec& next = edges[remaining.size()];
    if (listed[i].from == next.from && listed[i].to == next.to) remaining.push_back(edge_offsets[i]);
  }
  edge_offsets = std::move(remaining);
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
