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

#include "base/canonical_name.h"
#include "base/text_file.h"
#include "base/yaml.h"
#include "topologies/explicit_graph.h"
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
    // This pass discards the entries of the lists, because a callback makes keeping them take quadratic time.
    out.json = Json::parse(stream, [&](int depth, Json::parse_event_t event, Json& parsed) {
      if (depth > kMaxDepth) too_deep = true;
      if (event == Json::parse_event_t::key && depth == 1) key = parsed.get<std::string>();
      if (event == Json::parse_event_t::object_start && depth == 2) out.entries[key].push_back(reached() - 1);
      return depth < 2;
    });
    if (!too_deep) out.json = Json::parse(text);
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
    if (!peer.empty()) is_placed = true;
    if (!spec->members.empty()) peer["name"] = spec->members[i].name;
  }
  if (!is_placed) return {};
  GOSSAMER_TRY_ASSIGN(const YamlDocument document, YamlDocument::parse("nodes: " + id_text(Json(peers)), ""));
  const std::vector<PeerSpec> labelled = std::exchange(spec->members, {});
  read_peer_list(document.root().find("nodes"), spec);
  const Result<> status = document.finish();
  if (status) {
    for (std::size_t rank = 0; rank < labelled.size(); ++rank)
      spec->members[rank].name_may_be_host =
          labelled[rank].name_may_be_host && spec->members[rank].host.empty();
    return {};
  }
  const std::string& message = status.error().message;  // its line and column are not those of the file
  return fail(status.error().code, message.substr(message.find_first_not_of(":0123456789 ")));
}

// Converts a parsed node-link document.
class NodeLinkReader {
 public:
  NodeLinkReader(const Located& located, std::string_view text, const std::string& origin)
      : located_(located), json_(located.json), text_(text), origin_(origin) {}

  Result<TopologySpec> read(RequestedRule rule) {
    GOSSAMER_TRY(check_layout());
    GOSSAMER_TRY(read_nodes());
    if (!rule) {
      GOSSAMER_TRY_ASSIGN(rule, rule_of_graph());
    }
    GOSSAMER_TRY(read_edges(edge_list_key(), rule));
    if (json_.contains("graph") && json_["graph"].is_object() && json_["graph"].contains("name") &&
        json_["graph"]["name"].is_string())
      spec_.name = json_["graph"]["name"].get<std::string>();
    return finish_import(std::move(spec_), edge_offsets_, text_, origin_, rule);
  }

 private:
  // The rule that the graph's attribute `weights` names, if it has one.
  Result<RequestedRule> rule_of_graph() const {
    const auto graph = json_.find("graph");
    if (graph == json_.end() || !graph->is_object()) return RequestedRule{};
    const auto weights = graph->find("weights");
    if (weights == graph->end() || !weights->is_string()) return RequestedRule{};
    const RequestedRule rule = weight_rule(weights->get<std::string>());
    if (!rule)
      return fail(Errc::invalid_argument,
                  fmt::format("{}: the graph's attribute `weights` is {}, which is not a weight rule; use a "
                              "rule such as metropolis, or remove the attribute",
                              origin_, weights->dump()));
    return rule;
  }

  std::string edge_list_key() const { return json_.contains("links") ? "links" : "edges"; }

  // The position in the text of an entry of a top-level list, or 0 if it is unknown.
  std::size_t offset_of(const std::string& list, std::size_t index) const {
    const auto found = located_.entries.find(list);
    if (found == located_.entries.end() || index >= found->second.size()) return 0;
    return found->second[index];
  }

  Failure invalid(const std::string& reason) const {
    return fail(Errc::invalid_argument, fmt::format("{}: {}", origin_, reason));
  }

  Failure invalid_at(const std::string& list, std::size_t index, const std::string& reason) const {
    return fail(
        Errc::invalid_argument,
        fmt::format("{}: {}[{}]: {}", position(origin_, text_, offset_of(list, index)), list, index, reason));
  }

  Result<> check_layout() const {
    if (!json_.is_object())
      return invalid("the document is not an object; expected {\"nodes\": [...], \"links\": [...]}");
    if (!json_.contains("nodes") || !json_["nodes"].is_array())
      return invalid("\"nodes\" is missing or not a list");
    if (json_.contains("links") && json_.contains("edges"))
      return invalid("the document has both \"links\" and \"edges\"; remove one");
    const std::string list = edge_list_key();
    if (!json_.contains(list)) return invalid("the document has neither \"links\" nor \"edges\"; add one");
    if (!json_[list].is_array()) return invalid(fmt::format("\"{}\" is not a list", list));
    for (const auto* key : {"directed", "multigraph"})
      if (json_.contains(key) && !json_[key].is_boolean())
        return invalid(fmt::format("\"{}\" must be true or false", key));
    return {};
  }

