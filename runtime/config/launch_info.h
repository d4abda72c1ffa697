// Rank, number of peers and rendezvous of this process: from flags, or from the environment that a launcher
// (Gossamer's own, Slurm, Open MPI, PMI, torchrun) has set.
#pragma once

#include <cstddef>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "base/clock.h"
#include "base/ids.h"
#include "base/reserved_port.h"
#include "base/result.h"
#include "base/environment.h"
#include "runtime/control/launcher_store.h"
#include "topologies/topology_spec.h"

namespace gossamer {

struct LaunchInfo {
  PeerId rank = 0;
  std::size_t peers = 1;
  std::string rendezvous;  // host:port where rank 0 listens and all others connect; empty: `store` tells
  std::string source;      // for people: "flags", "Slurm", "alone", ...

  // Position among the processes of this host, from the launcher, a loopback rendezvous or the hosts in the
  // topology file. If none of them applies, the values are 0 and 1 and `local_rank_known` is false.
  std::size_t local_rank = 0;
  std::size_t local_world_size = 1;
  bool local_rank_known = true;

  // What the launcher says besides.
  LauncherStore store;
  bool one_host = false;       // all peers are on this machine
  bool first_on_host = false;  // the rendezvous may be the host of another rank; see ControlOptions
  std::string job;             // Slurm's number of this step, "1234.0"
  std::string launch;          // see ControlOptions
  bool requeued = false;       // Slurm starts this job again

  std::shared_ptr<const ReservedPort> port;  // of the rendezvous, until the peer listens there
};

struct LaunchFlags {
  std::optional<std::size_t> rank;
  std::optional<std::size_t> peers;
  std::string rendezvous;
  bool alone = false;  // in `otherwise`: a process that was told nothing is the only peer of its run
  std::vector<std::string> hosts = {};  // host of each rank, if a topology file lists them
};

// What a topology says of the peer that `rank` names, by number or by name; empty: of any peer.
Result<LaunchFlags> launch_flags_from_topology(const TopologySpec& topology, const std::string& rank);

// Flags come before GOSSAMER_RANK, GOSSAMER_PEERS and GOSSAMER_RENDEZVOUS, and these before a launcher's
// variables, for each of the three values.  Errors: invalid_argument for a missing or contradictory value.
// `otherwise` has what the topology file says; it counts if nothing else does.
Result<LaunchInfo> detect_launch_info(const LaunchFlags& flags, const Environment& environment,
                         const LaunchFlags& otherwise = {});

// The number of this process among those that its launcher started on this host, if one says it.  A peer uses
// the GPU with this number, modulo the number of GPUs that are visible to it.
std::optional<std::size_t> local_rank(const Environment& environment);

// Fills in the rendezvous if only the launcher's store can tell it.  Rank 0 then chooses a free port of
// `network` (an interface, subnet or address; empty: the one by which its host is known).  Waits for rank 0.
Result<> find_rendezvous(LaunchInfo& place, const Environment& environment, const std::string& network,
                         Duration deadline, const std::function<bool()>& interrupted);

// "host:port" or "[v6 address]:port" with a port in 1 .. 65535.
Result<> check_rendezvous(const std::string& address);

// The hosts of a list as Slurm writes it: "n[07-08,12],login1" gives n07, n08, n12 and login1.  What is no
// such list stays as it is.
std::vector<std::string> expand_hosts(std::string_view list);

}  // namespace gossamer
