// Opens the edges of a time-varying graph before the rounds that use them.
//
// The first payload on an edge needs a connection and a mailbox, which take several network trips to set up.
// In a random graph nearly every edge is new, so every round would pay for these trips.
//
// Not thread-safe.
#pragma once

#include <cstdint>

#include "gossip/view_schedule.h"
#include "transports/channel.h"

namespace gossamer {

class EdgeOpener {
 public:
  // A round lasts at least one network trip. A connection over TCP with TLS takes about six.
  static constexpr Round kRoundsAhead = 8;

  // `hops` is the number of graphs that a round uses. The references must outlive this object.
  EdgeOpener(const ViewSchedule& views, std::uint32_t hops, Channels& channels)
      : views_(views), hops_(hops), channels_(channels) {}

  // Connects to the neighbours of the kRoundsAhead rounds from `next` on. If the mailbox pool has room for
  // all peers, the senders also get their mailboxes. Otherwise Channels::set_active_senders() grants these,
  // one round ahead.
  void open_from(Round next);

 private:
  void open(Round round);

  const ViewSchedule& views_;
  const std::uint32_t hops_;
  Channels& channels_;
  Round first_unopened_ = 0;
};

}  // namespace gossamer
