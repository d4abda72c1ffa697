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
  return megabits < 1000 ? fmt::format("{:.4g} Mbit/s", megabits)
                         : fmt::format("{:.4g} Gbit/s", megabits / 1000);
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

struct LinkSamples {
  std::vector<double> bandwidths, latencies;
  std::size_t slow = 0, broken = 0;

  void add(const LinkReport& link, const FabricReport& report) {
    bandwidths.push_back(link.bandwidth);
    latencies.push_back(link.latency);
    broken += !link.error.empty();
    slow += is_slow(link, report);
  }
  double bandwidth() const { return quantile_of(bandwidths, 0.5); }
  double latency() const { return quantile_of(latencies, 0.5); }
  bool all_bad() const { return bandwidths.size() > 1 && slow + broken == bandwidths.size(); }
};

struct RankSamples {
  LinkSamples out, in;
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

}  // namespace

void assign_rails(std::vector<RankReport>& ranks) {
  std::map<std::string, std::size_t> on_host;
  std::vector<std::size_t> sizes(ranks.size());
  for (RankReport& rank : ranks) ++sizes[rank.rail = on_host[rank.host]++];
  for (RankReport& rank : ranks)
    while (rank.rail > 0 && sizes[rank.rail] == 1) --rank.rail;
}

std::vector<LinkReport> plan_links(const std::vector<RankReport>& ranks,
                                   const std::vector<std::pair<PeerId, PeerId>>& required) {
  constexpr std::size_t kAllPairsMax = 16;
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
    for (std::size_t distance = 1; distance < size; distance += size <= kAllPairsMax ? 1 : distance)
      for (std::size_t i = 0; i < size; ++i) add(members[i], members[(i + distance) % size]);
  }
  for (const auto& [from, to] : required) add(from, to);
  return links;
}

std::vector<std::vector<std::size_t>> schedule_links(const std::vector<LinkReport>& links,
                                                     const std::vector<std::size_t>& selected) {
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
  return report.min_bandwidth > 0 ? link.bandwidth < report.min_bandwidth
                                  : falls_short(link.bandwidth, report.expected_bandwidth);
}

void add_problems(FabricReport& report) {
  const std::string expected = report.min_bandwidth > 0 ? "at least " + bit_rate(report.min_bandwidth)
                                                        : bit_rate(report.expected_bandwidth);
  const std::vector<RankSamples> samples = samples_by_rank(report);
  for (PeerId rank = 0; rank < samples.size(); ++rank) {
    const auto& [out, in] = samples[rank];
    if (!samples[rank].at_fault()) continue;
    const auto broken = std::ranges::find_if(report.links, [&](const LinkReport& link) {
      return (link.from == rank || link.to == rank) && !link.error.empty();
    });
    report.problems.push_back(
        samples[rank].isolated()
            ? fmt::format("broken node: {} reaches no other rank: {}; check its port, cable and firewall",
                          rank_name(report, rank), broken->error)
            : fmt::format("slow node: {} sends {} and receives {} instead of {}; check its port rate, cable "
                          "and PCIe link",
                          rank_name(report, rank), bit_rate(out.bandwidth()), bit_rate(in.bandwidth()),
                          expected));
  }
  std::set<std::pair<PeerId, PeerId>> listed;
  for (const LinkReport& link : report.links) {
    const std::string from = rank_name(report, link.from), to = rank_name(report, link.to);
    const bool local = report.ranks[link.from].host == report.ranks[link.to].host;
    const char* const remedy =
        local
            ? "check the host's load, its shared memory and `nvidia-smi topo -m`"
            : "check the routes and switches between them, or avoid the link with `gossamer topology design`";
    if (!link.error.empty()) {
      if (!samples[link.from].isolated() && !samples[link.to].isolated() &&
          listed.insert(std::minmax(link.from, link.to)).second)
        report.problems.push_back(
            fmt::format("broken link: between {} and {}: {}; {}", from, to, link.error, remedy));
    } else if (is_slow(link, report) && !samples[link.from].at_fault() && !samples[link.to].at_fault()) {
      report.problems.push_back(fmt::format("slow link: from {} to {}: {} instead of {}; {}", from, to,
                                            bit_rate(link.bandwidth), expected, remedy));
    }
  }
  std::vector<double> all_reduces, port_rates;
  for (const RankReport& rank : report.ranks) {
    all_reduces.push_back(rank.all_reduce);
    port_rates.push_back(rank.port_rate);
  }
  // Not a problem, because switches, cloud providers and TCP often limit a healthy link below this rate.
  if (const double rate = quantile_of(port_rates, 0.5); falls_short(report.expected_bandwidth, rate))
    report.notes.push_back(
        fmt::format("a typical link reaches {}, but the ports allow {} per rank; --min-bandwidth sets the "
                    "rate to require",
                    bit_rate(report.expected_bandwidth), bit_rate(rate)));
  const double typical = quantile_of(all_reduces, 0.75);
  for (const RankReport& rank : report.ranks)
    if (falls_short(rank.all_reduce, typical))
      report.problems.push_back(fmt::format(
          "slow node: the NCCL all-reduce on {} reaches {} instead of {}; check `nvidia-smi nvlink -s`",
          rank.host, bit_rate(rank.all_reduce), bit_rate(typical)));
}

