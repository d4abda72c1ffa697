#include "topologies/topology_file.h"

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <algorithm>
#include <array>
#include <cctype>
#include <filesystem>
#include <map>
#include <set>
#include <unordered_map>
#include <unordered_set>

#include "base/canonical_name.h"
#include "base/file.h"
#include "base/nearest.h"
#include "base/text.h"
#include "base/text_file.h"
#include "base/yaml.h"
#include "topologies/explicit_graph.h"
#include "topologies/family.h"
#include "topologies/import_common.h"
#include "topologies/topology_keys.h"

namespace gossamer {
namespace {

constexpr std::uint64_t kMaxPeers = std::uint64_t{1} << 31;

constexpr std::uint64_t kMaxSlots = 1024;
constexpr std::size_t kMaxListedPeers = std::size_t{1} << 20;  // including their slots

bool is_numeric(std::string_view text) {
  return std::ranges::all_of(text, [](unsigned char c) { return std::isdigit(c); });
}

// Reads an entry of the list of peers, except `slots`.
PeerSpec read_peer(const YamlMap& map) {
  PeerSpec peer{.name = canonical_name(map.text("name", "")),
                .host = map.text("host", ""),
                .port = static_cast<std::uint16_t>(map.count("port", 0, {.min = 0, .max = 65535}))};
  // An IPv6 address has several colons.
  if (!is_ssh_destination(peer.host) || std::ranges::count(peer.host, ':') == 1)
    map.find("host").fail("expected one host name or IP address, as in {host: node01, port: 7001}");
  if (const YamlValue gpus = map.find("gpu"); gpus.present())
    for (const YamlValue& item : gpus.is_list() ? gpus.items() : std::vector{gpus}) {
      const std::string& gpu = peer.gpus.emplace_back(item.text());
      const bool is_uuid =
          (gpu.starts_with("GPU-") || gpu.starts_with("MIG-")) && is_alphanumeric_or(gpu, "-/");
      if (gpu.empty() || !(is_numeric(gpu) || is_uuid))
        item.fail("expected the index or UUID of a GPU, or a list of them, as in gpu: [0, 1]");
    }
  if (const YamlValue share = map.find("share"); share.present()) peer.share = share.number(kShareRange);
  const YamlMap env = map.map("env");
  for (const std::string& variable : env.keys()) {
    const YamlValue value = env.find(variable);
    if (variable.empty() || !is_alphanumeric_or(variable, "_"))
      value.fail("is not the name of a variable; write env: {NAME: value}");
    if (variable == "CUDA_VISIBLE_DEVICES" && !peer.gpus.empty())
      value.fail("conflicts with `gpu`; remove one of them");
    peer.env[variable] = value.text();
  }
  return peer;
}

// Returns the peer in one of the `slots` of an entry.
PeerSpec peer_in_slot(PeerSpec entry, std::size_t slot, std::size_t slots) {
  if (!entry.name.empty() && slots > 1) entry.name += fmt::format("-{}", slot);
  if (entry.port != 0) entry.port = static_cast<std::uint16_t>(entry.port + slot);
  const auto each = static_cast<std::ptrdiff_t>(entry.gpus.size() / slots);
  const auto first = entry.gpus.begin() + static_cast<std::ptrdiff_t>(slot) * each;
  entry.gpus = std::vector(first, first + each);
  return entry;
}

// Collects the peers of a list, whose names and ports must differ.
class PeerList {
 public:
  explicit PeerList(std::vector<PeerSpec>* members) : members_(*members) {}

  void add(const YamlValue& item, PeerSpec peer) {
    if (peer.name.empty()) peer.name = default_peer_name(static_cast<PeerId>(members_.size()));
    if (is_numeric(peer.name)) item.fail("a numeric peer name would be confused with a rank; add a letter");
    if (!names_.insert(name_key(peer.name)).second)
      item.fail(fmt::format("two peers are named {}; rename one", peer.name));
    if (peer.port != 0 && !peer.host.empty()) {
      const auto [user, is_new] = port_users_.try_emplace({peer.host, peer.port}, peer.name);
      if (!is_new)
        item.map().find("port").fail(
            fmt::format("peer {} already uses this port on {}; choose another one", user->second, peer.host));
    }
    members_.push_back(std::move(peer));
  }

