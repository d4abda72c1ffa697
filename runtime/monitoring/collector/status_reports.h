// Sends periodic status reports to the metrics aggregator, which uses them to identify stragglers.
//
// The aggregator cannot report that it is the straggler itself. The lowest-ranked other member therefore acts
// as a backup, and receives the reports of the aggregator and of the peers that wait for it.
//
// Not thread-safe.
#pragma once

#include <optional>
#include <utility>
#include <vector>

#include "base/clock.h"
#include "base/result.h"
#include "runtime/monitoring/metrics/records.h"
#include "runtime/monitoring/metrics/stalls.h"
#include "runtime/session/session.h"

namespace gossamer {

// The interval between two reports of a peer.
Duration status_report_interval(std::size_t peers);

class StatusReports {
 public:
  // The references must outlive this object. A peer that has waited for `stall` is stalled.
  StatusReports(ExchangeSession& session, const Clock& clock, Duration stall, PeerHosts hosts);

  // Sends this peer's report. Call it every status_report_interval().
  void send(const StatusReport& report, PeerId aggregator);
  // Returns the reports that have arrived. Call it between steps and while the session blocks. Errors:
  // corrupt.
  Result<std::vector<std::pair<PeerId, StatusReport>>> receive();
  // On the aggregator: the latest report of each member, including its own.
  const std::map<PeerId, StatusReport>& latest() const { return latest_; }

  // A peer knows only which neighbours it waits for, but these may in turn wait for others. The aggregator
  // calls this with each received report, and so tells the sender of a long wait who causes it.
  void explain_wait(PeerId peer, const StatusReport& report);
  // Returns the peers that cause the wait in this peer's report, or else its `waiting_for`.
  std::vector<PeerId> causes_of_wait(const StatusReport& own) const;

  // Returns the next stall message. The backup reports only stalls that the aggregator causes.
  std::optional<StallDetector::Message> stalls(PeerId aggregator) {
    if (aggregator == session_.group().rank()) return stalls_.next_message(clock_.now());
    return stalls_.next_message(clock_.now(), aggregator);
  }
  // How long all members have been blocked. Zero while the run is paused with fewer than `min_peers`.
  Duration deadlock_time(std::size_t min_peers) const;
  // Forgets the last report of a peer that has left the run.
  void gone(PeerId peer);

 private:
  void add(PeerId peer, const StatusReport& report);
  std::optional<PeerId> backup_of(PeerId aggregator) const;

  ExchangeSession& session_;
  const Clock& clock_;
  std::uint32_t view_ = 0;        // of the last receive()
  bool notified_backup_ = false;  // the backup was told that this peer is waiting for the aggregator
  StallDetector stalls_;
  std::map<PeerId, StatusReport> latest_;
  bool is_aggregator_ = false;       // at the last send()
  std::vector<PeerId> explanation_;  // from the aggregator's explain_wait()
  Time explained_at_;
};

}  // namespace gossamer
