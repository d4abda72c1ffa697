// Interprets the names, hosts and ports of a topology's peers.
#pragma once

#include <cstdint>
#include <span>
#include <string>
#include <vector>

#include "base/environment.h"
#include "base/ids.h"
#include "base/peer_names.h"
#include "base/result.h"
#include "topologies/topology_spec.h"

namespace gossamer {

struct ExchangeOptions;

// Returns the names that the topology gives to its peers. Those that it has made up, as in "peer-3", are
// empty.
PeerNames given_names(const TopologySpec& topology);

// Removes the user from an ssh destination: "me@n1" gives "n1".
std::string without_user(const std::string& host);

// Returns the ranks of the peers whose host is this machine. A host matches if it equals GOSSAMER_HOST,
// Slurm's node name or the host name, with or without a domain. If none does, the hosts that resolve to a
// local address match.
std::vector<PeerId> peers_on_this_host(std::span<const PeerSpec> peers, const Environment& environment);

// The error for a run of `processes` processes whose topology has another number of nodes. `origin` says who
// started them, if that is known.
Failure wrong_peer_count(std::size_t nodes, std::size_t processes, std::string_view origin = "",
                         std::size_t processes_per_node = 1);

// Returns the port that the topology assigns to `rank`, or 0.
std::uint16_t assigned_port(const TopologySpec& topology, PeerId rank);

// Checks that peer `rank` runs on its host with its GPU and variables, and that no other setting contradicts
// the topology's ports. Fails with invalid_argument.
Result<> check_placement(const ExchangeOptions& run, PeerId rank, const std::string& rendezvous,
                         const Environment& environment);

}  // namespace gossamer