 private:
  std::vector<PeerSpec>& members_;
  std::unordered_set<std::string> names_;
  std::map<std::pair<std::string, std::uint16_t>, std::string> port_users_;
};

// Whether `map` has the keys 0, 1 and so on, each with the neighbours of that rank.
bool lists_neighbours(const YamlMap& map) { return map.has("0"); }

// Whether `map` has a graph of its own that is not overridden by `file`.
bool replaces_graph(const YamlMap& map, const YamlValue& file) {
  return std::ranges::any_of(std::array{"family", "edges", "graph", "schedule", "0"}, [&](const char* key) {
    return map.has(key) && map.find(key).layer() >= file.layer();
  });
}

Result<TopologySpec> load_as_requested(const std::string& path, ImportRequest request);

// Returns what the keys next to `file` say about its graph. read_requests() reports an invalid weight rule.
ImportRequest import_request(const YamlMap& map, const YamlValue& file) {
  ImportRequest request;
  if (replaces_graph(map, file)) return request;
  if (const YamlValue weights = map.find("weights"); weights.is_scalar() && weights.layer() >= file.layer())
    request.rule = weight_rule(weights.text());
  if (const YamlValue directed = map.find("directed"); directed.present() && directed.layer() >= file.layer())
    request.directed = directed.boolean();
  return request;
}

// Loads `file`, and applies the peer count next to it.
std::optional<TopologySpec> read_referenced_file(const YamlMap& map, const std::string& directory) {
  const YamlValue file = map.find("file");
  const YamlValue peers = map.find("peers");
  auto loaded =
      load_as_requested((std::filesystem::path(directory) / file.text()).string(), import_request(map, file));
  if (!loaded) {
    file.fail(loaded.error().message, loaded.error().code);
    return std::nullopt;
  }
  // A file set by a higher-precedence layer, such as a flag, overrides the config's peer count.
  const bool counts = peers.present() && peers.layer() >= file.layer();
  const std::uint64_t count = counts ? peers.count({.min = 1, .max = kMaxPeers}) : loaded->peers;
  if (count == loaded->peers) return *std::move(loaded);
  if (replaces_graph(map, file) && std::ranges::none_of(loaded->members, &PeerSpec::is_placed))
    return TopologySpec{.peers = count};
  peers.fail(
      fmt::format("{} peers were requested, but the topology file {} has {}; omit the peer count, "
                  "or use a file with {} peers",
                  count, file.text(), loaded->peers, count));
  return *std::move(loaded);
}

// Reads the keys that may also accompany `file`, because imported formats cannot express them.
void read_requests(const YamlMap& map, std::uint32_t min_layer, TopologySpec* spec) {
  if (const YamlValue weights = map.find("weights"); weights.present() && weights.layer() >= min_layer) {
    std::vector<std::string_view> names;
    for (int rule = 0; rule <= static_cast<int>(WeightRule::given); ++rule)
      names.push_back(name(static_cast<WeightRule>(rule)));
    if (const std::size_t index = weights.choice(names); index < names.size())
      spec->weights = static_cast<WeightRule>(index);
    if (replaces_weights(spec->weights))
      for (GraphSpec& graph : spec->schedule) remove_edge_weights(&graph);
  }
  if (const YamlValue allow = map.find("allow_disconnected"); allow.present() && allow.layer() >= min_layer)
    spec->allow_disconnected = allow.boolean();
}

using RanksByName = std::unordered_map<std::string, PeerId>;  // by name_key()

// Returns nothing for an unknown name.
std::optional<PeerId> read_endpoint(const YamlValue& value, const TopologySpec& spec,
                                    const RanksByName& ranks) {
  if (value.is_scalar()) {
    const std::string text = canonical_name(value.text());
    if (const auto named = ranks.find(name_key(text)); named != ranks.end() && !is_numeric(text))
      return named->second;
    if (spec.members.empty() && !text.empty() && std::isalpha(static_cast<unsigned char>(text.front()))) {
      value.fail(fmt::format("unknown peer {}; list the names under `peers`, or use ranks from 0", text));
      return std::nullopt;
    }
    if (!spec.members.empty() && !is_numeric(text)) {
      std::vector<std::string> names;
      for (const auto& member : spec.members) names.push_back(member.name);
      value.fail(fmt::format("unknown peer {}; {}", text, suggestion(text, names)));
      return std::nullopt;
    }
  }
  return static_cast<PeerId>(value.count({.min = 0, .max = kMaxPeers - 1}));
}

RanksByName ranks_by_name(const TopologySpec& spec) {
  RanksByName ranks;
  for (const PeerSpec& peer : spec.members)
    ranks.emplace(name_key(peer.name), static_cast<PeerId>(ranks.size()));
  return ranks;
}

void read_edges(const YamlValue& list, const TopologySpec& spec, GraphSpec* graph) {
  if (!list.is_list()) {
    list.fail("expected a list of [from, to] or [from, to, weight], for example [[0, 1], [1, 2]]");
    return;
  }
  const auto items = list.items();
  const RanksByName ranks = ranks_by_name(spec);
  graph->edges.reserve(items.size());
  std::vector<const YamlValue*> item_of_edge;
  // The reverse of an edge is no repetition here, because it suggests that `directed` was forgotten.
  std::set<std::pair<PeerId, PeerId>> unweighted;
  for (const auto& item : items) {
    const auto parts = item.is_list() ? item.items() : std::vector<YamlValue>{};
    if (parts.size() != 2 && parts.size() != 3) {
      item.fail("expected [from, to] or [from, to, weight]");
      return;
    }
    const std::optional<PeerId> from = read_endpoint(parts[0], spec, ranks);
    const std::optional<PeerId> to = read_endpoint(parts[1], spec, ranks);
    if (!from || !to) return;
    EdgeSpec edge{*from, *to, std::nullopt};
    if (parts.size() == 3) edge.weight = parts[2].number();
    if (!edge.weight && !unweighted.emplace(*from, *to).second) continue;
    graph->edges.push_back(edge);
    item_of_edge.push_back(&item);
  }
  if (spec.peers == 0) return;
  if (const auto problem = check_edges(*graph, spec.peers, spec.weights, spec.members))
    item_of_edge[problem->index]->fail(problem->message);
}

// Returns the values of the keys 0, 1 and so on.
std::vector<YamlValue> neighbour_lists(const YamlMap& map) {
  std::vector<YamlValue> lists;
  for (YamlValue list = map.find("0"); list.present(); list = map.find(std::to_string(lists.size())))
    lists.push_back(list);
  return lists;
}

// A rank sends to the neighbours that it lists. Unless `directed` says otherwise, the graph is undirected if
// they all list it too.
void read_neighbours(const YamlMap& map, const TopologySpec& spec, GraphSpec* graph) {
  const std::vector<YamlValue> lists = neighbour_lists(map);
  if (lists.size() != spec.peers)
    map.fail(
        fmt::format("neighbours are listed for the ranks 0 to {}, but there are {} peers; list them for "
                    "every rank from 0, and use as many peers",
                    lists.size() - 1, spec.peers));
  std::set<std::pair<PeerId, PeerId>> edges;
  for (PeerId rank = 0; rank < lists.size(); ++rank)
    for (const YamlValue& item : lists[rank].items()) {
      const auto neighbour = static_cast<PeerId>(item.count({.min = 0, .max = lists.size() - 1}));
      if (neighbour != rank) edges.emplace(rank, neighbour);  // a peer always keeps a part of its own model
    }
  const auto has_reverse = [&](const auto& edge) { return edges.contains({edge.second, edge.first}); };
  graph->directed = map.boolean("directed", !std::ranges::all_of(edges, has_reverse));
  for (const auto& edge : edges)
    if (graph->directed || edge.first < edge.second || !has_reverse(edge))
      graph->edges.push_back({edge.first, edge.second, std::nullopt});
}

void read_family(const YamlMap& map, GraphSpec* graph) {
  const YamlValue value = map.find("family");
  graph->family = value.text();
  const Family* family = find_family(graph->family);
  if (family == nullptr) {
    std::vector<std::string> names;
    for (const Family& other : families()) names.emplace_back(other.name);
    value.fail(
        fmt::format("unknown topology family {}; {}", graph->family, suggestion(graph->family, names)));
    return;
  }
  using Kind = FamilyOption::Kind;
  for (const auto& option : family->options) {
    const YamlValue given = map.find(option.key);
    if (!given.present()) continue;
    auto& values = graph->options[std::string(option.key)];
    const NumberRange range{.min = option.min, .max = option.max};
    const CountRange counts{static_cast<std::uint64_t>(option.min), static_cast<std::uint64_t>(option.max)};
    switch (option.kind) {
      case Kind::flag: values = {given.boolean() ? 1.0 : 0.0}; break;
      case Kind::count: values = {static_cast<double>(given.count(counts))}; break;
      case Kind::real: values = {given.number(range)}; break;
      case Kind::counts:
        for (const auto& item : given.items()) values.push_back(static_cast<double>(item.count(counts)));
        break;
    }
  }
  for (const auto& other : families())
    for (const auto& option : other.options) {
      const auto own = std::ranges::find(family->options, option.key, &FamilyOption::key);
      if (own != family->options.end()) continue;
      map.inapplicable(
          option.key, "family",
          fmt::format("{} is an option of {}, not of {}; remove it", option.key, other.name, family->name));
    }
}

// Reads one graph from a mapping that has `family` and its options, `edges`, or lists of neighbours.
GraphSpec read_graph(const YamlMap& map, const TopologySpec& spec, bool in_schedule) {
  GraphSpec graph;
  if (lists_neighbours(map)) {
    read_neighbours(map, spec, &graph);
    for (const char* key : {"family", "edges"})
      map.inapplicable(key, "0", "cannot be combined with lists of neighbours; remove one of them");
  } else if (map.has("family")) {
    read_family(map, &graph);
    map.inapplicable("edges", "family",
                     "a graph must have either a family or an edge list, not both; remove one");
  } else if (map.has("edges")) {
    graph.directed = map.boolean("directed", false);
    read_edges(map.find("edges"), spec, &graph);
  } else {
    map.fail("a graph needs family or edges, for example {family: ring} or {edges: [[0, 1], [1, 2]]}");
  }
  graph.matcha = map.number("matcha", 0, {.min = 0, .max = 1});
  if (in_schedule) graph.rounds = map.count("rounds", 0, {.min = 1, .max = 1'000'000});
  return graph;
}

std::string extension_of(const std::string& path) {
  std::string extension = std::filesystem::path(path).extension().string();
  std::ranges::transform(extension, extension.begin(), [](unsigned char c) { return std::tolower(c); });
  return extension;
}

// Whether `path` leads out of `directory`, by its own parts or through a symbolic link.
bool leaves_directory(const std::filesystem::path& directory, const std::filesystem::path& path) {
  if (path.is_absolute() || std::find(path.begin(), path.end(), "..") != path.end()) return true;
  std::error_code error;
  const std::filesystem::path root = std::filesystem::canonical(directory.empty() ? "." : directory, error);
  if (error) return true;
  // The rest of a path that does not exist stays as it is, and reading it reports that.
  const std::filesystem::path target = std::filesystem::weakly_canonical(root / path, error);
  return error || std::mismatch(root.begin(), root.end(), target.begin(), target.end()).first != root.end();
}

// The limits keep the memory of an import below about 4 GB.
constexpr std::size_t kMarkupBytesMax = std::size_t{32} << 20;
constexpr std::size_t kTableBytesMax = std::size_t{256} << 20;

struct ImportFormat {
  std::string_view extension;
  Result<TopologySpec> (*read)(std::string_view contents, const std::string& origin, ImportRequest request);
  std::size_t bytes_max;
  bool is_text = true;
  bool has_edge_lists = false;
};

constexpr ImportFormat kImportFormats[] = {
    {".json", read_node_link, kMarkupBytesMax},
    {".gml", read_gml, kMarkupBytesMax},
    {".graphml", read_graphml, kMarkupBytesMax},
    {.extension = ".npy", .read = read_npy, .bytes_max = kTableBytesMax, .is_text = false},
    {.extension = ".edges", .read = read_edge_list, .bytes_max = kTableBytesMax, .has_edge_lists = true},
    {.extension = ".csv", .read = read_table, .bytes_max = kTableBytesMax, .has_edge_lists = true},
    {.extension = ".tsv", .read = read_table, .bytes_max = kTableBytesMax, .has_edge_lists = true},
    {.extension = ".txt", .read = read_table, .bytes_max = kTableBytesMax, .has_edge_lists = true},
};

// Returns null if no importer reads files with this extension.
const ImportFormat* import_format(const std::string& extension) {
  const auto found = std::ranges::find(kImportFormats, extension, &ImportFormat::extension);
  return found == std::end(kImportFormats) ? nullptr : found;
}

Result<TopologySpec> load_yaml(const std::string& path) {
  GOSSAMER_TRY_ASSIGN(const std::string text, read_text_file(path, kYamlBytesMax));
  return parse_topology_yaml(text, path, std::filesystem::path(path).parent_path().string());
}

Result<TopologySpec> load_as_requested(const std::string& path, ImportRequest request) {
  const std::string extension = extension_of(path);
  if (extension == ".yaml" || extension == ".yml") {
    if (request.directed) return direction_is_fixed(path);
    // A YAML file can refer to another one with `file`, which recurses into this function.
    constexpr int kMaxDepth = 8;
    thread_local int depth = 0;
    if (depth == kMaxDepth)
      return fail(Errc::invalid_argument,
                  fmt::format("{}: `file` references are nested more than {} deep; check for a cycle", path,
                              kMaxDepth));
    ++depth;
    Result<TopologySpec> spec = load_yaml(path);
    --depth;
    return spec;
  }
  if (extension == ".conf")
    return fail(
        Errc::invalid_argument,
        fmt::format("{}: a Slurm topology describes the network, not the gossip graph; refer to it from "
                    "a network file, and pass that to `gossamer topology design --network`",
                    path));
  const ImportFormat* const format = import_format(extension);
  if (format == nullptr)
    return fail(
        Errc::invalid_argument,
        fmt::format("{}: unsupported topology file extension {}; use .yaml, .gml, .graphml, .npy, .json "
                    "(networkx.node_link_data), .edges (networkx.write_edgelist), or .csv, .tsv or .txt "
                    "(a matrix, or an edge list with a header)",
                    path, extension.empty() ? "(none)" : extension));
  if (request.directed && !format->has_edge_lists) return direction_is_fixed(path);
  GOSSAMER_TRY_ASSIGN(const std::string contents, format->is_text ? read_text_file(path, format->bytes_max)
                                                                  : read_file(path, format->bytes_max));
  return format->read(contents, path, request);
}

// Returns a family and its options as a YAML flow mapping, without the closing brace.
std::string flow(const GraphSpec& graph, const Family& family) {
  std::string text = "{family: " + graph.family;
  for (const auto& option : family.options) {
    const auto found = graph.options.find(option.key);
    if (found == graph.options.end()) continue;
    text += fmt::format(", {}: ", option.key);
    if (option.kind == FamilyOption::Kind::flag) {
      text += found->second[0] != 0 ? "true" : "false";
    } else if (option.kind == FamilyOption::Kind::counts) {
      text += fmt::format("[{}]", fmt::join(found->second, ", "));
    } else {
      text += yaml_number(found->second[0]);
    }
  }
  return text;
}

std::string family_yaml(const GraphSpec& graph) {
  std::string text = flow(graph, *find_family(graph.family));
  if (graph.matcha != 0) text += ", matcha: " + yaml_number(graph.matcha);
  if (graph.rounds != 0) text += fmt::format(", rounds: {}", graph.rounds);
  return text + "}";
}

std::vector<YamlEntry> edge_list_entries(const GraphSpec& graph) {
  std::vector<YamlEntry> entries;
  if (graph.directed) entries.push_back({"directed", "true"});
  if (graph.matcha != 0) entries.push_back({"matcha", yaml_number(graph.matcha)});
  if (graph.rounds != 0) entries.push_back({"rounds", std::to_string(graph.rounds)});
  std::string edges;
  for (const EdgeSpec& edge : graph.edges) {
    const std::string weight = edge.weight ? ", " + yaml_number(*edge.weight) : "";
    edges += yaml_list_item(fmt::format("[{}, {}{}]", edge.from, edge.to, weight));
  }
  entries.push_back({"edges", graph.edges.empty() ? "[]" : edges});
  return entries;
}

std::string schedule_yaml(std::span<const GraphSpec> schedule) {
  std::string items;
  for (const GraphSpec& graph : schedule)
    items +=
        yaml_list_item(graph.family.empty() ? yaml_mapping(edge_list_entries(graph)) : family_yaml(graph));
  return items;
}

std::string peer_yaml(const PeerSpec& peer) {
  if (peer.name_may_be_host && !peer.is_placed()) return yaml_text(peer.name);
  std::string text = fmt::format("{{name: {}", yaml_text(peer.name));
  if (!peer.host.empty()) text += fmt::format(", host: {}", yaml_text(peer.host));
  if (peer.port != 0) text += fmt::format(", port: {}", peer.port);
  std::vector<std::string> gpus;
  std::vector<std::string> env;
  for (const std::string& gpu : peer.gpus) gpus.push_back(is_numeric(gpu) ? gpu : yaml_text(gpu));
  for (const auto& [variable, value] : peer.env) env.push_back(yaml_text(variable) + ": " + yaml_text(value));
  if (!gpus.empty()) text += fmt::format(", gpu: [{}]", fmt::join(gpus, ", "));
  if (!env.empty()) text += fmt::format(", env: {{{}}}", fmt::join(env, ", "));
  if (peer.share) text += fmt::format(", share: {}", yaml_number(*peer.share));
  return text + "}";
}

YamlEntry peer_list_entry(std::span<const PeerSpec> members) {
  YamlEntry entry{.key = "peers"};
  for (const PeerSpec& peer : members) entry.value += yaml_list_item(peer_yaml(peer));
  return entry;
}

}  // namespace

bool is_ssh_destination(std::string_view host) {
  const bool looks_like_option = host.starts_with('-') || host.find("@-") != host.npos;
  return !looks_like_option && is_alphanumeric_or(host, ".-_@:%");
}

void read_peer_list(const YamlValue& value, TopologySpec* spec) {
  if (value.is_map()) {
    const std::vector<std::string> names = value.map().keys();
    value.fail(fmt::format(
        "got a mapping, expected a count or a list; write each peer as `- {{name: {}, host: HOST}}`",
        names.empty() ? "NAME" : names.front()));
    return;
  }
  if (!value.is_list()) {
    spec->peers = value.count({.min = 1, .max = kMaxPeers});
    return;
  }
  PeerList peers(&spec->members);
  for (const YamlValue& item : value.items()) {
    if (spec->members.size() >= kMaxListedPeers) {
      item.fail(fmt::format("the list exceeds the limit of {} peers; give a count instead", kMaxListedPeers));
      break;
    }
    if (!item.is_map()) {
      peers.add(item, labelled_peer(item.text()));
      continue;
    }
    const YamlMap map = item.map();
    const PeerSpec entry = read_peer(map);
    const std::size_t slots = map.count("slots", 1, {.min = 1, .max = kMaxSlots});
    map.reject_unknown_keys();  // otherwise a misspelled `name` would be reported at an edge
    if (slots > 0 && entry.gpus.size() % slots != 0)
      map.find("gpu").fail(fmt::format("cannot be divided among {} slots; list a GPU for each", slots));
    if (entry.port != 0 && entry.port + slots > 65536)
      map.find("port").fail(
          fmt::format("leaves no room for {} consecutive ports; choose a lower one", slots));
    for (std::size_t slot = 0; slot < slots; ++slot) peers.add(item, peer_in_slot(entry, slot, slots));
  }
  if (value.items().empty()) value.fail("the list of peers is empty; add at least one");
  spec->peers = spec->members.size();
}

std::string peer_list_yaml(std::span<const PeerSpec> members) {
  return yaml_mapping(std::array{peer_list_entry(members)});
}

std::vector<double> shares_of(const TopologySpec& spec) {
  if (std::ranges::none_of(spec.members, [](const PeerSpec& peer) { return peer.share.has_value(); }))
    return {};
  std::vector<double> shares;
  for (const PeerSpec& peer : spec.members) shares.push_back(peer.share.value_or(1));
  return shares;
}

TopologySpec read_topology_peers(const YamlMap& map, const std::string& directory) {
  TopologySpec spec;
  if (!map.has("file") && !map.has("peers")) {
    spec.peers = neighbour_lists(map).size();
  } else if (!map.has("file")) {
    read_peer_list(map.find("peers"), &spec);
  } else if (auto loaded = read_referenced_file(map, directory)) {
    spec.peers = loaded->peers;
    spec.members = std::move(loaded->members);
  }
  return spec;
}

TopologySpec read_topology(const YamlMap& map, const std::string& directory) {
  reject_misspelled_topology_keys(map);
  const YamlValue file = map.find("file");
  if (file.present() && !replaces_graph(map, file)) {
    for (const auto* key : {"name", "graph", "schedule", "family", "edges", "matcha", "seed"})
      map.inapplicable(
          key, "file",
          fmt::format("{} cannot be combined with the graph of a topology file; remove it, or replace that "
                      "graph by setting a family as well",
                      key));
    auto loaded = read_referenced_file(map, directory);
    if (!loaded) return {};
    read_requests(map, file.layer(), &*loaded);
    if (const auto made = make_topology(*loaded); !made) map.fail(made.error().message);
    return *std::move(loaded);
  }
  if (!file.present() && !lists_neighbours(map)) map.require("peers");
  TopologySpec spec = read_topology_peers(map, directory);
  spec.name = map.text("name", "");
  spec.seed = map.count("seed", 1);
  read_requests(map, 0, &spec);
  int forms = 0;
  if (map.has("graph")) ++forms;
  if (map.has("schedule")) ++forms;
  if (map.has("family") || map.has("edges") || lists_neighbours(map)) ++forms;
  if (forms == 0) map.require("graph", "add graph: {family: ring}, edges or a schedule");
  if (forms > 1) {
    map.fail("graph, schedule and a top-level family or edges are mutually exclusive; keep one");
    return spec;
  }
  if (map.has("schedule")) {
    for (const auto& item : map.maps("schedule")) spec.schedule.push_back(read_graph(item, spec, true));
    if (spec.schedule.empty()) map.find("schedule").fail("the schedule is empty; list at least one graph");
  } else {
    spec.schedule.push_back(read_graph(map.has("graph") ? map.map("graph") : map, spec, false));
  }
  for (const char* graph : {"family", "edges", "graph", "schedule", "0"})
    if (map.has(graph) && !uses_seed(spec))
      map.inapplicable("seed", graph, "applies only to random families and matcha; remove it");
  // Validate the topology as a whole: shape, stochasticity and connectivity of random families. Earlier
  // errors take precedence.
  if (const auto made = make_topology(spec); !made) map.fail(made.error().message);
  return spec;
}

Result<TopologySpec> parse_topology_yaml(std::string_view text, const std::string& origin,
                                         const std::string& directory) {
  GOSSAMER_TRY_ASSIGN(const YamlDocument document, YamlDocument::parse(text, origin));
  const YamlMap map = document.root();
  TopologySpec spec;
  if (const YamlValue file = map.find("file"); file.present() && leaves_directory(directory, file.text()))
    file.fail(
        "a topology file may refer only to files in its own directory or below it, also through symbolic "
        "links; copy the graph there");
  else
    spec = read_topology(map, directory);
  GOSSAMER_TRY(document.finish());
  return spec;
}

Result<TopologySpec> load_topology(const std::string& path) { return load_as_requested(path, {}); }

bool is_topology_file(const std::string& path) {
  const std::string extension = extension_of(path);
  if (extension != ".json" && import_format(extension) != nullptr) return true;
  std::error_code error;
  if (!std::filesystem::is_regular_file(path, error)) return false;  // a pipe can be read only once
  // If the file cannot be read or parsed, loading it as a config reports that.
  const auto document = YamlDocument::parse(read_text_file(path, kYamlBytesMax).value_or(""), path);
  if (!document || !document->top().is_map()) return false;
  const YamlMap map = document->root();
  return extension == ".json" ? map.has("nodes") : map.has("peers") || lists_neighbours(map);
}

Result<std::vector<YamlEntry>> yaml_entries(const TopologySpec& spec) {
  GOSSAMER_TRY(make_topology(spec));
  std::vector<YamlEntry> entries;
  if (!spec.name.empty()) entries.push_back({"name", yaml_text(spec.name)});
  if (spec.members.empty())
    entries.push_back({"peers", std::to_string(spec.peers)});
  else
    entries.push_back(peer_list_entry(spec.members));
  if (spec.schedule.size() != 1 || spec.schedule[0].rounds != 0) {
    entries.push_back({"schedule", schedule_yaml(spec.schedule)});
  } else if (!spec.schedule[0].family.empty()) {
    entries.push_back({"graph", family_yaml(spec.schedule[0])});
  } else {
    for (YamlEntry& entry : edge_list_entries(spec.schedule[0]))
      entries.push_back({"graph." + entry.key, std::move(entry.value)});
  }
  if (spec.weights != WeightRule::standard) entries.push_back({"weights", std::string(name(spec.weights))});
  if (spec.allow_disconnected) entries.push_back({"allow_disconnected", "true"});
  if (uses_seed(spec)) entries.push_back({"seed", std::to_string(spec.seed)});
  return entries;
}

Result<std::string> to_yaml(const TopologySpec& spec) {
  GOSSAMER_TRY_ASSIGN(const std::vector<YamlEntry> entries, yaml_entries(spec));
  return yaml_mapping(entries);
}

}  // namespace gossamer
