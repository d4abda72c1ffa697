// Sets up the data plane after the rendezvous: the addresses that peers exchange, the choice of a common
// fabric (a transport backend such as TCP or UCX), and a test that the hosts can reach each other.
#pragma once

#include <string>
#include <utility>
#include <vector>

#include "base/log.h"
#include "runtime/group/data_plane/messenger.h"
#include "runtime/group/data_plane/session_env.h"

namespace gossamer {

struct SessionHandshake {
  std::string backend;
  std::string fabric_address;
  std::string preferred_address;  // of SessionEnv::preferred_fabric; may be empty
  std::string host;               // address on the data network; empty if it equals the control plane's
  std::uint16_t probe_port = 0;
  bool is_launched = false;
  std::vector<std::uint64_t> memory_limits = {};  // values of MemoryLimit::id
};

// Encode this peer's handshake for ControlPlane::join(), and decode another peer's. Errors: corrupt.
std::string make_session_handshake(const SessionEnv& env);
Result<SessionHandshake> parse_session_handshake(const Roster::Entry& peer);

// Switches to the preferred fabric if all peers have one, and otherwise discards it. With a `messenger`,
// peers that were started by hand must also show within `timeout` that it connects their hosts.
// Errors: version if the peers have different backends; timed_out.
Result<> select_fabric(SessionEnv& env, const Roster& roster, Log* log, Messenger* messenger = nullptr,
                       Duration timeout = 2 * kReachTimeout);
// Returns the peer's address on the selected fabric.
Result<std::string> fabric_address_of(const Roster::Entry& peer, const Fabric& selected);

// Returns the sorted pairs of live peers for which are_separated() is true, each with the lower rank first.
std::vector<std::pair<PeerId, PeerId>> separated_pairs(const Roster& roster);
// The error for a run that needs a link between two peers for which are_separated() is true.
Failure separated_peers(const Roster::Entry& a, const Roster::Entry& b);

// Checks that every other host is reachable on the data network. Only the first peer of each host probes.
Result<> check_connectivity(const SessionEnv& env, const Roster& roster, Log* log);

}  // namespace gossamer
