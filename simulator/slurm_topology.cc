#include "simulator/slurm_topology.h"

#include <fmt/format.h>

#include <algorithm>
#include <cctype>
#include <map>
#include <set>
#include <sstream>

#include "runtime/config/launch_info.h"

namespace gossamer::sim {
namespace {

struct SwitchEntry {
  std::string name, location;
  std::vector<std::string> nodes, children;
  bool block = false;
};

Failure invalid_at(const std::string& location, const std::string& message) {
  return fail(Errc::invalid_argument, fmt::format("{}: {}", location, message));
}

// Returns an entry without a name if the line defines no switch.
Result<SwitchEntry> parse_entry(const std::string& line, const std::string& location) {
  static const std::set<std::string> kIgnored = {"linkspeed", "level", "blockindex", "blocksize",
                                                 "blocksizes"};
  SwitchEntry entry{.location = location};
  std::istringstream fields(line);
  for (std::string field; fields >> field;) {
    std::erase(field, '"');
    const std::size_t equals = field.find('=');
    std::string key = equals == field.npos ? "" : field.substr(0, equals);
    for (char& c : key) c = static_cast<char>(std::tolower(static_cast<unsigned char>(c)));
    const std::string value = field.substr(equals + 1);
    // scontrol lists the unions of blocks that BlockSizes= implies. They are scheduling units, not switches.
    if (key == "aggregatedblock") return SwitchEntry{};
    if (key == "switchname" || key == "blockname") {
      entry.name = value;
      entry.block = key == "blockname";
    } else if (key == "nodes" || key == "switches") {
      const std::vector<std::string> names = expand_hosts(value);
      for (const std::string& name : names)
        if (name.find_first_of("[]") != name.npos)
          return invalid_at(location,
                            fmt::format("invalid host list `{}`; expected a form such as n[01-16]", value));
      (key == "nodes" ? entry.nodes : entry.children) = names;
    } else if (!kIgnored.contains(key)) {
      return invalid_at(
          location, fmt::format("unexpected `{}`; use SwitchName=, BlockName=, Nodes= or Switches=", field));
    }
  }
  // Generators keep a block without nodes for a rack that is absent, so that the others keep their positions.
  if (entry.block && entry.nodes.empty() && entry.children.empty()) return SwitchEntry{};
  if (entry.name.empty() != (entry.nodes.empty() && entry.children.empty()))
    return invalid_at(location, "a switch needs SwitchName= and either Nodes= or Switches=");
  // scontrol also lists the nodes below upper-level switches.
  if (!entry.children.empty()) entry.nodes.clear();
  return entry;
}

Result<std::vector<SwitchEntry>> parse_entries(std::string_view text, const std::string& origin) {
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
    GOSSAMER_TRY_ASSIGN(SwitchEntry entry, parse_entry(joined, fmt::format("{}:{}", origin, number)));
    joined.clear();
    if (!entry.name.empty()) entries.push_back(std::move(entry));
  }
  return entries;
}

using NodeRanks = std::map<std::string, std::vector<PeerId>>;

// Computes each switch's level and peers, children first.
Result<std::vector<SlurmSwitch>> resolve_switches(std::vector<SwitchEntry> pending, const NodeRanks& ranks) {
  std::map<std::string, SlurmSwitch> resolved;
  const auto is_resolved = [&](const std::string& name) { return resolved.contains(name); };
  std::vector<SlurmSwitch> switches;
  while (!pending.empty()) {
    const auto entry = std::ranges::find_if(
        pending, [&](const SwitchEntry& e) { return std::ranges::all_of(e.children, is_resolved); });
    if (entry == pending.end())
      return invalid_at(
          pending[0].location,
          fmt::format("switch {} or one below it is undefined or part of a cycle; check Switches=",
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
    const auto overlap = std::ranges::find_if(switches, [&](const SlurmSwitch& other) {
      return other.level == current.level &&
             std::ranges::any_of(other.peers, [&](PeerId peer) { return peers.contains(peer); });
    });
    if (overlap != switches.end() && overlap->peers != current.peers)
      return invalid_at(
          entry->location,
          fmt::format("switch {} partially overlaps another switch on its level; only trees are "
                      "supported, so remove one of them",
                      entry->name));
    if (overlap == switches.end() && !peers.empty()) switches.push_back(std::move(current));
    pending.erase(entry);
  }
  std::ranges::stable_sort(switches, {}, &SlurmSwitch::level);
  return switches;
}

}  // namespace

Result<std::vector<SlurmSwitch>> parse_slurm_topology(std::string_view text, const std::string& origin,
                                                      std::string_view nodes, std::size_t peers_per_node) {
  GOSSAMER_TRY_ASSIGN(const std::vector<SwitchEntry> entries, parse_entries(text, origin));
  std::vector<std::string> selected = expand_hosts(nodes);
  NodeRanks ranks;
  for (const SwitchEntry& entry : entries)
    for (const std::string& node : entry.nodes)
      if (ranks.try_emplace(node).second && nodes.empty()) selected.push_back(node);
  if (selected.empty())
    return invalid_at(origin, "found no nodes; expected lines such as SwitchName=s0 Nodes=n[01-16]");
  PeerId peers = 0;
  for (const std::string& node : selected) {
    if (!ranks.contains(node))
      return invalid_at(origin,
                        fmt::format("node {} is not connected to any switch; check the node list", node));
    for (std::size_t i = 0; i < peers_per_node; ++i) ranks[node].push_back(peers++);
  }
  GOSSAMER_TRY_ASSIGN(std::vector<SlurmSwitch> switches, resolve_switches(entries, ranks));
  // Blocks are implicitly connected to each other.
  if (!entries[0].block &&
      std::ranges::none_of(switches, [&](const SlurmSwitch& s) { return s.peers.size() == peers; }))
    return invalid_at(
        origin, "the nodes have no switch in common; select nodes of one fabric, or add a top-level switch");
  return switches;
}

}  // namespace gossamer::sim
