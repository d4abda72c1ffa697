#include "cli/fabric_report.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <map>
#include <set>

#include "base/text.h"
#include "runtime/monitoring/report/table.h"
#include "topologies/topology_file.h"

namespace gossamer {
namespace {

using TableRows = std::vector<std::vector<std::string>>;

// Ignores zeros, which stand for missing measurements.
double quantile_of(std::vector<double> values, double fraction) {
  std::erase(values, 0.0);
  if (values.empty()) return 0;
  std::ranges::sort(values);
  return values[static_cast<std::size_t>(fraction * static_cast<double>(values.size()))];
}

std::string bit_rate(double bytes_per_second) {
  if (bytes_per_second == 0) return "-";
  const double megabits = bytes_per_second * 8e-6;
  if (megabits < 1000) return fmt::format("{:.4g} Mbit/s", megabits);
  return fmt::format("{:.4g} Gbit/s", megabits / 1000);
}

std::string latency_text(double seconds) {
  return seconds == 0 ? "-" : fmt::format("{:.1f} us", seconds * 1e6);
}

// A port or PCIe slot that has fallen back to the next lower speed has half of the bandwidth.
bool falls_short(double bandwidth, double expected) { return bandwidth > 0 && bandwidth < expected * 2 / 3; }

// Puts each link into the first step in which both of the resources that `needs` returns for it are free.
template <class Needs>
std::vector<std::vector<std::size_t>> schedule_by(const std::vector<std::size_t>& selected, Needs needs) {
  std::vector<std::vector<std::size_t>> steps;
  std::set<std::pair<std::size_t, std::size_t>> taken;  // step and resource
  for (const std::size_t index : selected) {
    const auto [first, second] = needs(index);
    std::size_t step = 0;
    while (taken.contains({step, first}) || taken.contains({step, second})) ++step;
    taken.emplace(step, first);
    taken.emplace(step, second);
    if (step == steps.size()) steps.emplace_back();
    steps[step].push_back(index);
  }
  return steps;
}

// The measurements of a set of links.
struct LinkSamples {
  std::vector<double> bandwidths;
  std::vector<double> latencies;
  std::size_t slow = 0;
  std::size_t broken = 0;

  void add(const LinkReport& link, const FabricReport& report) {
    bandwidths.push_back(link.bandwidth);
    latencies.push_back(link.latency);
    if (!link.error.empty()) ++broken;
    if (is_slow(link, report)) ++slow;
  }
  double bandwidth() const { return quantile_of(bandwidths, 0.5); }
  double latency() const { return quantile_of(latencies, 0.5); }
  bool all_bad() const { return bandwidths.size() > 1 && slow + broken == bandwidths.size(); }
};

// The measurements of the links from and to one rank.
struct RankSamples {
  LinkSamples out;
  LinkSamples in;

