// Multi-host runs without a scheduler: `gossamer run --topology FILE` or `--hosts n1:4,n2:4`.
//
// The launcher starts `gossamer host` on each host, over ssh unless it is the local one, and sends it a
// LaunchRequest. The request either probes the host or starts its peers with this process's working
// directory, environment and key. It is sent over stdin, so that secrets never appear on a command line.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "base/environment.h"
#include "base/reserved_port.h"
#include "base/result.h"
#include "runtime/config/options.h"
#include "runtime/launcher/launch.h"
#include "runtime/launcher/launch_request.h"

namespace gossamer {

struct Host {
  std::string name;                     // ssh destination: host or user@host
  std::size_t peers = 0;                // 0 until distribute_peers() assigns a count
  std::vector<std::size_t> ranks = {};  // if empty, the ranks continue those of the previous host
};

// Parses "n1:4,n2:4", or the path of a hostfile with lines such as "n1", "n1:4" or "n1 slots=4". `peers`
// holds the value of --peers, if any. If the hosts have slot counts, it is checked against their sum and set
// to it.
Result<std::vector<Host>> parse_hosts(const std::string& text, std::optional<std::size_t>* peers);
// Whether the topology gives any peer a host.
bool places_peers(const TopologySpec& topology);
// Sets `hosts`, which holds the value of --hosts, to the hosts that the topology assigns. Peers without a
// host run on this machine, and the list stays empty if all peers do. Fails if --hosts or an enclosing
// launcher also places the peers, or if nothing places a peer whose label looks like a host.
Result<> take_hosts_from_topology(const ExchangeOptions& run, std::size_t processes_per_peer,
                                  const Environment& environment, std::vector<Host>* hosts);
// Load and save the host list in the output directory `out`, so that --resume can reuse it.
Result<std::vector<Host>> load_hosts(const std::string& out, std::optional<std::size_t>* peers);
Result<> save_hosts(const std::string& out, const std::vector<Host>& hosts);
// Distributes `peers` evenly over entries that have no slot count, so a host that is listed twice gets two
// shares. Drops hosts without peers and merges repeated ones.
void distribute_peers(std::vector<Host>& hosts, std::size_t peers);

// Sends `request` to all hosts in parallel. Each result is a one-line reply or an error that names the host.
std::vector<Result<std::string>> query_hosts(const std::vector<Host>& hosts, LaunchRequest request);

// Formats the rank ranges, e.g. " on n1 (0 to 3), n2 (4 to 7)". Returns "" for an empty list.
std::string to_text(const std::vector<Host>& hosts);

// Like to_text(), but returns " on this host" for a local run whose topology lists its peers.
std::string describe_placement(const std::vector<Host>& hosts, const TopologySpec& topology);
// Returns the host of each rank.
std::vector<std::string> hosts_by_rank(const std::vector<Host>& hosts);

struct RendezvousPoint {
  std::string host;  // the host of rank 0
  std::uint16_t port = 0;
  std::uint16_t master_port = 0;                // a second free port, for torch.distributed
  std::vector<ReservedPort> reservations = {};  // keep both ports free if the run is local

  std::string address() const;  // host:port
};
// Probes `hosts` (default: this host) and chooses the rendezvous on the first one. Entries that turn out to
// be the same machine are merged. The error lists every host that is unreachable or cannot run the job.
// The port is that of peer 0 in the topology, control.port, or a free one. Warns if any of `files` is a
// script or config on this host that differs on another one.
Result<RendezvousPoint> choose_rendezvous(std::vector<Host>& hosts, const ExchangeOptions& run,
                                          std::vector<std::string> files = {});

// Returns the variables of each process: the `env` of its peer, and a CUDA_VISIBLE_DEVICES in which its local
// rank selects the peer's `gpu`. Call it after choose_rendezvous(). Fails if the GPUs of a host cannot be
// expressed that way.
Result<std::vector<Environment>> variables_of_processes(const TopologySpec& topology,
                                                        std::size_t processes_per_peer, std::size_t processes,
                                                        const std::vector<Host>& hosts);

// The same for a peer that numbers its processes from zero, and therefore sees only its own GPUs. Fails if
// their number differs from `processes`.
Result<Environment> variables_of_node(const TopologySpec& topology, PeerId rank,
                                      std::optional<std::size_t> processes);

// Runs launch() on `hosts`, or locally if there are none. Peers receive `environment` (filtered by
// child_environment()) and `options.environment`. `run_config` is the YAML config for the built-in trainer.
Result<LaunchReport> launch_on(const std::vector<Host>& hosts, LaunchOptions options,
                               const Environment& environment, std::string run_config = "");

}  // namespace gossamer
