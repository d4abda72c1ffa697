// Computes the virtual times and the traffic of a synchronous run from the payloads of each step.
//
// In a step, a peer computes, and then exchanges. The exchange is divided into *chunks*, which advance
// independently, and each chunk into *phases*. In a phase, the peer sends some payloads, and then waits for
// others. The clock knows only their sizes, so it serves any algorithm:
//
//   for (each step) clock.add_step(payloads);  // of all peers; none for a local step
//   clock.finish();
//
// The payloads cross the same Wires as in the engine's simulation, under the rules of its channels: a
// receiver grants a window of payloads, a sender paces its rounds and hops, and a peer that computes sends
// nothing new unless it has a background thread. Peers drift apart in virtual time, so the clock reports the
// end of a step only some calls later.
//
// Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <limits>
#include <memory>
#include <optional>
#include <vector>

#include "base/clock.h"
#include "base/ids.h"
#include "runtime/config/run_config.h"
#include "simulator/network_options.h"

namespace gossamer::sim {

// One payload for one receiver.
struct SentPayload {
  PeerId from = 0;
  PeerId to = 0;
  std::uint32_t chunk = 0;
  std::uint32_t sent_in = 0;              // the sender's phase; each peer numbers its own in ascending order
  std::uint32_t used_in = 0;              // the receiver's phase that waits for it
  std::size_t bytes = 0;                  // without the header
  std::optional<std::uint32_t> hop = {};  // see Outgoing::hop
};

// What one peer has spent since it began its first step.
struct PeerCosts {
  Duration started{};  // that moment, counted from the start of the first peer
  Duration computed{};
  Duration waited{};
  std::uint64_t bytes_sent = 0;
  std::uint64_t bytes_received = 0;
  Duration sending{};          // for which a link has carried its payloads, summed over its links
  Duration busiest_sending{};  // the largest term of that sum
  PeerId busiest_link = 0;     // the receiver on that link

  Duration elapsed() const { return computed + waited; }
};

// How the edges of a run change, which decides when the peers open them.
enum class EdgeChanges : std::uint8_t {
  none,      // an edge opens when it is first needed
  periodic,  // edges open ahead of time
  endless,   // likewise, and most edges are used only once
};

// The steps of the all-reduce warm-up; see ExactSteps.
struct WarmUpSetup {
  std::uint64_t steps = 0;
  std::vector<SentPayload> payloads = {};  // of each step
  std::size_t active_chunks = std::numeric_limits<std::size_t>::max();
  bool speculates = false;  // the all-reduce begins before the peers have agreed on it
};

struct StepClockSetup {
  std::size_t peers = 0;
  std::uint64_t seed = 1;
  std::uint32_t window = 2;  // payloads that a receiver holds for each sender
  std::size_t active_chunks = std::numeric_limits<std::size_t>::max();  // of one peer at a time
  EdgeChanges edge_changes = EdgeChanges::none;
  std::uint64_t steps_opened_ahead = 0;  // beyond the current one
  bool paces_rounds = false;             // with a RoundPacer
  bool has_background_thread = false;    // see EngineSetup::orders_hops
  std::uint32_t blocking_hops = 0;       // of a delayed round
  bool looks_ahead = false;              // a step awaits the previous round before its update, and not after
  WarmUpSetup warm_up = {};
  // Called when a peer has completed `steps` steps.
  std::function<void(PeerId, std::uint64_t steps)> on_step;
};

class StepClock {
 public:
  // `network` and `training` must outlive the result. The latter may slow down the steps.
  // REQUIRES: validate() accepts the network, and obstacle_to_lockstep() (lockstep.h) has no objection to it.
  static std::unique_ptr<StepClock> create(const NetworkOptions& network, const TrainerOptions& training,
                                           StepClockSetup setup);
  virtual ~StepClock() = default;

  // Unless the peers compute in this step, it begins with the exchange.
  // REQUIRES: the phases cannot wait for each other in a cycle.
  virtual void add_step(std::vector<SentPayload> payloads, bool computes = true) = 0;
  // Adds a step that waits only for the blocking hops of its round. The other payloads travel while the peers
  // compute, until their next exchange. The phases of the two parts may be numbered separately.
  // REQUIRES: the peers have a background thread.
  virtual void add_delayed_step(std::vector<SentPayload> payloads) = 0;
  // Adds the next step of the warm-up.
  virtual void add_exact_step() = 0;
  // Lets the step that is added next begin a sum on the control plane, for which each peer sends and receives
  // `bytes`. Those take no time. If `age` is set, the step also waits for the sum that was begun this many
  // steps before it. That wait ends the step, unless it `precedes_exchange`.
  virtual void add_statistics(std::uint64_t bytes, std::optional<std::uint64_t> age,
                              bool precedes_exchange) = 0;
  // Lets these peers ask the others for their gradients before the update of the step that is added next.
  // REQUIRES: they are in ascending order.
  virtual void add_spikes(std::vector<PeerId> peers) = 0;
  // Lets all peers complete the steps that have been added. The last one waits for a delayed round.
  virtual void finish() = 0;

  // As of elapsed(), or of the end of the peer's step during StepClockSetup::on_step.
  virtual const PeerCosts& costs(PeerId peer) const = 0;
  // The virtual time since the start of the first peer.
  virtual Duration elapsed() const = 0;
};

}  // namespace gossamer::sim
