// Maps pairs of peers to the links that carry their traffic. Shared by the simulator and `topology design`.
#pragma once

#include <map>
#include <optional>
#include <span>
#include <vector>

#include "simulator/network_options.h"
#include "topologies/analysis/step_time.h"

namespace gossamer::sim {

// The path from one peer to another.
struct Route {
  std::vector<Delay> latencies;     // one per hop
  double bandwidth = 0;             // limit for this pair alone, in bytes per second; 0 is unlimited
  std::optional<double> loss;       // end-to-end probability; set only if a link overrides it
  std::vector<std::size_t> shared;  // indices into Router::shared_bandwidths(), in path order
  // The bytes per second of the NICs at its ends; 0 is unlimited.
  double sender_nic = 0;
  double receiver_nic = 0;

  Duration mean_latency() const;
  Duration draw_latency(Random& random) const;
};

class Router {
 public:
  // REQUIRES: all ranks in `network` are below `peers`, and `network` outlives the router.
  Router(const NetworkOptions& network, std::size_t peers);

  // In a routed network, uses the direct link if there is one, and otherwise the path with the lowest mean
  // latency. Returns nullopt if there is no path, which validate() rules out.
  std::optional<Route> route(PeerId from, PeerId to);

  // Returns the route from rank 0 with the highest mean latency. A real run measures it at its rendezvous.
  Route longest_route();

  // Returns the bytes per second of one transfer, which may be infinite. `users` is the number of transfers
  // on each shared link, or empty for an idle network.
  double throughput(const Route& route, std::span<const std::size_t> users = {}) const;

  // Bytes per second of each direction of each link that several pairs can share; 0 is unlimited.
  const std::vector<double>& shared_bandwidths() const { return shared_bandwidths_; }

 private:
  struct Hop {
    Delay latency;
    std::optional<double> loss;
    std::size_t shared = 0;
  };

  Route switched_route(PeerId from, PeerId to) const;
  std::optional<Route> routed_route(PeerId from, PeerId to);
  const std::vector<PeerId>& shortest_path_tree(PeerId source);

  const NetworkOptions& network_;
  std::vector<double> shared_bandwidths_;
  std::vector<std::vector<std::size_t>> uplinks_;  // by peer: outgoing uplinks above it, lowest first
  std::map<std::pair<PeerId, PeerId>, Hop> hops_;
  std::map<std::pair<PeerId, PeerId>, const LinkOptions*>
      overrides_;                                  // the links of a network that is not routed
  std::vector<std::vector<PeerId>> predecessors_;  // by source; computed on first use
};

// Returns the cost model for design_topology(). REQUIRES: validate() accepts `network` and `peers`.
NetworkTimes network_times(const NetworkOptions& network, std::size_t peers, double payload_bytes);

}  // namespace gossamer::sim
