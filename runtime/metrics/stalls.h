// Finds the peers that keep others waiting, from the pulses of all peers.
//
// A chain of peers that wait for each other ends at the peer that is slow, paused or cut off, and only that
// one is named: "round 315: peers 3 and 5 wait for peer 4 (n3), last heard 6 s ago".
//
// Has no clock and writes nothing.  Belongs to one thread.
#pragma once

#include <functional>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "base/clock.h"
#include "runtime/metrics/records.h"

namespace gossamer {

class StallDetector {
 public:
  // `self` is never named: a peer that hears of others waiting for it is at work again.  A peer is stalled
  // once it has waited for `deadline`.  `pulse` is the time between two pulses.  `host` names the machine of
  // a peer.
  StallDetector(PeerId self, Duration timeout, Duration status_report, std::function<std::string(PeerId)> host);

  void update(PeerId peer, const StatusReport& status_report, Time now);
  void remove(PeerId peer) { peers_.erase(peer); }

  struct Stall {
    std::string text;                 // which peer keeps which others waiting
    std::optional<PeerId> slow;       // the first one; empty: they wait in a circle
    std::map<PeerId, Round> waiting;  // those others, and their rounds
    Time since;
  };
  // What holds at this moment.
  std::optional<Stall> current(Time now) const;

  // How long all peers have waited for each other; 0 if one of them is at work.
  Duration standstill(Time now) const;

  struct Word {
    std::string text;
    bool over = false;  // the peers go on
  };
  // What is new and worth a line.  A stall that lasts is told again after a minute, then after two, four,
  // ...; so are stalls that come again and again.  If `only` is given, stalls by other peers are not told.
  std::optional<Word> next_message(Time now, std::optional<PeerId> only = {});

 private:
  struct Heard {
    StatusReport status_report;
    Time at;
  };

  bool waits(const Heard& heard, Time now) const;
  std::string describe(PeerId peer, Time now) const;

  PeerId self_;
  Duration deadline_, status_report_;
  std::function<std::string(PeerId)> host_;
  std::map<PeerId, Heard> peers_;
  std::optional<Stall> told_;
  Time quiet_until_;
  Duration quiet_{};  // after the last line
};

// "peer 3", "peers 3 and 5", "peers 1, 2 and 3", "peers 1, 2, 3 and 60 others".
std::string peer_list(const std::set<PeerId>& peers);

}  // namespace gossamer