std::string to_text(const FabricReport& report) {
  std::string text;
  const auto add_table = [&](const std::vector<std::string>& head, const TableRows& rows) {
    if (!rows.empty()) text += text_table(head, rows) + "\n";
  };
  std::map<std::vector<std::string>, std::vector<std::string>> hosts_by_ports;
  const std::vector<RankSamples> samples = samples_by_rank(report);
  TableRows ranks, rails, all_reduces;
  for (PeerId i = 0; i < report.ranks.size(); ++i) {
    const RankReport& rank = report.ranks[i];
    if (!rank.ports.empty()) hosts_by_ports[rank.ports].push_back(rank.host);
    if (rank.all_reduce > 0) all_reduces.push_back({rank.host, bit_rate(rank.all_reduce)});
    ranks.push_back({rank.host, std::to_string(i), std::to_string(rank.rail),
                     rank.gpu.empty() ? "none" : rank.gpu, bit_rate(samples[i].out.bandwidth()),
                     bit_rate(samples[i].in.bandwidth()), rank.route});
  }
  for (const auto& [ports, hosts] : hosts_by_ports)
    text += fmt::format("RDMA ports of {}:\n  {}\n\n", fmt::join(hosts, ", "), fmt::join(ports, "\n  "));
  add_table({"host", "rank", "rail", "GPU", "sends", "receives", "route"}, ranks);

  std::map<std::size_t, LinkSamples> by_rail;
  for (const LinkReport& link : report.links) by_rail[report.ranks[link.from].rail].add(link, report);
  for (const auto& [rail, links] : by_rail)
    rails.push_back({std::to_string(rail), std::to_string(links.bandwidths.size()),
                     bit_rate(links.bandwidth()), bit_rate(quantile_of(links.bandwidths, 0)),
                     latency_text(links.latency())});
  add_table({"rail", "links", "median bandwidth", "lowest", "median latency"}, rails);
  add_table({"host", "NCCL all-reduce bus bandwidth"}, all_reduces);

  for (const std::string& note : report.notes) text += "note: " + note + "\n";
  for (const std::string& problem : report.problems) text += problem + "\n";
  const std::size_t count = report.problems.size();
  if (const std::size_t size = report.ranks.size(); count == 0)
    text += fmt::format(
        "Tested {} of the {} directed links between these {} ranks, but no other ports, and no storage.\n",
        report.links.size(), size * (size - 1), size);
  text += count == 0 ? "Ready: no problems found.\n"
                     : fmt::format("Not ready: {} problem{} found.\n", count, count == 1 ? "" : "s");
  return escape_controls(text);  // other ranks have written much of it
}

