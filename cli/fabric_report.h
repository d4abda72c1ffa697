// What `gossamer doctor --fabric` measures, and what it concludes from the measurements.
//
// A rank is one process of the check, usually one per GPU. The n-th ranks of all hosts form rail n. Training
// sends only along rails, because each process of a host exchanges its own slice of the model.
#pragma once

#include <cstddef>
#include <string>
#include <utility>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "topologies/topology_spec.h"

namespace gossamer {

struct RankReport {
  std::string host;
  std::size_t rail = 0;            // see assign_rails()
  std::string gpu;                 // name and PCI address; empty for host memory
  std::string route;               // the transport, adapters and transfer mode of its connections
  std::vector<std::string> ports;  // state and rate of the host's RDMA ports; only on its first rank
  double all_reduce = 0;           // NCCL's bus bandwidth in bytes per second; only on the first rank
  double port_rate = 0;            // its share of its adapters' rates, in bytes per second; 0 if unknown
};

// One direction of a link.
struct LinkReport {
  PeerId from = 0;
  PeerId to = 0;
  double latency = 0;    // seconds
  double bandwidth = 0;  // bytes per second; 0 if it was not measured
  std::string error;     // empty unless the link is broken
};

struct FabricReport {
  std::vector<RankReport> ranks;
  std::vector<LinkReport> links;
  double expected_bandwidth = 0;      // see typical_bandwidth()
  double min_bandwidth = 0;           // if positive, links are judged by this instead of `expected_bandwidth`
  std::size_t proven_rounds = 0;      // links over which a gossip round has given the result of the CPU
  std::vector<std::string> problems;  // any of these fails the check
  std::vector<std::string> notes;
};

// Puts the n-th rank of each host on rail n. A rank that would be alone on its rail joins the previous one.
void assign_rails(std::vector<RankReport>& ranks);

// Returns the links to test: on a rail of up to 16 ranks all of them, and otherwise those of the exponential
// graph, which are log2 N per rank. Adds `required`. Omits links within a host, unless there is only one.
std::vector<LinkReport> plan_links(const std::vector<RankReport>& ranks,
                                   const std::vector<std::pair<PeerId, PeerId>>& required = {});

// Divides `selected`, which are indices into `links`, into steps in which no rank sends or receives twice.
std::vector<std::vector<std::size_t>> schedule_links(const std::vector<LinkReport>& links,
                                                     const std::vector<std::size_t>& selected);

// Like schedule_links(), but no host takes part twice in a step, because its ranks may share an adapter, a
// PCIe switch or cores.
std::vector<std::vector<std::size_t>> schedule_alone(const FabricReport& report,
                                                     const std::vector<std::size_t>& selected);

// Returns the upper quartile, which remains typical even if one of three hosts is slow.
double typical_bandwidth(const std::vector<LinkReport>& links);
bool is_slow(const LinkReport& link, const FabricReport& report);

// Appends slow and broken ranks, links and all-reduces to `report.problems`. A rank is at fault if it has
// several links in one direction and all of them are bad. Its links are then not listed. Adds a note if
// the typical link is slow for the rate of the ports.
void add_problems(FabricReport& report);

std::string to_text(const FabricReport& report);
// Returns a network file for `topology design` and `simulate`, in which the ranks are divided evenly
// among `peers`. If there are none, each host is one peer, named by its ssh destination in `destinations`
// (one per rank, or empty). Fails if no link between peers works.
Result<std::string> to_network_file(const FabricReport& report, std::vector<PeerSpec> peers = {},
                                    const std::vector<std::string>& destinations = {});

}  // namespace gossamer
