// Decides whether the processes of each host should act as one peer, and finds out where they run.
//
// The default topology, and the all-reduce of large runs, choose partners by rank. With one peer per process,
// most of their traffic would therefore leave the host. Before joining, a script can use these functions to
// learn which processes share a host, and group those into "nodes". See "Nodes as peers" in
// docs/reference/clusters.md.
//
// The messages belong to the caller, and are passed on unchanged. The functions block until all processes
// have called them.
#pragma once

#include <string>
#include <vector>

#include "runtime/worker/jobs/script.h"

namespace gossamer {

struct HostDiscovery {
  std::size_t rank = 0;
  std::size_t local_world_size = 1;        // according to the launcher
  std::string obstacle = {};               // why the settings rule out groups that would have helped
  std::vector<std::string> messages = {};  // by rank; empty unless the hosts should be grouped
  std::string root_prefix = {};            // append a port on rank 0's host to get its address
};

// Collective. Exchanges `message` between all processes if a launcher has started them on several hosts, and
// the run uses a tuned preset without an explicit graph, or all-reduce with more processes than its ring.
// Otherwise it does not communicate. `parameters` is the size of the model, which must be the same in all.
// `world_size` is that of torch.distributed, or 1 if the script does not use it.
// Errors: those of configure_script() and Control::join().
Result<HostDiscovery> discover_hosts(const ScriptOptions& options, std::size_t parameters,
                                     std::size_t world_size, std::string message);

// Exchanges `message` between nodes that each have their own torch.distributed world, and so know each other
// only through GOSSAMER_RANK, GOSSAMER_PEERS and GOSSAMER_RENDEZVOUS. One process of each node must call it.
// `node_size` counts this node's processes. The result's ranks are those of the nodes. Errors: as for
// discover_hosts(); invalid_argument if the settings rule out nodes as peers.
Result<HostDiscovery> discover_nodes(const ScriptOptions& options, std::size_t node_size,
                                     std::string message);

}  // namespace gossamer
