// Decides when a peer of an asynchronous algorithm, such as AD-PSGD, starts an exchange, and with whom.
//
// Such peers do not share round numbers. In each of its rounds, a peer sends its model to a partner and
// usually awaits a reply, while it continues to train. When the trainer publishes its next model:
//
//   1. If the last round has closed, a new round opens.
//   2. Otherwise the exchange is skipped, up to EngineSetup::max_skips times in a row.
//   3. After that the trainer waits, so that the models do not drift apart on a slow network.
//   4. If the round takes far longer than recent ones, the partner is the likely cause. The round is then
//      *set aside*: it stays open, so that a late reply is still applied, but new rounds open with other
//      neighbours. This needs an idle neighbour, so it never happens with a parameter server.
//
// BucketEngine owns the rounds and moves their payloads. It calls should_open_round() for every published
// model, and reports each round with round_opened() and round_closed(). Below, `open` holds its open rounds,
// and `next_round` is the number that the next one will get.
//
// Not thread-safe.
#pragma once

#include <cstddef>
#include <optional>
#include <vector>

#include "base/clock.h"
#include "gossip/engine_setup.h"
#include "gossip/open_round.h"
#include "gossip/view_schedule.h"

namespace gossamer {

class AsyncRounds {
 public:
  // The most rounds that can be set aside at once. Each keeps the memory of the chunks that it has sent.
  static constexpr std::size_t kMaxSetAside = 8;

  // `clock` and `views` must outlive this object.
  AsyncRounds(const EngineSetup& setup, const MixerTraits& traits, const Clock& clock,
              const ViewSchedule& views);

  // Whether the trainer may publish a model now. If not, it has to wait (case 3 above).
  bool can_publish(const OpenRounds& open, Round next_round) const;
  // Counts a published model, and returns false if its exchange is skipped. Sets the newest round aside if no
  // skips are left. REQUIRES: can_publish().
  bool should_open_round(OpenRounds& open);
  // Whether the last call of should_open_round() returned false.
  bool skipped_last_exchange() const { return skipped_last_exchange_; }

  // The edges of the next round, without outgoing edges to the partners of open rounds. If that leaves none,
  // as on a graph with one neighbour per round, the following graphs of the topology are tried.
  Neighbourhood edges_to_idle_neighbours(const OpenRounds& open, Round next_round) const;

  // Sets the time at which `round` becomes overdue.
  void round_opened(OpenRound& round) const;
  // Updates the estimate of how long a round usually takes.
  void round_closed(const OpenRound& round);
  // If the trainer has to wait and `round` is not overdue yet, returns when it will be.
  std::optional<Time> deadline(const OpenRound& round) const;

  // The peers that may start an exchange with this one at any time, and therefore need a mailbox.
  const std::vector<PeerId>& requesters() const { return requesters_; }
  // Replaces them with the neighbours in the latest view. Call it when this peer joins a run.
  void reset_requesters() { requesters_ = views_.neighbours(); }
  // Adds the neighbours in the latest view. Former neighbours stay, because they may still await a reply.
  void extend_requesters();

 private:
  bool can_set_aside(const OpenRounds& open, Round next_round) const;

  const PeerId self_;
  const std::size_t peers_;
  const std::size_t max_skips_;
  const bool has_server_;
  const Clock& clock_;
  const ViewSchedule& views_;

  std::size_t skips_ = 0;  // consecutive skipped exchanges
  bool skipped_last_exchange_ = false;
  Duration usual_round_time_;
  std::vector<PeerId> requesters_;
};

}  // namespace gossamer
