// Identifies stragglers from the status reports of all peers.
//
// A chain of blocked peers ends at the one that is slow, paused or disconnected. Only that peer is reported:
// "round 315: peers 3 and 5 are waiting for peer 4 (n3), last seen 6 s ago".
//
// Performs no I/O. Not thread-safe.
#pragma once

#include <functional>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "base/clock.h"
#include "runtime/monitoring/metrics/records.h"

namespace gossamer {

class StallDetector {
 public:
  // A peer is stalled once it has waited for `timeout`. `self` is never reported as a straggler, because it
  // must be running to process reports. `host` returns a peer's host name.
  StallDetector(PeerId self, Duration timeout, Duration report_interval,
                std::function<std::string(PeerId)> host);

  void update(PeerId peer, const StatusReport& status_report, Time now);
  bool has_report(PeerId peer) const { return peers_.contains(peer); }
  void remove(PeerId peer) { peers_.erase(peer); }
  // Restarts deadlock_time(), because the peers may have been waiting for one that has now left or joined.
  void members_changed(Time now) { members_changed_ = now; }

  struct Stall {
    std::string text;                 // human-readable description
    std::optional<PeerId> slow;       // the main straggler; empty for a circular wait
    std::map<PeerId, Round> waiting;  // blocked peers and their rounds
    Time since;
  };
  // Returns the stall in progress, if any.
  std::optional<Stall> current(Time now) const;

  // How long all peers have been blocked without sending a payload; 0 if any peer is running.
  Duration deadlock_time(Time now) const;

  struct Message {
    std::string text;
    bool over = false;  // the stall has ended
  };
  // Returns the next message to log. Long or recurring stalls are reported with exponential backoff. If
  // `only` is set, stalls caused by other peers are ignored.
  std::optional<Message> next_message(Time now, std::optional<PeerId> only = {});

 private:
  struct Received {
    StatusReport status_report;
    Time at;
    std::optional<Time> last_sent = {};  // the last report that showed new payloads during the current wait
  };

  bool waits(const Received& received, Time now) const;
  std::string describe(PeerId peer, Time now) const;

  PeerId self_;
  Duration timeout_;
  Duration report_interval_;
  std::function<std::string(PeerId)> host_;
  std::map<PeerId, Received> peers_;
  std::optional<Stall> reported_;
  std::optional<Time> members_changed_;
  Time quiet_until_;
  Duration backoff_{};  // delay after the last message
};

// Formats ranks as "peer 3", "peers 3 and 5" or "peers 1, 2, 3 and 60 others".
std::string peer_list(const std::set<PeerId>& peers);

}  // namespace gossamer
