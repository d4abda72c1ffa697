// Imports .edges files and implements import_common.h.
#include <fmt/format.h>
#include <algorithm>
#include <charconv>
#include <unordered_map>

#include "topologies/explicit_graph.h"
#include "topologies/import_common.h"
#include "topologies/topology_file.h"

namespace gossamer {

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

Result<TopologySpec> finish_import(TopologySpec spec, const std::vector<std::size_t>& edge_offsets,
                                   std::string_view text, const std::string& origin) {
  if (spec.peers == 0)
    return fail(Errc::invalid_argument, fmt::format("{}: the graph has no nodes; add at least one", origin));
  const auto& edges = spec.schedule[0].edges;
  const auto weighted =
      std::count_if(edges.begin(), edges.end(), [](const EdgeSpec& e) { return e.weight.has_value(); });
  if (weighted > 0 && static_cast<std::size_t>(weighted) == edges.size()) spec.weights = WeightRule::given;
  if (const auto problem = check_edges(spec.schedule[0], spec.peers, spec.weights))
    return fail(
        Errc::invalid_argument,
        fmt::format("{}: {}", position(origin, text, edge_offsets[problem->index]), problem->message));
  if (const auto made = make_topology(spec); !made)
    return fail(
        made.error().code,
        fmt::format("{}: {}{}", origin, made.error().message,
                    weighted > 0
                        ? " (the `weight` attribute of an edge is read as its mixing weight)"
                        : ""));
  return spec;
}

// The first line may be the number of peers; every other line is "u v" or "u v weight"; "#" begins a comment.
// DecentralizePy lists each edge in both directions, so the reverse of an edge is the same edge.
Result<TopologySpec> import_edge_list(std::string_view text, const std::string& origin) {
  TopologySpec spec;
  spec.schedule.resize(1);
  auto& edges = spec.schedule[0].edges;
  std::vector<std::size_t> offsets;
  std::unordered_map<std::uint64_t, std::size_t> seen;  // ordered pair -> index of the edge
  std::size_t start = 0;
  bool any = false;
  PeerId max_rank = 0;
  const auto invalid = [&](std::size_t offset, std::string reason) {
    return fail(Errc::invalid_argument, fmt::format("{}: {}", position(origin, text, offset), reason));
  };
  while (start < text.size()) {
    const std::size_t end = std::min(text.find('\n', start), text.size());
    std::string_view line = text.substr(start, end - start);
    line = line.substr(0, line.find('#'));
    std::vector<std::pair<std::string_view, std::size_t>> fields;
    for (std::size_t at = 0; at < line.size();) {
      const std::size_t from = line.find_first_not_of(" \t\r,", at);
      if (from == std::string_view::npos) break;
      const std::size_t to = std::min(line.find_first_of(" \t\r,", from), line.size());
      fields.emplace_back(line.substr(from, to - from), start + from);
      at = to;
    }
    start = end + 1;
    if (fields.empty()) continue;
    if (fields.size() == 3 && fields[2].first == "{}") fields.pop_back();  // networkx's write_edgelist
    const bool header = !any && fields.size() == 1;
    any = true;
    if (!header && fields.size() != 2 && fields.size() != 3)
      return invalid(fields[0].second,
                   "expected \"u v\" or \"u v weight\" (the first line may be the peer count)");
    PeerId ends[2] = {0, 0};
    for (std::size_t i = 0; i < (header ? 1u : 2u); ++i) {
      const auto [field, offset] = fields[i];
      const auto [stop, error] = std::from_chars(field.data(), field.data() + field.size(), ends[i]);
      if (error != std::errc{} || stop != field.data() + field.size() || ends[i] >= (PeerId{1} << 31))
        return invalid(offset, fmt::format("{} is not a valid rank; use integers starting at 0", field));
    }
    if (header) {
      if (ends[0] == 0) return invalid(fields[0].second, "the peer count must be at least 1");
      spec.peers = ends[0];
      continue;
    }
    EdgeSpec edge{ends[0], ends[1], std::nullopt};
    if (fields.size() == 3) {
      double weight = 0;
      const auto [field, offset] = fields[2];
      const auto [stop, error] = std::from_chars(field.data(), field.data() + field.size(), weight);
      if (error != std::errc{} || stop != field.data() + field.size())
        return invalid(offset,
                     fmt::format("{} is not a valid weight; use a number such as 0.25, or omit it", field));
      edge.weight = weight;
    }
    const auto forward = std::uint64_t{edge.from} << 32 | edge.to,
               backward = std::uint64_t{edge.to} << 32 | edge.from;
    if (const auto reverse = seen.find(backward);
        reverse != seen.end() && forward != backward && !seen.contains(forward)) {
      if (edges[reverse->second].weight != edge.weight)
        return invalid(fields[0].second,
                     fmt::format("edge {} has a different weight in the opposite direction; make them equal",
                                 describe(edge)));
      seen.emplace(forward, reverse->second);
      continue;
    }
    seen.emplace(forward, edges.size());
    max_rank = std::max({max_rank, edge.from, edge.to});
    edges.push_back(edge);
    offsets.push_back(fields[0].second);
  }
  if (spec.peers == 0 && !edges.empty()) spec.peers = max_rank + 1;
  return finish_import(std::move(spec), offsets, text, origin);
}

}  // namespace gossamer
