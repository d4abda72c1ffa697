#include "simulator/network_options.h"

#include <fmt/format.h>
#include <algorithm>
#include <charconv>
#include <cmath>
#include <filesystem>

#include "base/canonical_name.h"
#include "base/nearest.h"
#include "base/text_file.h"
#include "base/yaml.h"
#include "runtime/config/check_run.h"
#include "simulator/routing.h"
#include "simulator/slurm_topology.h"
#include "topologies/topology_file.h"

namespace gossamer::sim {
namespace {

constexpr NumberRange kProbability{.min = 0, .max = 1};
// If all messages were lost, a run would never end.
constexpr NumberRange kLoss{.min = 0, .max = 0.9};
constexpr CountRange kPeers{.max = kRunPeersMax - 1};
constexpr double kEmulatedParametersMax = 1e13;

Delay read_delay(const YamlMap& map, std::string_view key, Delay fallback) {
  const YamlValue value = map.find(key);
  if (!value.present()) return fallback;
  Delay delay;
  if (!value.is_map()) {
    delay.base = value.duration();
    return delay;
  }
  const YamlMap how = value.map();
  how.reject_keys_except({"uniform", "exponential", "least", "lognormal", "sigma"});
  if (const YamlValue uniform = how.find("uniform"); uniform.present()) {
    delay.kind = Delay::Kind::uniform;
    const auto ends = uniform.items();
    if (ends.size() != 2) {
      uniform.fail("requires two durations, for example uniform: [10 us, 50 us]");
      return delay;
    }
    delay.base = ends[0].duration();
    delay.spread = ends[1].duration();
    if (delay.spread < delay.base) uniform.fail("the minimum exceeds the maximum; swap them");
  } else if (const YamlValue exponential = how.find("exponential"); exponential.present()) {
    delay.kind = Delay::Kind::exponential;
    delay.spread = exponential.duration();
    delay.base = how.duration("least", Duration{});
  } else if (const YamlValue lognormal = how.find("lognormal"); lognormal.present()) {
    delay.kind = Delay::Kind::lognormal;
    delay.base = lognormal.duration();
    delay.sigma = how.number("sigma", 0.5, {.min = 0, .max = 5});
  } else {
    how.fail("specifies no distribution; use a duration (50 us), or one of uniform, exponential, lognormal");
  }
  return delay;
}

std::optional<Duration> read_restart(const YamlMap& map) {
  const YamlValue value = map.find("restart_after");
  return value.present() ? std::optional(value.duration()) : std::nullopt;
}

// Parses "125 MB", "125 MB/s" or "1 Gbit/s" into bytes per second.
double read_bandwidth(const YamlMap& map, std::string_view key) {
  const YamlValue value = map.find(key);
  return value.present() ? static_cast<double>(value.rate()) : 0;
}

// Returns 0 for an unknown suffix.
double factor_of_suffix(std::string_view suffix) {
  if (suffix.empty()) return 1;
  if (suffix == "k") return 1e3;
  if (suffix == "M") return 1e6;
  if (suffix == "G") return 1e9;
  return 0;
}

// Parses a count such as "25.6 M".
double read_size(const YamlValue& value) {
  const std::string text = value.text();
  char* end = nullptr;
  const double number = std::strtod(text.c_str(), &end);
  std::string_view suffix = end;
  if (suffix.starts_with(' ')) suffix.remove_prefix(1);
  const double factor = factor_of_suffix(suffix);
  if (!(number * factor >= 1)) value.fail("is not a valid parameter count; expected a value such as 25.6 M");
  if (number * factor > kEmulatedParametersMax)
    value.fail(fmt::format("is out of range; it must be at most {:.0f} G", kEmulatedParametersMax / 1e9));
  return number * factor;
}

// Parses a rank, or the name of one of `members`.
PeerId read_peer(const YamlValue& value, const std::vector<PeerSpec>& members) {
  if (members.empty() || !value.is_scalar() ||
      value.text().find_first_not_of("0123456789") == std::string::npos)
    return static_cast<PeerId>(value.count(kPeers));
  const auto key_of = [](const PeerSpec& member) { return name_key(member.name); };
  const auto named = std::ranges::find(members, name_key(value.text()), key_of);
  if (named != members.end()) return static_cast<PeerId>(named - members.begin());
  std::vector<std::string> names;
  for (const PeerSpec& member : members) names.push_back(member.name);
  value.fail(
      fmt::format("{} is not listed under `peers`; {}", value.text(), suggestion(value.text(), names)));
  return 0;
}

// Parses ranks given as "0-7", "0-3, 8" or a YAML list, which may also name `members`.
std::vector<PeerId> read_peers(const YamlValue& value, const std::vector<PeerSpec>& members = {}) {
  std::vector<PeerId> peers;
  if (value.is_list()) {
    for (const YamlValue& item : value.items()) peers.push_back(read_peer(item, members));
    return peers;
  }
  const std::string text = value.text();
  const char* at = text.data();
  const char* const end = at + text.size();
  for (bool more = true; more;) {
    PeerId first = 0;
    auto read = std::from_chars(at, end, first);
    PeerId last = first;
    if (read.ec == std::errc() && read.ptr != end && *read.ptr == '-')
      read = std::from_chars(read.ptr + 1, end, last);
    at = std::find_if(read.ptr, end, [](char c) { return c != ' '; });
    more = at != end && *at == ',';
    if (read.ec != std::errc() || last < first || (at != end && !more)) {
      value.fail(
          fmt::format("{} is not a valid list of ranks; expected a value such as 0-7 or [0, 1, 5]", text));
      return {};
    }
    if (last > kPeers.max || peers.size() + (last - first) > kPeers.max) {
      value.fail(fmt::format("is out of range; a run may have at most {} peers", kRunPeersMax));
      return {};
    }
    for (PeerId offset = 0; offset <= last - first; ++offset) peers.push_back(first + offset);
    if (more) at = std::find_if(at + 1, end, [](char c) { return c != ' '; });
  }
  return peers;
}

// A launcher may number its tasks in any order, so a graph for these switches must say where each peer runs.
std::vector<PeerSpec> peers_below(const std::vector<SlurmSwitch>& switches, std::size_t count) {
  std::vector<PeerSpec> peers(count);
  for (const SlurmSwitch& entry : switches)
    for (std::size_t i = 0; i < entry.hosts.size(); ++i)
      peers[entry.peers[i]] = {.name = default_peer_name(entry.peers[i]), .host = entry.hosts[i]};
  return peers;
}

// Fills in racks and pods from the `slurm` section.
void read_slurm(const YamlMap& map, const std::string& directory, NetworkOptions& network) {
  const YamlValue file = map.require("file");
  const YamlValue uplink = map.require("uplink");
  const std::string nodes = map.text("nodes", "");
  const std::string topology = map.text("topology", "");
  const std::size_t peers_per_node = map.count("peers_per_node", 1, {.min = 1, .max = 1024});
  std::optional<Delay> latency;
  if (map.has("latency")) latency = read_delay(map, "latency", {});
  std::vector<double> uplinks;
  for (const YamlValue& value : uplink.is_list() ? uplink.items() : std::vector{uplink})
    uplinks.push_back(static_cast<double>(value.rate()));

  const std::string path = std::filesystem::path(directory) / file.text();
  const auto text = read_text_file(path, kYamlBytesMax);
  const auto switches =
      text ? parse_slurm_topology(*text, path, nodes, peers_per_node, topology) : Failure(text.error());
  if (!switches) return file.fail(switches.error().message, switches.error().code);
  for (const SlurmSwitch& entry : *switches) {
    if (entry.level == 0)
      network.peers += entry.peers.size();
    else if (entry.peers.size() == network.peers)
      break;  // no traffic leaves the lowest common switch
    if (entry.level >= uplinks.size())
      return uplink.fail(
          fmt::format("has no bandwidth for switch level {}; list one per level, starting with the "
                      "leaf switches, for example [400 Gbit/s, 800 Gbit/s]",
                      entry.level));
    std::vector<RackOptions>& level = entry.level == 0 ? network.racks : network.pods;
    level.push_back({entry.peers, uplinks[entry.level], latency});
  }
  network.members = peers_below(*switches, network.peers);
}

// Reads the size of the emulated model and the time of a step.
void read_workload(const YamlMap& top, NetworkOptions& network) {
  const YamlMap emulated_model = top.map("emulated_model");
  if (const YamlValue size = emulated_model.find("parameters"); size.present())
    network.parameters = read_size(size);
  if (const YamlValue own = emulated_model.find("compute"); own.present() && top.has("compute"))
    own.fail("conflicts with the top-level `compute`; keep one of them");
  network.compute = read_delay(emulated_model, "compute", read_delay(top, "compute", network.compute));
}

void add_speed_change(const YamlMap& map, NetworkOptions& network) {
  constexpr NumberRange kFactor{.min = 1e-6, .max = 1e6};
  const SpeedChange change{.at = map.require("at").duration(),
                           .bandwidth_factor = map.number("bandwidth_factor", 1, kFactor),
                           .compute_factor = map.number("compute_factor", 1, kFactor)};
  if (!network.changes.empty() && change.at <= network.changes.back().at)
    map.fail("is not later than the previous change; sort the changes by `at`");
  network.changes.push_back(change);
}

// `in_racks` has the peers of the earlier racks.
void add_rack(const YamlMap& map, std::set<PeerId>& in_racks, NetworkOptions& network) {
  RackOptions rack;
  rack.peers = read_peers(map.require("peers"), network.members);
  for (const PeerId peer : rack.peers)
    if (in_racks.contains(peer))
      return map.find("peers").fail(fmt::format("peer {} is already in another rack; remove it from one",
                                                peer_label(network.members, peer)));
  in_racks.insert(rack.peers.begin(), rack.peers.end());
  rack.uplink = read_bandwidth(map, "uplink");
  if (map.has("latency")) rack.latency = read_delay(map, "latency", {});
  network.racks.push_back(std::move(rack));
}

void add_nics(const YamlMap& map, NetworkOptions& network) {
  const auto bandwidth = static_cast<double>(map.require("bandwidth").rate());
  for (const PeerId peer : read_peers(map.require("peers"), network.members))
    if (!network.nics.emplace(peer, bandwidth).second)
      return map.find("peers").fail(
          fmt::format("peer {} already has a NIC; list it only once", peer_label(network.members, peer)));
}

void add_link(const YamlMap& map, NetworkOptions& network) {
  LinkOptions link;
  link.from = read_peer(map.require("from"), network.members);
  link.to = read_peer(map.require("to"), network.members);
  if (link.from == link.to) map.fail("connects a peer to itself, which has no effect; remove it");
  link.both_ways = map.boolean("both_ways", true);
  if (map.has("latency")) link.latency = read_delay(map, "latency", {});
  if (map.has("bandwidth")) link.bandwidth = read_bandwidth(map, "bandwidth");
  if (map.has("loss")) link.loss = map.number("loss", 0, kLoss);
  network.links.push_back(std::move(link));
}

void add_partition(const YamlMap& map, FaultPlan& faults) {
  PartitionFault cut;
  cut.from = map.duration("from", {});
  cut.until = map.require("until").duration(kPositive);
  map.require("peers", "specify one side of the partition, for example peers: [0, 1]");
  for (const std::uint64_t peer : map.counts("peers", {}, kPeers))
    cut.peers.push_back(static_cast<PeerId>(peer));
  cut.one_way = map.boolean("one_way", false);
  cut.control = map.boolean("control", false);
  cut.isolated = map.boolean("isolated", false);
  if (cut.peers.empty())
    map.fail("lists no peers; specify one side of the partition, for example peers: [0, 1]");
  if (cut.until <= cut.from) map.fail("ends before it begins; `until` must be later than `from`");
  faults.partitions.push_back(std::move(cut));
}

void add_broken_link(const YamlMap& map, FaultPlan& faults) {
  const std::vector<PeerId> ends = read_peers(map.require("peers"));
  const Duration from = map.duration("from", {});
  const Duration until = map.require("until").duration(kPositive);
  const bool one_way = map.boolean("one_way", false);
  if (until <= from) map.fail("ends before it begins; `until` must be later than `from`");
  if (ends.size() == 2 && ends[0] != ends[1])
    faults.broken_links.push_back({ends[0], ends[1], from, until, one_way});
  else
    map.fail("needs two peers, for example peers: [2, 3]");
}

void add_pause(const YamlMap& map, FaultPlan& faults) {
  PauseOptions pause{.length = map.require("length").duration(kPositive), .restart_after = read_restart(map)};
  if (map.has("every")) {
    pause.every = map.duration("every", {}, kPositive);
    if (map.has("at")) map.find("at").fail("conflicts with `every`; keep one of them");
  } else {
    pause.at = map.require("at").duration();
  }
  if (map.has("peer") || !map.has("every"))
    pause.peer = static_cast<PeerId>(map.require("peer").count(kPeers));
  faults.pauses.push_back(pause);
}

void add_crash(const YamlMap& map, FaultPlan& faults) {
  CrashOptions crash;
  crash.peer = static_cast<PeerId>(map.require("peer").count(kPeers));
  crash.at = map.require("at").duration();
  const YamlValue noticed = map.find("noticed_after");
  if (noticed.present()) {
    if (noticed.is_scalar() && noticed.text() == "never")
      crash.noticed_after.reset();
    else
      crash.noticed_after = noticed.duration();
  }
  crash.restart_after = read_restart(map);
  faults.crashes.push_back(crash);
}

// Routing is the default if `links` sets a latency or bandwidth that has no top-level value. Otherwise
// unlisted pairs would get direct links that are faster than the listed ones.
bool is_routed_by_default(const YamlMap& top, const NetworkOptions& network) {
  return network.racks.empty() && std::ranges::any_of(network.links, [&](const LinkOptions& link) {
           return (link.latency && !top.has("latency")) ||
                  (link.bandwidth && !top.has("bandwidth") && !top.has("nic_bandwidth") && !top.has("nics"));
         });
}

Result<> validate_routes(const NetworkOptions& network, std::size_t peers) {
  Router router(network, peers);
  for (PeerId from = 0; from < peers; ++from)
    if (const auto to = static_cast<PeerId>((from + 1) % peers); !router.route(from, to))
      return fail(
          Errc::invalid_argument,
          fmt::format("network: `links` has no path from peer {} to peer {}; add the missing links, or set "
                      "routed: false to connect unlisted pairs with the default latency and bandwidth",
                      peer_label(network.members, from), peer_label(network.members, to)));
  return {};
}

}  // namespace

Duration Delay::draw(Random& random) const {
  const auto scaled = [](Duration by, double factor) {
    return Duration(static_cast<std::int64_t>(static_cast<double>(by.count()) * factor));
  };
  switch (kind) {
    case Kind::constant: return base;
    case Kind::uniform: return base + scaled(spread - base, random.uniform());
    case Kind::exponential: return base + scaled(spread, random.exponential());
    case Kind::lognormal: return scaled(base, std::exp(sigma * random.normal()));
  }
  return base;
}

Duration Delay::mean() const {
  switch (kind) {
    case Kind::constant: return base;
    case Kind::uniform: return base + (spread - base) / 2;
    case Kind::exponential: return base + spread;
    case Kind::lognormal: return from_seconds(seconds(base) * std::exp(sigma * sigma / 2));
  }
  return base;
}

SpeedChange NetworkOptions::speed_at(Duration elapsed) const {
  const auto next = std::ranges::upper_bound(changes, elapsed, {}, &SpeedChange::at);
  return next == changes.begin() ? SpeedChange() : *std::prev(next);
}

bool FaultPlan::empty() const {
  return loss == 0 && duplicate == 0 && reorder == 0 && reject == 0 && reset == 0 && broken_puts == 0 &&
         partitions.empty() && pauses.empty() && crashes.empty() && late_starts.empty() &&
         broken_links.empty() && closed_ports.empty();
}

bool NetworkOptions::has_lossy_link() const {
  return std::ranges::any_of(links, [](const LinkOptions& link) { return link.loss.value_or(0) > 0; });
}

bool NetworkOptions::describes_hosts() const {
  const bool has_limits =
      bandwidth > 0 || nic_bandwidth > 0 || !nics.empty() || per_message > Duration::zero();
  return has_limits || latency.mean() > NetworkOptions().latency.mean() || !links.empty() || !racks.empty() ||
         compute.random();
}

bool NetworkOptions::random() const {
  const auto drawn = [](const auto& one) { return one.latency && one.latency->random(); };
  return latency.random() || compute.random() || (control && control->random()) ||
         std::ranges::any_of(racks, drawn) || std::ranges::any_of(links, drawn) || has_lossy_link();
}

std::size_t NetworkOptions::rack_of(PeerId peer) const {
  const auto found = std::find_if(racks.begin(), racks.end(), [peer](const RackOptions& rack) {
    return std::find(rack.peers.begin(), rack.peers.end(), peer) != rack.peers.end();
  });
  return static_cast<std::size_t>(found - racks.begin());
}

Result<NetworkOptions> parse_network(std::string_view yaml, const std::string& origin,
                                     const std::string& directory) {
  GOSSAMER_TRY_ASSIGN(const YamlDocument document, YamlDocument::parse(yaml, origin));
  const YamlMap top = document.root();
  NetworkOptions network;
  if (const YamlValue peers = top.find("peers"); peers.is_list() || peers.is_map()) {
    TopologySpec listed;
    read_peer_list(peers, &listed);
    network.peers = listed.peers;
    network.members = std::move(listed.members);
  } else {
    network.peers = top.count("peers", network.peers, {.min = 1, .max = kRunPeersMax});
  }
  network.latency = read_delay(top, "latency", network.latency);
  network.bandwidth = read_bandwidth(top, "bandwidth");
  network.nic_bandwidth = read_bandwidth(top, "nic_bandwidth");
  for (const YamlMap& map : top.maps("nics")) add_nics(map, network);
  network.per_message = top.duration("per_message", network.per_message);
  network.in_order = top.boolean("in_order", network.in_order);
  network.puts_in_flight_max =
      top.count("puts_in_flight", network.puts_in_flight_max, {.min = 1, .max = 1 << 20});
  network.resend_after = top.duration("resend_after", network.resend_after, kPositive);
  read_workload(top, network);
  if (top.has("control")) network.control = read_delay(top, "control", {});
  for (const YamlMap& map : top.maps("stragglers"))
    network.stragglers.push_back(
        {read_peer(map.require("peer"), network.members), map.require("factor").number(kPositive)});
  for (const YamlMap& map : top.maps("changes")) add_speed_change(map, network);
  const YamlMap clocks = top.map("clocks");
  network.clock_offset = clocks.duration("offset", network.clock_offset);
  network.clock_drift = clocks.number("drift", network.clock_drift, {.min = 0, .max = 0.1});
  std::set<PeerId> in_racks;
  for (const YamlMap& map : top.maps("racks")) add_rack(map, in_racks, network);
  for (const YamlMap& map : top.maps("links")) add_link(map, network);
  if (top.has("slurm")) {
    if (top.has("racks")) top.find("racks").fail("conflicts with `slurm`; keep one of them");
    if (top.has("peers")) top.find("peers").fail("conflicts with `slurm`, which implies it; remove it");
    read_slurm(top.map("slurm"), directory, network);
  }
  network.routed = top.boolean("routed", is_routed_by_default(top, network));
  if (network.routed && !network.racks.empty())
    top.find("routed").fail("conflicts with `racks` and `slurm`, which already connect all peers; remove it");
  GOSSAMER_TRY(document.finish());
  return network;
}

bool PartitionFault::separates(PeerId a, PeerId b) const {
  const bool has_a = std::ranges::count(peers, a) > 0;
  const bool has_b = std::ranges::count(peers, b) > 0;
  return has_a != has_b || (isolated && has_a && a != b);
}

Result<FaultPlan> parse_faults(std::string_view yaml, const std::string& origin) {
  GOSSAMER_TRY_ASSIGN(const YamlDocument document, YamlDocument::parse(yaml, origin));
  const YamlMap top = document.root();
  FaultPlan faults;
  faults.loss = top.number("loss", faults.loss, kLoss);
  faults.duplicate = top.number("duplicate", faults.duplicate, kProbability);
  faults.reorder = top.number("reorder", faults.reorder, kProbability);
  faults.reorder_delay = top.duration("reorder_delay", faults.reorder_delay, kPositive);
  if (faults.reorder == 0) top.find("reorder_delay").fail("applies only with `reorder`; remove it");
  faults.reject = top.number("refuse", faults.reject, kLoss);
  faults.reset = top.number("reset", faults.reset, kLoss);
  faults.broken_puts = top.number("broken_puts", faults.broken_puts, kProbability);
  faults.repair = top.boolean("repair", faults.repair);
  for (const YamlMap& map : top.maps("partitions")) add_partition(map, faults);
  for (const YamlMap& map : top.maps("broken_links")) add_broken_link(map, faults);
  if (const YamlValue closed = top.find("closed_ports"); closed.present()) {
    for (const PeerId peer : read_peers(closed)) faults.closed_ports.insert(peer);
    if (faults.closed_ports.contains(0))
      closed.fail("includes rank 0, at whose port the peers meet; remove it");
  }
  for (const YamlMap& map : top.maps("late_starts"))
    faults.late_starts.push_back(
        {static_cast<PeerId>(map.require("peer").count(kPeers)), map.require("at").duration(kPositive)});
  for (const YamlMap& map : top.maps("pauses")) add_pause(map, faults);
  for (const YamlMap& map : top.maps("crashes")) add_crash(map, faults);
  GOSSAMER_TRY(document.finish());
  return faults;
}

Result<NetworkOptions> load_network(const std::string& path) {
  GOSSAMER_TRY_ASSIGN(const std::string text, read_text_file(path, kYamlBytesMax));
  if (path.ends_with(".conf") || is_slurm_yaml(text))
    return fail(
        Errc::invalid_argument,
        fmt::format("{0}: a Slurm topology has no bandwidths; refer to it from a YAML network file, for "
                    "example slurm: {{file: {0}, uplink: 400 Gbit/s}}",
                    path));
  if (path.ends_with(".gml") || path.ends_with(".graphml"))
    return fail(Errc::invalid_argument,
                fmt::format("{}: a graph file can be a topology, but not a network; list the latencies and "
                            "bandwidths under `links` in a YAML network file",
                            path));
  return parse_network(text, path, std::filesystem::path(path).parent_path());
}

Result<FaultPlan> load_faults(const std::string& path) {
  GOSSAMER_TRY_ASSIGN(const std::string text, read_text_file(path, kYamlBytesMax));
  return parse_faults(text, path);
}

Result<> validate(const NetworkOptions& network, const FaultPlan& faults, std::size_t peers) {
  const auto check = [&](std::string_view where, PeerId peer) -> Result<> {
    if (peer < peers) return {};
    return fail(Errc::invalid_argument,
                fmt::format("{} refers to peer {}, but the run has peers 0 to {}", where, peer, peers - 1));
  };
  if (network.peers != 0 && network.peers != peers)
    return fail(
        Errc::invalid_argument,
        fmt::format("network: the file describes {} peers, but the run has {}; use that many peers, or "
                    "a file whose `peers`, or slurm.nodes and slurm.peers_per_node, match the job",
                    network.peers, peers));
  for (const StragglerOptions& straggler : network.stragglers)
    GOSSAMER_TRY(check("network: stragglers", straggler.peer));
  if (!network.nics.empty()) GOSSAMER_TRY(check("network: nics", network.nics.rbegin()->first));
  for (const RackOptions& rack : network.racks)
    for (const PeerId peer : rack.peers) GOSSAMER_TRY(check("network: racks", peer));
  for (const LinkOptions& link : network.links) {
    GOSSAMER_TRY(check("network: links", link.from));
    GOSSAMER_TRY(check("network: links", link.to));
  }
  if (network.routed) GOSSAMER_TRY(validate_routes(network, peers));
  for (const PartitionFault& cut : faults.partitions)
    for (const PeerId peer : cut.peers) GOSSAMER_TRY(check("faults: partitions", peer));
  for (const LinkFault& link : faults.broken_links)
    GOSSAMER_TRY(check("faults: broken_links", std::max(link.a, link.b)));
  for (const PeerId peer : faults.closed_ports) GOSSAMER_TRY(check("faults: closed_ports", peer));
  for (const PauseOptions& pause : faults.pauses)
    GOSSAMER_TRY(check("faults: pauses", pause.peer.value_or(0)));
  for (const LateStart& start : faults.late_starts) GOSSAMER_TRY(check("faults: late_starts", start.peer));
  for (const CrashOptions& crash : faults.crashes) GOSSAMER_TRY(check("faults: crashes", crash.peer));
  return {};
}

}  // namespace gossamer::sim
