#include "simulator/slurm_topology.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cctype>
#include <filesystem>
#include <map>
#include <set>
#include <sstream>

#include "base/text_file.h"
#include "base/yaml.h"
#include "runtime/config/check_run.h"
#include "runtime/config/launch_info.h"

namespace gossamer::sim {
namespace {

struct SwitchEntry {
  std::string name;
  std::string location;
  std::vector<std::string> nodes;
  std::vector<std::string> children;
  bool block = false;  // blocks are connected to each other without a switch that says so
};

Failure invalid_at(const std::string& location, const std::string& message) {
  return fail(Errc::invalid_argument, fmt::format("{}: {}", location, message));
}

std::string in_lower_case(std::string text) {
  for (char& c : text) c = static_cast<char>(std::tolower(static_cast<unsigned char>(c)));
  return text;
}

Result<std::vector<std::string>> expand_names(const std::string& list, const std::string& location) {
  if (list == "(null)") return std::vector<std::string>();  // how scontrol prints an empty list
  Result<std::vector<std::string>> names = expand_hosts(list);
  if (!names) return fail(location, names.error());
  for (const std::string& name : *names)
    if (name.find_first_of("[]") != name.npos)
      return invalid_at(location,
                        fmt::format("invalid host list `{}`; expected a form such as n[01-16]", list));
  return names;
}

// Splits a line into its KEY=VALUE fields. Slurm allows quotes, and spaces around the equals sign.
std::vector<std::string> split_conf_line(const std::string& line) {
  std::vector<std::string> fields;
  std::istringstream words(line);
  for (std::string word; words >> word;) {
    std::erase(word, '"');
    const bool is_value = !fields.empty() && fields.back().ends_with('=') && word.find('=') == word.npos;
    if (is_value || (!fields.empty() && word.starts_with('=')))
      fields.back() += word;
    else
      fields.push_back(word);
  }
  return fields;
}

// Returns an entry without a name if the line defines no switch.
Result<SwitchEntry> parse_entry(const std::vector<std::string>& fields, const std::string& location) {
  static const std::set<std::string> kNames = {"switchname", "blockname", "ringname", "torusname"};
  static const std::set<std::string> kIgnored = {"linkspeed",  "level",     "blockindex", "blocksize",
                                                 "blocksizes", "ringindex", "ringsize",   "dims"};
  SwitchEntry entry{.location = location};
  for (const std::string& field : fields) {
    const std::size_t equals = field.find('=');
    const std::string key = equals == field.npos ? "" : in_lower_case(field.substr(0, equals));
    const std::string value = field.substr(equals + 1);
    // scontrol also lists unions of blocks and parts of a torus. They are scheduling units, not switches.
    if (key == "aggregatedblock" || key == "placementdims") return SwitchEntry{};
    if (kNames.contains(key)) {
      entry.name = value;
      entry.block = key != "switchname";
    } else if (key == "nodes") {
      GOSSAMER_TRY_ASSIGN(entry.nodes, expand_names(value, location));
    } else if (key == "switches") {
      GOSSAMER_TRY_ASSIGN(entry.children, expand_names(value, location));
    } else if (!kIgnored.contains(key)) {
      return invalid_at(
          location, fmt::format("unexpected `{}`; use SwitchName=, BlockName=, Nodes= or Switches=", field));
    }
  }
  // A switch may be empty: its rack is absent, or its nodes register dynamically.
  if (entry.name.empty() && !(entry.nodes.empty() && entry.children.empty()))
    return invalid_at(location, "a switch needs SwitchName= and either Nodes= or Switches=");
  // scontrol also lists the nodes below upper-level switches.
  if (!entry.children.empty()) entry.nodes.clear();
  return entry;
}

// `depth` is the number of Include lines that have led to this file.
Result<std::vector<SwitchEntry>> parse_conf_entries(std::string_view text, const std::string& origin,
                                                    int depth = 0) {
  constexpr int kMaxIncludeDepth = 8;
  std::vector<SwitchEntry> entries;
  std::istringstream lines(std::string(text) + "\n\n");  // ends a trailing line continuation
  std::string joined;
  std::size_t number = 0;
  for (std::string line; std::getline(lines, line);) {
    ++number;
    line = line.substr(0, line.find('#'));
    joined += line.substr(0, line.find_last_not_of(" \t\r") + 1);
    if (joined.ends_with('\\')) {
      joined.pop_back();
      continue;
    }
    const std::vector<std::string> fields = split_conf_line(joined);
    joined.clear();
    const std::string location = fmt::format("{}:{}", origin, number);
    if (fields.size() == 2 && in_lower_case(fields[0]) == "include") {
      if (depth == kMaxIncludeDepth)
        return invalid_at(location, "the Include lines form a cycle; remove one");
      const std::string path = std::filesystem::path(origin).parent_path() / fields[1];
      const auto content = read_text_file(path, kYamlBytesMax);
      if (!content) return fail(location, content.error());
      GOSSAMER_TRY_ASSIGN(const auto included, parse_conf_entries(*content, path, depth + 1));
      entries.insert(entries.end(), included.begin(), included.end());
      continue;
    }
    GOSSAMER_TRY_ASSIGN(SwitchEntry entry, parse_entry(fields, location));
    if (!entry.name.empty()) entries.push_back(std::move(entry));
  }
  return entries;
}

// Where topology.yaml lists the units of each of Slurm's topology plugins.
struct SlurmPlugin {
  std::string_view section;
  std::string_view list;
  std::string_view name;
};
constexpr SlurmPlugin kSlurmPlugins[] = {{"tree", "switches", "switch"},
                                         {"block", "blocks", "block"},
                                         {"ring", "rings", "ring"},
                                         {"torus3d", "toruses", "name"}};

// The other keys of a topology.yaml are for the scheduler, and every version of Slurm adds some.
YamlMap ignoring_other_keys(const YamlValue& value) {
  const YamlMap map = value.map();
  for (const std::string& key : map.keys()) map.find(key);
  return map;
}

// Returns a host list, which YAML may also give as a sequence or leave empty.
std::string read_host_list(const YamlValue& value) {
  if (!value.is_list()) return value.is_scalar() ? value.text() : "";
  std::vector<std::string> parts;
  for (const YamlValue& item : value.items()) parts.push_back(item.text());
  return fmt::to_string(fmt::join(parts, ","));
}

// Returns no entries for a flat topology. scontrol also prints an empty section for each unused plugin.
Result<std::vector<SwitchEntry>> read_units(const YamlMap& topology, const std::string& origin) {
  std::vector<SwitchEntry> entries;
  for (const SlurmPlugin& plugin : kSlurmPlugins) {
    const YamlValue section = topology.find(plugin.section);
    if (!section.is_map()) continue;
    for (const YamlValue& item : ignoring_other_keys(section).find(plugin.list).items()) {
      const YamlMap unit = ignoring_other_keys(item);
      SwitchEntry entry{.name = unit.require(plugin.name).text(), .block = plugin.section != "tree"};
      entry.location = fmt::format("{}: {}", origin, entry.name);
      std::string nodes = read_host_list(unit.find("nodes"));
      for (const YamlValue& region : unit.find("regions").items())
        nodes += "," + read_host_list(ignoring_other_keys(region).find("nodes"));
      GOSSAMER_TRY_ASSIGN(entry.children,
                          expand_names(read_host_list(unit.find("children")), entry.location));
      if (entry.children.empty()) {
        GOSSAMER_TRY_ASSIGN(entry.nodes, expand_names(nodes, entry.location));
      }
      entries.push_back(std::move(entry));
    }
  }
  return entries;
}

Result<std::vector<SwitchEntry>> parse_yaml_entries(std::string_view text, const std::string& origin,
                                                    std::string_view nodes, std::string_view wanted) {
  GOSSAMER_TRY_ASSIGN(const YamlDocument document, YamlDocument::parse(text, origin));
  std::vector<YamlMap> topologies;
  std::vector<std::string> names;
  for (const YamlValue& item : document.top().items()) {
    topologies.push_back(ignoring_other_keys(item));
    names.push_back(topologies.back().require("topology").text());
  }
  GOSSAMER_TRY(document.finish());
  if (topologies.empty()) return std::vector<SwitchEntry>();

  const std::string choose = fmt::format("set slurm.topology to one of: {}", fmt::join(names, ", "));
  auto chosen = std::ranges::find_if(topologies, [&](const YamlMap& topology) {
    if (wanted.empty()) return topology.boolean("cluster_default", false);
    return topology.text("topology", "") == wanted;
  });
  if (chosen == topologies.end()) {
    if (!wanted.empty())
      return invalid_at(origin, fmt::format("no topology is named {}; {}", wanted, choose));
    if (topologies.size() > 1) return invalid_at(origin, "no topology is the cluster_default; " + choose);
    chosen = topologies.begin();
  }
  GOSSAMER_TRY_ASSIGN(std::vector<SwitchEntry> entries, read_units(*chosen, origin));
  GOSSAMER_TRY(document.finish());
  if (!entries.empty()) return entries;

  const std::string name = chosen->text("topology", "");
  // Many clusters have a flat default, and describe the switches of their GPU partition in another topology.
  if (!chosen->has("flat") || (wanted.empty() && topologies.size() > 1))
    return invalid_at(origin, fmt::format("topology {} has no switches; {}", name, choose));
  if (nodes.empty())
    return invalid_at(origin, fmt::format("topology {} is flat and lists no nodes; set slurm.nodes", name));
  GOSSAMER_TRY_ASSIGN(std::vector<std::string> all, expand_hosts(nodes));
  entries.push_back({.name = name, .location = origin, .nodes = std::move(all)});
  return entries;
}

using NodeRanks = std::map<std::string, std::vector<PeerId>>;

// Moves the switches that share a level and a peer with `added` from `switches` into it. The spines of a fat
// tree are such switches, even if some lack a link to a leaf. Returns false if two leaves share only some
// peers.
bool merge_redundant_switches(SlurmSwitch& added, std::vector<SlurmSwitch>& switches) {
  std::set<PeerId> peers(added.peers.begin(), added.peers.end());
  const auto is_shared = [&](PeerId peer) { return peers.contains(peer); };
  for (auto other = switches.begin(); other != switches.end();) {
    if (other->level != added.level || std::ranges::none_of(other->peers, is_shared)) {
      ++other;
      continue;
    }
    if (added.level == 0 && other->peers != added.peers) return false;
    peers.insert(other->peers.begin(), other->peers.end());
    other = switches.erase(other);
  }
  added.peers.assign(peers.begin(), peers.end());
  return true;
}

// Returns a node of `leaf` that is also below one of `switches`, or "" if there is none.
std::string find_shared_node(const SwitchEntry& leaf, const std::vector<SlurmSwitch>& switches,
                             const NodeRanks& ranks) {
  for (const std::string& node : leaf.nodes)
    for (const SlurmSwitch& other : switches)
      if (std::ranges::find_first_of(other.peers, ranks.at(node)) != other.peers.end()) return node;
  return "";
}

// Computes each switch's level and peers, children first.
Result<std::vector<SlurmSwitch>> resolve_switches(std::vector<SwitchEntry> pending, const NodeRanks& ranks) {
  std::map<std::string, SlurmSwitch> resolved;
  const auto is_resolved = [&](const std::string& name) { return resolved.contains(name); };
  std::vector<SlurmSwitch> switches;
  while (!pending.empty()) {
    const auto entry = std::ranges::find_if(pending, [&](const SwitchEntry& candidate) {
      return std::ranges::all_of(candidate.children, is_resolved);
    });
    if (entry == pending.end())
      return invalid_at(
          pending[0].location,
          fmt::format("switch {} or one below it is undefined or part of a cycle; check its children",
                      *std::ranges::find_if_not(pending[0].children, is_resolved)));
    SlurmSwitch current;
    std::set<PeerId> peers;
    for (const std::string& node : entry->nodes) peers.insert(ranks.at(node).begin(), ranks.at(node).end());
    for (const std::string& name : entry->children) {
      const SlurmSwitch& child = resolved.at(name);
      peers.insert(child.peers.begin(), child.peers.end());
      current.level = std::max(current.level, child.level + 1);
    }
    current.peers.assign(peers.begin(), peers.end());
    if (!resolved.emplace(entry->name, current).second)
      return invalid_at(entry->location,
                        fmt::format("switch {} is defined twice; remove one definition", entry->name));
    if (!merge_redundant_switches(current, switches))
      return invalid_at(
          entry->location,
          fmt::format("switch {} partially overlaps another leaf switch, at node {}; only trees "
                      "are supported, so list each node under one of them",
                      entry->name, find_shared_node(*entry, switches, ranks)));
    if (!peers.empty()) switches.push_back(std::move(current));
    pending.erase(entry);
  }
  std::ranges::stable_sort(switches, {}, &SlurmSwitch::level);
  return switches;
}

}  // namespace

bool is_slurm_yaml(std::string_view text) {
  std::istringstream lines{std::string(text)};
  for (std::string line; std::getline(lines >> std::ws, line);) {
    const bool is_preamble = line.starts_with('#') || line.starts_with('%') || line.starts_with("---");
    if (!is_preamble) return line.starts_with('-') || line.starts_with('[');
  }
  return false;
}

Result<std::vector<SlurmSwitch>> parse_slurm_topology(std::string_view text, const std::string& origin,
                                                      std::string_view nodes, std::size_t peers_per_node,
                                                      std::string_view topology) {
  const bool is_yaml = is_slurm_yaml(text);
  if (!is_yaml && !topology.empty())
    return invalid_at(origin, "only a topology.yaml has named topologies; remove slurm.topology");
  GOSSAMER_TRY_ASSIGN(
      const std::vector<SwitchEntry> entries,
      is_yaml ? parse_yaml_entries(text, origin, nodes, topology) : parse_conf_entries(text, origin));
  GOSSAMER_TRY_ASSIGN(std::vector<std::string> selected, expand_hosts(nodes));
  NodeRanks ranks;
  for (const SwitchEntry& entry : entries)
    for (const std::string& node : entry.nodes)
      if (ranks.try_emplace(node).second && nodes.empty()) selected.push_back(node);
  if (selected.empty())
    return invalid_at(origin, "found no nodes; expected lines such as SwitchName=s0 Nodes=n[01-16]");
  GOSSAMER_TRY(check_peer_count(selected.size() * peers_per_node));
  PeerId peers = 0;
  for (const std::string& node : selected) {
    if (!ranks.contains(node))
      return invalid_at(origin,
                        fmt::format("node {} is not connected to any switch; check the node list", node));
    for (std::size_t i = 0; i < peers_per_node; ++i) ranks[node].push_back(peers++);
  }
  GOSSAMER_TRY_ASSIGN(std::vector<SlurmSwitch> switches, resolve_switches(entries, ranks));
  const auto connects_all = [&](const SlurmSwitch& candidate) { return candidate.peers.size() == peers; };
  if (!entries[0].block && std::ranges::none_of(switches, connects_all))
    return invalid_at(
        origin, "the nodes have no switch in common; select nodes of one fabric, or add a top-level switch");
  for (SlurmSwitch& each : switches) {
    if (each.level > 0) break;
    for (const PeerId peer : each.peers) each.hosts.push_back(selected[peer / peers_per_node]);
  }
  return switches;
}

}  // namespace gossamer::sim