  // Gives `node` the attributes of the entry `index`, whose id is another spelling of its own.
  Result<> merge_node(std::size_t index, Json* node) const {
    const Json& other = json_["nodes"][index];
    for (const char* key : kPlacementKeys) {
      if (!other.contains(key)) continue;
      if (node->contains(key) && node->at(key) != other[key])
        return invalid_at("nodes", index,
                          fmt::format("node {} occurs in two spellings, which differ in `{}`; remove one, or "
                                      "rename it",
                                      id_text(other["id"]), key));
      (*node)[key] = other[key];
    }
    return {};
  }

  Result<> read_nodes() {
    Json nodes = Json::array();
    std::vector<std::string> ids;
    std::unordered_map<std::string, std::size_t> positions;  // in `ids`
    for (std::size_t i = 0; i < json_["nodes"].size(); ++i) {
      const Json& node = json_["nodes"][i];
      if (!node.is_object() || !node.contains("id") || node["id"].is_null())
        return invalid_at("nodes", i, "expected an object with an \"id\"");
      const std::string spelling = id_text(node["id"]);
      const auto [first, is_new] = positions.try_emplace(name_key(spelling), ids.size());
      if (!is_new && id_text(nodes[first->second]["id"]) != spelling) {
        GOSSAMER_TRY(merge_node(i, &nodes[first->second]));
        continue;
      }
      ids.push_back(canonical_name(spelling));
      nodes.push_back(node);
    }
    spec_.peers = ids.size();
    const auto ranks = assign_ranks(ids, &spec_.members);
    if (!ranks) return fail(origin_, ranks.error());
    if (const auto placed = place_nodes(nodes, *ranks, &spec_); !placed) return fail(origin_, placed.error());
    for (std::size_t i = 0; i < ids.size(); ++i) ranks_.emplace(name_key(ids[i]), (*ranks)[i]);
    return {};
  }

  Result<EdgeSpec> read_edge(const std::string& list, std::size_t index) const {
    const Json& entry = json_[list][index];
    if (!entry.is_object() || !entry.contains("source") || !entry.contains("target"))
      return invalid_at(list, index, "expected an object with \"source\" and \"target\"");
    const auto rank_of = [&](const char* end) -> Result<PeerId> {
      const std::string id = id_text(entry[end]);
      if (const auto found = ranks_.find(name_key(id)); found != ranks_.end()) return found->second;
      return invalid_at(list, index,
                        fmt::format("no node has the id {}; add it to \"nodes\" or correct the edge", id));
    };
    EdgeSpec edge;
    GOSSAMER_TRY_ASSIGN(edge.from, rank_of("source"));
    GOSSAMER_TRY_ASSIGN(edge.to, rank_of("target"));
    if (entry.contains("weight") && !entry["weight"].is_null()) {
      if (!entry["weight"].is_number()) return invalid_at(list, index, "\"weight\" is not a number");
      edge.weight = entry["weight"].get<double>();
    }
    return edge;
  }

  Result<> read_edges(const std::string& list, RequestedRule rule) {
    GraphSpec& graph = spec_.schedule.emplace_back();
    graph.directed = json_.value("directed", false);
    const bool is_multigraph = json_.value("multigraph", false);
    const bool keeps_weights = !rule || !replaces_weights(*rule);
    std::set<std::pair<PeerId, PeerId>> unweighted;
    for (std::size_t i = 0; i < json_[list].size(); ++i) {
      GOSSAMER_TRY_ASSIGN(const EdgeSpec edge, read_edge(list, i));
      if (is_multigraph && edge.weight.value_or(1) == 1) {
        // Parallel links and loops in a physical network do not change which peers are neighbours.
        std::pair ends(edge.from, edge.to);
        if (!graph.directed && ends.first > ends.second) std::swap(ends.first, ends.second);
        const bool is_plain_loop = edge.from == edge.to && !edge.weight;
        if (is_plain_loop || !unweighted.insert(ends).second) continue;
      } else if (is_multigraph && keeps_weights && json_[list][i].contains("key") &&
                 json_[list][i]["key"] != 0) {
        return invalid_at(list, i,
                          "the multigraph has weighted parallel edges; convert it with networkx.Graph(G)");
      }
      graph.edges.push_back(edge);
      edge_offsets_.push_back(offset_of(list, i));
    }
    return {};
  }

  const Located& located_;
  const Json& json_;
  std::string_view text_;
  const std::string& origin_;
  TopologySpec spec_;
  std::unordered_map<std::string, PeerId> ranks_;  // by the name_key() of a node's id
  std::vector<std::size_t> edge_offsets_;
};

}  // namespace

Result<TopologySpec> import_node_link(std::string_view text, const std::string& origin) {
  GOSSAMER_TRY_ASSIGN(const std::string decoded, decode_text(std::string(text), origin));
  return read_node_link(decoded, origin, {});
}

Result<TopologySpec> read_node_link(std::string_view text, const std::string& origin, ImportRequest request) {
  GOSSAMER_TRY_ASSIGN(const Located located, parse(text, origin));
  return NodeLinkReader(located, text, origin).read(request.rule);
}

}  // namespace gossamer