  bool at_fault() const { return out.all_bad() || in.all_bad(); }
  bool isolated() const {
    return at_fault() && out.broken + in.broken == out.bandwidths.size() + in.bandwidths.size();
  }
};

std::vector<RankSamples> samples_by_rank(const FabricReport& report) {
  std::vector<RankSamples> ranks(report.ranks.size());
  for (const LinkReport& link : report.links) {
    ranks[link.from].out.add(link, report);
    ranks[link.to].in.add(link, report);
  }
  return ranks;
}

std::string rank_name(const FabricReport& report, PeerId rank) {
  return fmt::format("{} (rank {}, rail {})", report.ranks[rank].host, rank, report.ranks[rank].rail);
}

// On a rail of `size` ranks, each rank tests its links to the ranks that are these many places ahead.
std::vector<std::size_t> tested_distances(std::size_t size) {
  constexpr std::size_t kAllPairsMax = 16;
  std::vector<std::size_t> distances;
  if (size <= kAllPairsMax) {
    for (std::size_t distance = 1; distance < size; ++distance) distances.push_back(distance);
  } else {
    for (std::size_t distance = 1; distance < size; distance *= 2) distances.push_back(distance);
  }
  return distances;
}

// ---- Problems.

std::string expected_rate(const FabricReport& report) {
  if (report.min_bandwidth > 0) return "at least " + bit_rate(report.min_bandwidth);
  return bit_rate(report.expected_bandwidth);
}

void add_rank_problems(const std::vector<RankSamples>& samples, FabricReport& report) {
  for (PeerId rank = 0; rank < samples.size(); ++rank) {
    const RankSamples& links = samples[rank];
    if (links.isolated()) {
      const auto broken = std::ranges::find_if(report.links, [&](const LinkReport& link) {
        return (link.from == rank || link.to == rank) && !link.error.empty();
      });
      report.problems.push_back(
          fmt::format("broken node: {} reaches no other rank: {}; check its port, cable and firewall",
                      rank_name(report, rank), broken->error));
    } else if (links.at_fault()) {
      report.problems.push_back(fmt::format(
          "slow node: {} sends {} and receives {} instead of {}; check its port rate, cable and PCIe link",
          rank_name(report, rank), bit_rate(links.out.bandwidth()), bit_rate(links.in.bandwidth()),
          expected_rate(report)));
    }
  }
}

std::string_view link_remedy(const LinkReport& link, const FabricReport& report) {
  if (report.ranks[link.from].host == report.ranks[link.to].host)
    return "check the host's load, its shared memory and `nvidia-smi topo -m`";
  return "check the routes and switches between them, or avoid the link with `gossamer topology design`";
}

// Omits the links that the problem of a rank already explains.
void add_link_problems(const std::vector<RankSamples>& samples, FabricReport& report) {
  std::set<std::pair<PeerId, PeerId>> listed;  // a broken link is listed in only one direction
  for (const LinkReport& link : report.links) {
    const std::string from = rank_name(report, link.from);
    const std::string to = rank_name(report, link.to);
    if (!link.error.empty()) {
      if (samples[link.from].isolated() || samples[link.to].isolated()) continue;
      if (!listed.insert(std::minmax(link.from, link.to)).second) continue;
      report.problems.push_back(fmt::format("broken link: between {} and {}: {}; {}", from, to, link.error,
                                            link_remedy(link, report)));
    } else if (is_slow(link, report) && !samples[link.from].at_fault() && !samples[link.to].at_fault()) {
      report.problems.push_back(fmt::format("slow link: from {} to {}: {} instead of {}; {}", from, to,
                                            bit_rate(link.bandwidth), expected_rate(report),
                                            link_remedy(link, report)));
    }
  }
}

// Not a problem, because switches, cloud providers and TCP often limit a healthy link below the port's rate.
void note_unused_port_rate(FabricReport& report) {
  std::vector<double> port_rates;
  for (const RankReport& rank : report.ranks) port_rates.push_back(rank.port_rate);
  const double rate = quantile_of(port_rates, 0.5);
  if (!falls_short(report.expected_bandwidth, rate)) return;
  report.notes.push_back(fmt::format(
      "a typical link reaches {}, but the ports allow {} per rank; --min-bandwidth sets the rate to require",
      bit_rate(report.expected_bandwidth), bit_rate(rate)));
}

// A minimum bandwidth replaces the comparison of the hosts with each other, which may differ by design.
void add_all_reduce_problems(FabricReport& report) {
  std::vector<std::string>& findings = report.min_bandwidth > 0 ? report.notes : report.problems;
  std::vector<double> all_reduces;
  for (const RankReport& rank : report.ranks) all_reduces.push_back(rank.all_reduce);
  const double typical = quantile_of(all_reduces, 0.75);
  for (const RankReport& rank : report.ranks)
    if (falls_short(rank.all_reduce, typical))
      findings.push_back(fmt::format(
          "slow node: the NCCL all-reduce on {} reaches {} instead of {}; check `nvidia-smi nvlink -s`",
          rank.host, bit_rate(rank.all_reduce), bit_rate(typical)));
}

// ---- The sections of the printed report.

std::string table_section(const std::vector<std::string>& head, const TableRows& rows) {
  if (rows.empty()) return "";
  return text_table(head, rows) + "\n";
}

// Hosts with identical ports share an entry.
std::string ports_section(const FabricReport& report) {
  std::map<std::vector<std::string>, std::vector<std::string>> hosts_by_ports;
  for (const RankReport& rank : report.ranks)
    if (!rank.ports.empty()) hosts_by_ports[rank.ports].push_back(rank.host);
  std::string text;
  for (const auto& [ports, hosts] : hosts_by_ports)
    text += fmt::format("RDMA ports of {}:\n  {}\n\n", fmt::join(hosts, ", "), fmt::join(ports, "\n  "));
  return text;
}

std::string ranks_section(const FabricReport& report) {
  const std::vector<RankSamples> samples = samples_by_rank(report);
  TableRows rows;
  for (PeerId i = 0; i < report.ranks.size(); ++i) {
    const RankReport& rank = report.ranks[i];
    rows.push_back({rank.host, std::to_string(i), std::to_string(rank.rail),
                    rank.gpu.empty() ? "none" : rank.gpu, bit_rate(samples[i].out.bandwidth()),
                    bit_rate(samples[i].in.bandwidth()), rank.route});
  }
  return table_section({"host", "rank", "rail", "GPU", "sends", "receives", "route"}, rows);
}

std::string rails_section(const FabricReport& report) {
  std::map<std::size_t, LinkSamples> by_rail;
  for (const LinkReport& link : report.links) by_rail[report.ranks[link.from].rail].add(link, report);
  TableRows rows;
  for (const auto& [rail, links] : by_rail)
    rows.push_back({std::to_string(rail), std::to_string(links.bandwidths.size()),
                    bit_rate(links.bandwidth()), bit_rate(quantile_of(links.bandwidths, 0)),
                    latency_text(links.latency())});
  return table_section({"rail", "links", "median bandwidth", "lowest", "median latency"}, rows);
}

std::string all_reduces_section(const FabricReport& report) {
  TableRows rows;
  for (const RankReport& rank : report.ranks)
    if (rank.all_reduce > 0) rows.push_back({rank.host, bit_rate(rank.all_reduce)});
  return table_section({"host", "NCCL all-reduce bus bandwidth"}, rows);
}

std::string conclusion_section(const FabricReport& report) {
  const std::size_t problems = report.problems.size();
  if (problems > 0)
    return fmt::format("Not ready: {} problem{} found.\n", problems, problems == 1 ? "" : "s");
  const std::size_t ranks = report.ranks.size();
  const auto gpus =
      std::ranges::count_if(report.ranks, [](const RankReport& rank) { return !rank.gpu.empty(); });
  const std::string processors = gpus == 0 ? "CPUs" : fmt::format("the GPUs of {} ranks", gpus);
  return fmt::format(
      "Gossip rounds over {} links compressed, sent and mixed a model on {}, with the expected result.\n"
      "Tested {} of the {} directed links between these {} ranks, but no other ports, and no storage.\n"
      "Ready: no problems found.\n",
      report.proven_rounds, processors, report.links.size(), ranks * (ranks - 1), ranks);
}

// ---- The network file.

// The measurements from one peer to another, each of which may consist of several ranks.
struct MeasuredPeerLink {
  std::size_t from = 0;
  std::size_t to = 0;
  double bandwidth = 0;  // bytes per second, over all rails; 0 if it was not measured
  double latency = 0;    // seconds; 0 if it was not measured
  bool is_broken = false;
};

// Returns the index of each rank's peer. If `peers` is empty, adds one to it for each host.
std::vector<std::size_t> assign_ranks_to_peers(const FabricReport& report,
                                               const std::vector<std::string>& destinations,
                                               std::vector<PeerSpec>& peers) {
  const std::size_t ranks = report.ranks.size();
  std::vector<std::size_t> peer_of_rank;
  if (!peers.empty()) {
    for (std::size_t rank = 0; rank < ranks; ++rank) peer_of_rank.push_back(rank * peers.size() / ranks);
    return peer_of_rank;
  }
  std::map<std::string, std::size_t> peer_of_host;
  for (std::size_t rank = 0; rank < ranks; ++rank) {
    const auto [entry, is_new] = peer_of_host.emplace(report.ranks[rank].host, peers.size());
    if (is_new)
      peers.push_back({.name = fmt::format("peer-{}", peers.size()),
                       .host = rank < destinations.size() ? destinations[rank] : entry->first});
    peer_of_rank.push_back(entry->second);
  }
  return peer_of_rank;
}

std::vector<MeasuredPeerLink> links_between_peers(const FabricReport& report,
                                                  const std::vector<std::size_t>& peer_of_rank) {
  constexpr double kBrokenBandwidth = 125;  // the format has no missing links, but no design chooses 1 kbit/s
  std::map<std::pair<std::size_t, std::size_t>, LinkSamples> by_ends;
  for (const LinkReport& link : report.links) {
    const std::size_t from = peer_of_rank.at(link.from);
    const std::size_t to = peer_of_rank.at(link.to);
    if (from != to) by_ends[{from, to}].add(link, report);
  }
  std::vector<MeasuredPeerLink> links;
  for (const auto& [ends, samples] : by_ends) {
    // A peer sends an equal slice on each rail, so the slowest one sets the pace.
    const auto rails = static_cast<double>(std::ranges::count(peer_of_rank, ends.first));
    const bool is_broken = samples.broken > 0;
    links.push_back({.from = ends.first,
                     .to = ends.second,
                     .bandwidth = is_broken ? kBrokenBandwidth : rails * quantile_of(samples.bandwidths, 0),
                     .latency = samples.latency(),
                     .is_broken = is_broken});
  }
  return links;
}

// Returns the bandwidth and the latency that the file gives to all links which it does not list.
MeasuredPeerLink typical_peer_link(const std::vector<MeasuredPeerLink>& links) {
  std::vector<double> bandwidths;
  std::vector<double> latencies;
  for (const MeasuredPeerLink& link : links) {
    if (!link.is_broken) bandwidths.push_back(link.bandwidth);
    latencies.push_back(link.latency);
  }
  return {.bandwidth = quantile_of(bandwidths, 0.75), .latency = quantile_of(latencies, 0.5)};
}

// A slow peer limits its untested links too. The file expresses that as a rack with a slow uplink.
std::string racks_yaml(const std::vector<MeasuredPeerLink>& links, const std::set<std::size_t>& slow_peers) {
  if (slow_peers.empty()) return "";
  std::string text = "racks:\n";
  for (const std::size_t peer : slow_peers) {
    std::vector<double> bandwidths;
    for (const MeasuredPeerLink& link : links)
      if (link.from == peer || link.to == peer) bandwidths.push_back(link.bandwidth);
    text += fmt::format("  - {{peers: [{}], uplink: {}}}\n", peer, bit_rate(quantile_of(bandwidths, 0.25)));
  }
  return text;
}

bool differs_from_typical(const MeasuredPeerLink& link, const MeasuredPeerLink& typical) {
  if (link.bandwidth == 0) return false;
  if (falls_short(link.bandwidth, typical.bandwidth)) return true;
  return link.latency > 2 * typical.latency || (link.latency > 0 && link.latency < typical.latency / 2);
}

// Lists the broken links, and the unusual ones that no slow peer explains.
std::string unusual_links_yaml(const std::vector<MeasuredPeerLink>& links, const MeasuredPeerLink& typical,
                               const std::set<std::size_t>& slow_peers) {
  std::string text;
  for (const MeasuredPeerLink& link : links) {
    const bool has_slow_end = slow_peers.contains(link.from) || slow_peers.contains(link.to);
    const bool is_unusual = !has_slow_end && differs_from_typical(link, typical);
    if (!link.is_broken && !is_unusual) continue;
    const double latency = link.latency > 0 ? link.latency : typical.latency;
    text += fmt::format("  - {{from: {}, to: {}, both_ways: {}, bandwidth: {}, latency: {}}}\n", link.from,
                        link.to, link.is_broken, bit_rate(link.bandwidth), latency_text(latency));
  }
  return text.empty() ? "" : "links:\n" + text;
}

}  // namespace

void assign_rails(std::vector<RankReport>& ranks) {
  std::map<std::string, std::size_t> on_host;
  std::vector<std::size_t> sizes(ranks.size());
  for (RankReport& rank : ranks) {
    rank.rail = on_host[rank.host]++;
    ++sizes[rank.rail];
  }
  for (RankReport& rank : ranks)
    while (rank.rail > 0 && sizes[rank.rail] == 1) --rank.rail;
}

std::vector<LinkReport> plan_links(const std::vector<RankReport>& ranks,
                                   const std::vector<std::pair<PeerId, PeerId>>& required) {
  std::map<std::size_t, std::vector<PeerId>> rails;
  for (PeerId rank = 0; rank < ranks.size(); ++rank) rails[ranks[rank].rail].push_back(rank);
  const bool one_host =
      std::ranges::all_of(ranks, [&](const RankReport& rank) { return rank.host == ranks[0].host; });
  std::vector<LinkReport> links;
  std::set<std::pair<PeerId, PeerId>> known;
  const auto add = [&](PeerId from, PeerId to) {
    if ((one_host || ranks[from].host != ranks[to].host) && known.emplace(from, to).second)
      links.push_back({.from = from, .to = to});
  };
  for (const auto& [rail, members] : rails) {
    const std::size_t size = members.size();
    for (const std::size_t distance : tested_distances(size))
      for (std::size_t i = 0; i < size; ++i) add(members[i], members[(i + distance) % size]);
  }
  for (const auto& [from, to] : required) add(from, to);
  return links;
}

std::vector<std::vector<std::size_t>> schedule_links(const std::vector<LinkReport>& links,
                                                     const std::vector<std::size_t>& selected) {
  // Rank r sends with resource 2r, and receives with resource 2r + 1.
  return schedule_by(selected, [&](std::size_t index) {
    return std::pair<std::size_t, std::size_t>(2 * links[index].from, 2 * links[index].to + 1);
  });
}

std::vector<std::vector<std::size_t>> schedule_alone(const FabricReport& report,
                                                     const std::vector<std::size_t>& selected) {
  std::map<std::string, std::size_t> hosts;
  for (const RankReport& rank : report.ranks) hosts.emplace(rank.host, hosts.size());
  const auto host_of = [&](PeerId rank) { return hosts.at(report.ranks[rank].host); };
  return schedule_by(selected, [&](std::size_t index) {
    return std::pair(host_of(report.links[index].from), host_of(report.links[index].to));
  });
}

double typical_bandwidth(const std::vector<LinkReport>& links) {
  std::vector<double> bandwidths;
  for (const LinkReport& link : links) bandwidths.push_back(link.bandwidth);
  return quantile_of(std::move(bandwidths), 0.75);
}

bool is_slow(const LinkReport& link, const FabricReport& report) {
  if (!link.error.empty() || link.bandwidth == 0) return false;
  if (report.min_bandwidth > 0) return link.bandwidth < report.min_bandwidth;
  return falls_short(link.bandwidth, report.expected_bandwidth);
}

void add_problems(FabricReport& report) {
  const std::vector<RankSamples> samples = samples_by_rank(report);
  add_rank_problems(samples, report);
  add_link_problems(samples, report);
  add_all_reduce_problems(report);
  note_unused_port_rate(report);
}

std::string to_text(const FabricReport& report) {
  std::string text =
      ports_section(report) + ranks_section(report) + rails_section(report) + all_reduces_section(report);
  for (const std::string& note : report.notes) text += "note: " + note + "\n";
  for (const std::string& problem : report.problems) text += problem + "\n";
  text += conclusion_section(report);
  return escape_controls(text);  // other ranks have written much of it
}

Result<std::string> to_network_file(const FabricReport& report, std::vector<PeerSpec> peers,
                                    const std::vector<std::string>& destinations) {
  const std::vector<std::size_t> peer_of_rank = assign_ranks_to_peers(report, destinations, peers);
  const std::vector<MeasuredPeerLink> links = links_between_peers(report, peer_of_rank);
  const MeasuredPeerLink typical = typical_peer_link(links);
  if (typical.bandwidth == 0)
    return fail(Errc::unsupported,
                "--network needs a working link between two hosts; check several hosts, or remove the flag");

  const std::vector<RankSamples> samples = samples_by_rank(report);
  std::set<std::size_t> slow_peers;
  for (PeerId rank = 0; rank < samples.size(); ++rank)
    if (samples[rank].at_fault()) slow_peers.insert(peer_of_rank[rank]);
  return fmt::format("# Measured by `gossamer doctor --fabric`.\n{}latency: {}\nnic_bandwidth: {}\n{}{}",
                     peer_list_yaml(peers), latency_text(typical.latency), bit_rate(typical.bandwidth),
                     racks_yaml(links, slow_peers), unusual_links_yaml(links, typical, slow_peers));
}

}  // namespace gossamer
