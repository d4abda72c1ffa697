// Keeps the payloads of consecutive rounds of a time-varying graph from sharing the NIC.
//
// A peer that is late finds its neighbour's payload waiting, and starts the next round while its own is still
// leaving. The two payloads go to different receivers, so they share the NIC, and the older one makes its
// receiver later still. It then also meets the next round's payload at that receiver. The peers never get
// back into phase, and rounds take up to half as long again. A late peer therefore waits until its previous
// round has arrived. It stays late, and so passes its phase on to further peers, until all share it.
//
// The channels hold a payload back only if the round trip is negligible (transports/channel/pacer.h). This
// class estimates whether the previous round is still leaving, so that punctual peers never wait.
//
// Not thread-safe.
#pragma once

#include <deque>
#include <functional>
#include <optional>
#include <set>
#include <span>
#include <utility>

#include "base/clock.h"
#include "base/ids.h"

namespace gossamer {

class RoundPacer {
 public:
  // The methods of Channels (transports/channel.h) with these names.
  struct Links {
    std::function<bool(PeerId to)> is_sending_to;
    std::function<Duration(PeerId to)> round_trip;
  };

  // `clock` must outlive this object.
  RoundPacer(const Clock& clock, Links links) : clock_(clock), links_(std::move(links)) {}

  // Notes which rounds have arrived. Call it after each Channels::poll().
  void observe();
  // Whether a payload of `round` must wait before it goes to this peer. A receiver of the previous round
  // never waits, because its connection already keeps the order.
  bool holds(Round round, PeerId to);
  // REQUIRES: rounds are sent in ascending order.
  void count_send(Round round, std::span<const PeerId> to);
  // When the wait ends at the latest, if holds() has been true since the last observe().
  std::optional<Time> deadline() const { return deadline_; }

 private:
  struct SentRound {
    Round round = 0;
    Time began;                       // its first payload
    std::optional<Time> ended = {};   // when all its payloads were seen to have arrived
    std::set<PeerId> receivers = {};  // so far
    std::optional<Time> holds_next_until = {};
  };

  // Both are zero if they are unknown.
  struct Times {
    Duration sending{};  // for which a round occupies the NIC
    Duration round_trip{};
  };

  Times estimate() const;

  const Clock& clock_;
  const Links links_;
  std::deque<SentRound> recent_;  // the oldest first
  std::optional<Time> deadline_;
};

}  // namespace gossamer
