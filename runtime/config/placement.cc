#include "runtime/config/placement.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <map>
#include <sstream>

#include "base/canonical_name.h"
#include "runtime/config/launch_info.h"
#include "runtime/config/options.h"
#include "runtime/config/peer_variables.h"
#include "runtime/control/net/addresses.h"

namespace gossamer {
namespace {

bool names_this_host(const std::string& host, const Environment& environment) {
  for (const std::string& own :
       {without_user(std::string(value_of(environment, "GOSSAMER_HOST"))),
        std::string(value_of(environment, "SLURMD_NODENAME")), control::machine_name()})
    if (!own.empty() && (host == own || host.starts_with(own + ".") || own.starts_with(host + ".")))
      return true;
  return false;
}

bool resolves_to_this_host(const std::string& host) {
  const auto addresses = control::resolve(host);
  return addresses && std::ranges::any_of(*addresses, control::is_local);
}

// Returns the GPU that a process selects by its local rank.
std::string selected_gpu(std::size_t local_rank, const Environment& environment) {
  if (!environment.contains("CUDA_VISIBLE_DEVICES")) return std::to_string(local_rank);
  std::vector<std::string> visible;
  std::istringstream list{std::string(value_of(environment, "CUDA_VISIBLE_DEVICES"))};
  for (std::string gpu; std::getline(list, gpu, ',');) visible.push_back(gpu);
  return visible.empty() ? "none" : visible[local_rank % visible.size()];
}

// Only `gossamer run` applies `gpu` and `env`, so other launchers must have been given the same.
Result<> check_variables(std::span<const PeerSpec> peers, PeerId rank, const Environment& environment) {
  constexpr const char* kRemedy = "start the peers with `gossamer run --topology FILE`";
  const PeerSpec& self = peers[rank];
  for (const auto& [name, value] : self.env) {
    if (value == kUnrecordedValue) continue;
    if (const auto found = environment.find(name); found == environment.end() || found->second != value)
      return fail(
          Errc::invalid_argument,
          fmt::format("the topology sets {0} for peer {1}, but its process has another value; {2}, or "
                      "export {0} yourself",
                      name, self.name, kRemedy));
  }
  if (self.gpus.empty()) return {};
  std::size_t position = 0;
  for (const PeerSpec& other : peers.first(rank))
    if (other.host == self.host) position += other.gpus.size();
  const std::string gpu = selected_gpu(local_rank(environment).value_or(position), environment);
  if (std::ranges::count(self.gpus, gpu) > 0) return {};
  return fail(
      Errc::invalid_argument,
      fmt::format("the topology assigns GPU {} to peer {}, but its local rank selects GPU {}; {}, or set "
                  "CUDA_VISIBLE_DEVICES",
                  fmt::join(self.gpus, ","), self.name, gpu, kRemedy));
}

}  // namespace

PeerNames given_names(const TopologySpec& topology) {
  std::vector<std::string> names;
  for (PeerId rank = 0; rank < topology.members.size(); ++rank) {
    const std::string label = peer_label(topology.members, rank);
    names.push_back(label == std::to_string(rank) ? "" : label);
  }
  return PeerNames(std::move(names));
}

std::string without_user(const std::string& host) { return host.substr(host.rfind('@') + 1); }

std::vector<PeerId> peers_on_this_host(std::span<const PeerSpec> peers, const Environment& environment) {
  std::vector<PeerId> ranks;
  // Names come first, because in a large job every peer would otherwise look up every host.
  for (const bool resolve : {false, true}) {
    std::map<std::string, bool> matches;
    for (PeerId rank = 0; rank < peers.size(); ++rank) {
      const auto [entry, is_new] = matches.try_emplace(without_user(peers[rank].host));
      if (const std::string& host = entry->first; is_new && !host.empty())
        entry->second = resolve ? resolves_to_this_host(host) : names_this_host(host, environment);
      if (entry->second) ranks.push_back(rank);
    }
    if (!ranks.empty()) break;
  }
  return ranks;
}

Failure wrong_peer_count(std::size_t nodes, std::size_t processes, std::string_view origin,
                         std::size_t processes_per_node) {
  std::string expected = fmt::format("{} nodes", nodes);
  std::string actual = fmt::format("{} peers", processes);
  if (processes_per_node > 1) {
    expected += fmt::format(" of {} processes", processes_per_node);
    actual = fmt::format("{} processes", processes);
  }
  if (!origin.empty()) actual += fmt::format(" (from {})", origin);
  return fail(Errc::invalid_argument,
              fmt::format("the topology has {}, but the run has {}; start {}, or change the topology",
                          expected, actual, nodes * processes_per_node));
}

std::uint16_t assigned_port(const TopologySpec& topology, PeerId rank) {
  return rank < topology.members.size() ? topology.members[rank].port : std::uint16_t{0};
}

Result<> check_placement(const ExchangeOptions& run, PeerId rank, const std::string& rendezvous,
                         const Environment& environment) {
  const std::vector<PeerSpec>& peers = run.topology.members;
  if (rank >= peers.size()) return {};
  const PeerSpec& self = peers[rank];
  // A public address is on no interface, so only the user can say that a gateway maps it to this machine.
  const bool is_named =
      self.port != 0 && name_key(value_of(environment, "GOSSAMER_RANK")) == name_key(self.name);
  if (!self.host.empty() && !is_named && peers_on_this_host({&self, 1}, environment).empty())
    return fail(
        Errc::invalid_argument,
        fmt::format("the topology places peer {0} on {1}, but it was started on {2}; start the run with "
                    "`gossamer run --topology FILE`, change the host, or set GOSSAMER_HOST={1} if that is "
                    "another name of this machine",
                    self.name, self.host, control::machine_name()));
  GOSSAMER_TRY(check_variables(peers, rank, environment));
  // Behind a gateway, control.port is the local end of the topology's port.
  if (self.port != 0 && run.control_port != 0 &&
      (self.host.empty() || resolves_to_this_host(without_user(self.host))))
    return fail(
        Errc::invalid_argument,
        fmt::format("control.port conflicts with port {} of peer {} in the topology; remove one of them",
                    self.port, self.name));
  // Behind NAT, the rendezvous has a forwarded port. In an elastic run, it can be any live peer.
  const auto address = control::parse_host_port(rendezvous);
  if (address && peers.front().port != 0 && run.control_advertise.empty() &&
      run.membership.mode == MembershipMode::fixed &&
      std::ranges::count(peers, address->port, &PeerSpec::port) == 0)
    return fail(
        Errc::invalid_argument,
        fmt::format("the rendezvous address {} conflicts with port {} of peer {} in the topology; start the "
                    "run with `gossamer run --topology FILE`, or remove the address or the port",
                    rendezvous, peers.front().port, peers.front().name));
  return {};
}

}  // namespace gossamer
