// Identifies stragglers from the status reports of all peers.
//
// A chain of blocked peers ends at the one that is slow, paused or disconnected. Only that peer is reported:
// "step 315: peers 3 and 5 are waiting for peer 4 (n3), last seen 6 s ago".
//
// A link that moves data is slow, and not stalled. Likewise, a peer is not reported while it does the work
// that it has announced (StatusReport::quiet_s), such as its usual computation or writing a checkpoint.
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
#include "runtime/monitoring/metrics/wording.h"

namespace gossamer {

class StallDetector {
 public:
  // A peer is stalled once it has waited for `timeout`. `self` is never reported as a straggler, because it
  // must be running to process reports.
  StallDetector(PeerId self, Duration timeout, Duration report_interval, PeerHosts hosts);

  void update(PeerId peer, const StatusReport& status_report, Time now);
  bool has_report(PeerId peer) const { return peers_.contains(peer); }
  void remove(PeerId peer) { peers_.erase(peer); }
  // Restarts deadlock_time(), because the peers may have been waiting for one that has now left or joined.
  void members_changed(Time now) { members_changed_ = now; }

  struct Stall {
    std::string text;                         // human-readable description
    std::optional<PeerId> slow;               // the main straggler; empty for a circular wait
    std::map<PeerId, std::uint64_t> waiting;  // blocked peers and their steps
    Time since;
  };
  // Returns the stall in progress, if any.
  std::optional<Stall> current(Time now) const;

  // Follows the blocked peers that `peer` waits for, directly or not, and returns those at the ends of these
  // chains. Empty unless `peer` is blocked, and for a circular wait.
  std::vector<PeerId> causes_of_wait(PeerId peer, Time now) const;

  // How long all peers have been blocked while no data has moved; 0 if any peer is running.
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
  };

  bool waits(const Received& received, Time now) const;
  bool is_busy(PeerId peer, Time now) const;
  std::string describe(PeerId peer, Time now) const;

  PeerId self_;
  Duration timeout_;
  Duration report_interval_;
  PeerHosts hosts_;
  std::map<PeerId, Received> peers_;
  std::optional<Stall> reported_;
  std::optional<Time> members_changed_;
  Time quiet_until_;
  Duration backoff_{};  // delay after the last message
};

}  // namespace gossamer