Result<std::string> to_network_file(const FabricReport& report, std::vector<PeerSpec> peers,
                                    const std::vector<std::string>& destinations) {
  const std::size_t ranks = report.ranks.size(), listed = peers.size();
  std::vector<std::size_t> peer_of_rank;
  std::map<std::string, std::size_t> peer_of_host;
  for (std::size_t rank = 0; rank < ranks; ++rank) {
    const auto [entry, is_new] = peer_of_host.emplace(report.ranks[rank].host, peers.size());
    if (is_new && listed == 0)
      peers.push_back({.name = fmt::format("peer-{}", peers.size()),
                       .host = rank < destinations.size() ? destinations[rank] : entry->first});
    peer_of_rank.push_back(listed > 0 ? rank * listed / ranks : entry->second);
  }
  const auto peer = [&](PeerId rank) { return peer_of_rank.at(rank); };
  std::map<std::pair<std::size_t, std::size_t>, LinkSamples> pairs;
  for (const LinkReport& link : report.links)
    if (peer(link.from) != peer(link.to)) pairs[{peer(link.from), peer(link.to)}].add(link, report);
  // A node sends an equal slice on each rail, so the slowest one sets the pace.
  const auto bandwidth_of = [&](std::size_t from, const LinkSamples& links) {
    constexpr double kBroken = 125;  // the format has no missing links, but no design chooses 1 kbit/s
    return links.broken > 0 ? kBroken
                            : quantile_of(links.bandwidths, 0) *
                                  static_cast<double>(std::ranges::count(peer_of_rank, from));
  };
  std::vector<double> bandwidths, latencies;
  for (const auto& [ends, links] : pairs) {
    if (links.broken == 0) bandwidths.push_back(bandwidth_of(ends.first, links));
    latencies.push_back(links.latency());
  }
  const double bandwidth = quantile_of(bandwidths, 0.75), latency = quantile_of(latencies, 0.5);
  if (bandwidth == 0)
    return fail(Errc::unsupported,
                "--network needs a working link between two hosts; check several hosts, or remove the flag");
  std::string text =
      fmt::format("# Measured by `gossamer doctor --fabric`.\n{}latency: {}\nnic_bandwidth: {}\n",
                  peer_list_yaml(peers), latency_text(latency), bit_rate(bandwidth));

  // A slow host limits its untested links too, which a rack of its own expresses.
  const std::vector<RankSamples> samples = samples_by_rank(report);
  std::map<std::size_t, std::vector<double>> slow_hosts;
  for (PeerId rank = 0; rank < samples.size(); ++rank)
    if (samples[rank].at_fault()) slow_hosts[peer(rank)];
  std::string links;
  for (const auto& [ends, measured] : pairs) {
    const double own = bandwidth_of(ends.first, measured), delay = measured.latency();
    bool explained = false;
    for (const std::size_t end : {ends.first, ends.second})
      if (slow_hosts.contains(end)) slow_hosts[end].push_back(own), explained = true;
    const bool other_latency = delay > 2 * latency || (delay > 0 && delay < latency / 2);
    if (measured.broken > 0 || (!explained && own > 0 && (falls_short(own, bandwidth) || other_latency)))
      links += fmt::format("  - {{from: {}, to: {}, both_ways: {}, bandwidth: {}, latency: {}}}\n",
                           ends.first, ends.second, measured.broken > 0, bit_rate(own),
                           latency_text(delay > 0 ? delay : latency));
  }
  if (!slow_hosts.empty()) text += "racks:\n";
  for (const auto& [host, measured] : slow_hosts)
    text += fmt::format("  - {{peers: [{}], uplink: {}}}\n", host, bit_rate(quantile_of(measured, 0.25)));
  return links.empty() ? text : text + "links:\n" + links;
}

}  // namespace gossamer
