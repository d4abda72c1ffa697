// Injectable dependencies of an ExchangeSession: clock, fabric and control plane. ExchangeSession::join()
// creates the real ones; the simulator and tests supply their own.
#pragma once

#include <functional>
#include <memory>

#include "base/clock.h"
#include "base/host_memory.h"
#include "base/layout.h"
#include "gossip/mixer.h"
#include "runtime/control/control.h"
#include "runtime/control/rendezvous/preflight.h"
#include "runtime/group/data_plane/driver.h"
#include "transports/fabric.h"

namespace gossamer {

class Watchdog;
struct ProbedLink;

// One turn of the thread that answers other peers while the caller computes; see ProtocolDriver. Returns
// whether a control event should start the next turn at once, and not only after kBackgroundInterval.
using BackgroundTurn = std::function<bool()>;
inline constexpr std::chrono::milliseconds kBackgroundInterval(50);

struct SessionEnv {
  std::shared_ptr<const Clock> clock;
  std::unique_ptr<Fabric> fabric;
  std::unique_ptr<ControlPlane> control;
  MakeDriver make_driver;
  std::unique_ptr<Stream> stream = {};  // stream of the device that holds the vectors; null on the host
  // The address at which other hosts test their connectivity on the data network before training starts.
  std::string host = {};              // defaults to the control plane's address
  ProbeListener probe_listener = {};  // defaults to the control plane's port
  bool checks_connectivity = false;
  // Opens the connections of the tcp backend, and so those of the test. Null for other backends.
  std::shared_ptr<SharedPort> dialer = {};
  // Replaces `fabric` if all peers have one; see select_fabric().
  std::unique_ptr<Fabric> preferred_fabric = {};
  bool is_launched = false;  // the hosts of a launcher's job are on one network

  Duration resend_after = ChannelsSetup{}.resend_after;
  // Payload buffers are enlarged until this many bytes can be in flight to one peer, so that the speed of a
  // broadcast does not depend on the size of the model.
  std::size_t min_window_bytes = std::size_t{1} << 20;
  double size_multiplier = 1;    // simulated elements per real model element
  bool verify_replicas = false;  // see MixerSetup
  // A simulation has no hosts, so it says whether any link is worth measuring; see Planner::propose().
  bool may_have_slow_links = false;
  bool simulates_hosts = false;  // and whether its network is more than one host; implied by the former
  // Optional. Lets a simulation replace the result of a probe with the rates that it knows.
  std::function<void(ProbedLink&)> correct_probe = {};
  // Optional hooks that decorate each chunk's mixer and observe each membership view that this peer enters.
  std::function<std::unique_ptr<Mixer>(std::unique_ptr<Mixer>, const Bucket&, std::size_t chunk)> wrap_mixer;
  std::function<void(const View&)> on_view;
  // If set, the session starts no such thread. It passes the turn to this function instead, and an empty one
  // to stop. The turn must run only between the session's calls.
  std::function<void(BackgroundTurn)> replace_background_thread = {};
  // Read before the rendezvous, when no peer has allocated its buffers yet.
  std::vector<MemoryLimit> memory_limits = {};
  std::shared_ptr<Watchdog> watchdog = {};  // uses `control`; null in simulations
};

struct SessionOptions;

// Creates the real dependencies for ExchangeSession::join(), without waiting for other peers. Reports a
// failure to them with ExchangeSession::decline().
Result<SessionEnv> open_session_env(const SessionOptions& options, const Layout& layout);

}  // namespace gossamer
