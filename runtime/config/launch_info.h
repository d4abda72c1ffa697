// Determines this process's rank, world size and rendezvous address from flags or from the environment of a
// launcher (gossamer run, Slurm, Open MPI, PMI, torchrun).
#pragma once

#include <cstddef>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "base/clock.h"
#include "base/environment.h"
#include "base/ids.h"
#include "base/reserved_port.h"
#include "base/result.h"
#include "runtime/control/rendezvous/launcher_store.h"
#include "topologies/topology_spec.h"

namespace gossamer {

struct LaunchInfo {
  PeerId rank = 0;
  std::size_t peers = 1;
  std::string rendezvous;  // host:port on which rank 0 listens; if empty, it is exchanged through `store`
  std::string source;      // origin of the values: "flags", "Slurm", "alone", ...

  // Position among the processes of this host, from the launcher, a loopback rendezvous or the hosts in the
  // topology file. If none of them applies, the values are 0 and 1 and `local_rank_known` is false.
  std::size_t local_rank = 0;
  std::size_t local_world_size = 1;
  bool local_rank_known = true;

  // Additional information from the launcher.
  LauncherStore store;
  bool one_host = false;       // all peers are on this machine
  bool first_on_host = false;  // rank 0 may not be on the rendezvous host; see ControlOptions
  std::string job;             // Slurm job and step ID, e.g. "1234.0"
  std::string launch;          // identifies the launcher job; see ControlOptions::launch
  bool requeued = false;       // Slurm restarted this job

  std::vector<std::string> fallback_addresses;  // further entries in a list of rendezvous addresses
  std::shared_ptr<const ReservedPort> port;     // reserves the rendezvous port until rank 0 listens
};

struct LaunchFlags {
  std::optional<std::size_t> rank;
  std::optional<std::size_t> peers;
  std::string rendezvous;
  std::string name = {};  // instead of `rank`: a rank as text, or the name of a peer in the topology
};

// What the run's config contributes.
struct LaunchDefaults {
  std::optional<std::size_t> peers = {};  // number of processes; defaults to those of `members`
  bool alone = false;                     // run as one peer if there is neither a launcher nor `members`
  std::vector<PeerSpec> members = {};     // the topology's list of peers
  std::size_t processes_per_peer = 1;     // consecutive ranks that act as one member
  bool may_grow = false;                  // the run may start with only the first members
  std::uint16_t port = 0;                 // control.port
};

struct ExchangeOptions;
LaunchDefaults launch_defaults(const ExchangeOptions& run);

// The port of the rendezvous if peers are started by hand and the topology gives peer 0 only a host.
inline constexpr std::uint16_t kDefaultRendezvousPort = 29700;

// Takes each of rank, world size and rendezvous from the first source that provides it: `flags`;
// GOSSAMER_RANK, GOSSAMER_PEERS and GOSSAMER_RENDEZVOUS; the hosts in `defaults.members`; the launcher's
// variables; `defaults`. If all members have hosts, the launcher's n-th process on a host becomes the n-th
// member on that host. Fails with invalid_argument if a value is missing or inconsistent.
Result<LaunchInfo> detect_launch_info(const LaunchFlags& flags, const Environment& environment,
                                      const LaunchDefaults& defaults = {});

// Returns the local rank that a launcher has set, if any. For callers that have no LaunchInfo.
std::optional<std::size_t> local_rank(const Environment& environment);

// If `info.rendezvous` is empty, exchanges it through the launcher's store. Rank 0 picks a free port on
// `network` (an interface, subnet or address; empty selects the host's primary address), and other ranks wait
// for it.
Result<> find_rendezvous(LaunchInfo& info, const Environment& environment, const std::string& network,
                         Duration timeout, const std::function<bool()>& interrupted);

// Checks for "host:port" or "[IPv6]:port" with a port in [1, 65535].
Result<> check_rendezvous(const std::string& address);

// Expands a Slurm host list: "n[07-08,12],login1" gives n07, n08, n12 and login1. Entries without a valid
// range are returned unchanged. Errors: invalid_argument for more than 100,000 hosts.
Result<std::vector<std::string>> expand_hosts(std::string_view list);

}  // namespace gossamer
