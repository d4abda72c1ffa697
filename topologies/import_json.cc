// networkx node-link JSON.
//
//   {"directed": false, "nodes": [{"id": 0}, ...], "links": [{"source": 0, "target": 1}, ...]}
//
// networkx before 3.4 writes "links", later versions "edges".  "weight" of an edge is its mixing weight. A
// node may have the keys of a peer in a topology file, such as "host".
#include <fmt/format.h>
#include <nlohmann/json.hpp>
#include <set>
#include <sstream>
#include <unordered_map>

#include "base/yaml.h"
#include "topologies/import_common.h"
#include "topologies/topology_file.h"

namespace gossamer {
namespace {

using Json = nlohmann::json;

// A JSON document with the byte offsets of its list entries.
struct Located {
  Json json;
  std::unordered_map<std::string, std::vector<std::size_t>> entries;  // offsets by top-level key
};

constexpr int kMaxDepth = 64;

Result<Located> parse(std::string_view text, const std::string& origin) {
  Located out;
  std::istringstream stream{std::string(text)};
  const auto reached = [&stream] {  // the parser's current offset
    return static_cast<std::size_t>(stream.rdbuf()->pubseekoff(0, std::ios::cur, std::ios::in));
  };
  std::string key;
  bool too_deep = false;
  try {
    out.json = Json::parse(stream, [&](int depth, Json::parse_event_t event, Json& parsed) {
      too_deep |= depth > kMaxDepth;
      if (event == Json::parse_event_t::key && depth == 1) key = parsed.get<std::string>();
      if (event == Json::parse_event_t::object_start && depth == 2) out.entries[key].push_back(reached() - 1);
      return !too_deep;
    });
  } catch (const Json::exception& error) {
    const std::size_t offset = reached();
    std::string cause = error.what();
    if (const auto from = cause.find("column"); from != std::string::npos)
      if (const auto colon = cause.find(": ", from); colon != std::string::npos)
        cause = cause.substr(colon + 2);
    return fail(Errc::invalid_argument,
                fmt::format("{}: invalid JSON: {}; write the file with networkx.node_link_data and json.dump",
                            position(origin, text, offset > 0 ? offset - 1 : 0), cause));
  }
  if (too_deep)
    return fail(Errc::invalid_argument,
                fmt::format("{}: JSON nesting exceeds {} levels; check that this is a node-link file", origin,
                            kMaxDepth));
  return out;
}

// networkx ids are numbers, strings or tuples (stored as JSON lists).
std::string id_text(const Json& id) {
  return id.is_string() ? id.get<std::string>() : id.dump(-1, ' ', false, Json::error_handler_t::replace);
}

// JSON is valid YAML, so the reader of topology files validates the attributes.
Result<> place_nodes(const Json& nodes, const std::vector<PeerId>& ranks, TopologySpec* spec) {
  std::vector<Json> peers(ranks.size(), Json::object());
  bool is_placed = false;
  for (std::size_t i = 0; i < ranks.size(); ++i) {
    if (nodes[i].contains("slots") && nodes[i]["slots"] != 1)
      return fail(Errc::invalid_argument,
                  "a node of a graph is one peer; remove `slots`, and add a node for each");
    Json& peer = peers[ranks[i]];
    for (const char* key : kPlacementKeys)
      if (nodes[i].contains(key)) peer[key] = nodes[i][key];
    peer.erase("slots");  // it has the default value
    is_placed |= !peer.empty();
    if (!spec->members.empty()) peer["name"] = spec->members[i].name;
  }
  if (!is_placed) return {};
  GOSSAMER_TRY_ASSIGN(const YamlDocument document, YamlDocument::parse("nodes: " + id_text(Json(peers)), ""));
  spec->members.clear();
  read_peer_list(document.root().find("nodes"), spec);
  const Result<> status = document.finish();
  if (status) return {};
  const std::string& message = status.error().message;  // its line and column are not those of the file
  return fail(status.error().code, message.substr(message.find_first_not_of(":0123456789 ")));
}

}  // namespace

Result<TopologySpec> import_node_link(std::string_view text, const std::string& origin) {
  return read_node_link(text, origin, std::nullopt);
}

Result<TopologySpec> read_node_link(std::string_view text, const std::string& origin, RequestedRule rule) {
  GOSSAMER_TRY_ASSIGN(const Located located, parse(text, origin));
  const Json& json = located.json;
  const auto invalid = [&](const std::string& reason) {
    return fail(Errc::invalid_argument, fmt::format("{}: {}", origin, reason));
  };
  if (!json.is_object())
    return invalid("the document is not an object; expected {\"nodes\": [...], \"links\": [...]}");
  const bool has_links = json.contains("links"), has_edges = json.contains("edges");
  if (!json.contains("nodes") || !json["nodes"].is_array())
    return invalid("\"nodes\" is missing or not a list");
  if (has_links == has_edges)
    return invalid(has_links ? "the document has both \"links\" and \"edges\"; remove one"
                             : "the document has neither \"links\" nor \"edges\"; add one");
  const std::string list = has_links ? "links" : "edges";
  if (!json[list].is_array()) return invalid(fmt::format("\"{}\" is not a list", list));
  for (const auto* key : {"directed", "multigraph"})
    if (json.contains(key) && !json[key].is_boolean())
      return invalid(fmt::format("\"{}\" must be true or false", key));
  const auto at = [&](const std::string& key, std::size_t index) {
    const auto found = located.entries.find(key);
    return found != located.entries.end() && index < found->second.size() ? found->second[index] : 0;
  };
  const auto invalid_at = [&](const std::string& key, std::size_t index, const std::string& reason) {
    return fail(Errc::invalid_argument,
                fmt::format("{}: {}[{}]: {}", position(origin, text, at(key, index)), key, index, reason));
  };
  std::vector<std::string> ids;
  for (std::size_t i = 0; i < json["nodes"].size(); ++i) {
    const Json& node = json["nodes"][i];
    if (!node.is_object() || !node.contains("id") || node["id"].is_null())
      return invalid_at("nodes", i, "expected an object with an \"id\"");
    ids.push_back(id_text(node["id"]));
  }
  TopologySpec spec;
  spec.peers = ids.size();
  auto ranks = assign_ranks(ids, &spec.members);
  if (!ranks) return fail(origin, ranks.error());
  if (const auto placed = place_nodes(json["nodes"], *ranks, &spec); !placed)
    return fail(origin, placed.error());
  std::unordered_map<std::string_view, PeerId> peer;
  for (std::size_t i = 0; i < ids.size(); ++i) peer.emplace(ids[i], (*ranks)[i]);
  spec.schedule.resize(1);
  spec.schedule[0].directed = json.value("directed", false);
  std::vector<std::size_t> offsets;
  std::set<std::pair<PeerId, PeerId>> unweighted;
  for (std::size_t i = 0; i < json[list].size(); ++i) {
    const Json& edge = json[list][i];
    if (!edge.is_object() || !edge.contains("source") || !edge.contains("target"))
      return invalid_at(list, i, "expected an object with \"source\" and \"target\"");
    PeerId ends[2];
    for (const int side : {0, 1}) {
      const std::string id = id_text(edge[side == 0 ? "source" : "target"]);
      const auto found = peer.find(id);
      if (found == peer.end())
        return invalid_at(list, i,
                          fmt::format("no node has the id {}; add it to \"nodes\" or correct the edge", id));
      ends[side] = found->second;
    }
    EdgeSpec entry{ends[0], ends[1], std::nullopt};
    if (edge.contains("weight") && !edge["weight"].is_null()) {
      if (!edge["weight"].is_number()) return invalid_at(list, i, "\"weight\" is not a number");
      entry.weight = edge["weight"].get<double>();
    }
    if (json.value("multigraph", false)) {
      // Parallel links and loops in a physical network do not change which peers are neighbours.
      if (!spec.schedule[0].directed && ends[0] > ends[1]) std::swap(ends[0], ends[1]);
      if (entry.weight.value_or(1) == 1) {
        if (ends[0] == ends[1] || !unweighted.emplace(ends[0], ends[1]).second) continue;
      } else if (edge.contains("key") && edge["key"] != 0) {
        return invalid_at(list, i,
                          "the multigraph has weighted parallel edges; convert it with networkx.Graph(G)");
      }
    }
    spec.schedule[0].edges.push_back(entry);
    offsets.push_back(at(list, i));
  }
  if (json.contains("graph") && json["graph"].is_object() && json["graph"].contains("name") &&
      json["graph"]["name"].is_string())
    spec.name = json["graph"]["name"].get<std::string>();
  return finish_import(std::move(spec), offsets, text, origin, rule);
}

}  // namespace gossamer
