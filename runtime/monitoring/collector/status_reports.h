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
  StatusReports(ExchangeSession& session, const Clock& clock, Duration stall);

  // Adds the loss of a step. NaN is ignored.
  void count_step(double loss);
  // Makes the next exchange() send a report immediately.
  void send_next_now() { next_ = {}; }

  // Sends a report if one is due, and returns the received reports, including the aggregator's own. Call it
  // between steps and while the session blocks. Errors: corrupt.
  Result<std::vector<std::pair<PeerId, StatusReport>>> exchange(std::uint64_t step, double since_start,
                                                                PeerId aggregator);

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
  StatusReport take(std::uint64_t step, double since_start);
  Result<> send(const StatusReport& report, PeerId aggregator);
  std::optional<PeerId> backup_of(PeerId aggregator) const;

  ExchangeSession& session_;
  const Clock& clock_;
  Duration every_;
  Time next_;
  std::uint32_t view_ = 0;        // of the last exchange()
  double loss_ = kUnknown;        // mean over `losses_` steps, or the last reported value
  std::uint64_t losses_ = 0;      // number of losses since the last report
  bool notified_backup_ = false;  // the backup was told that this peer is waiting for the aggregator
  StallDetector stalls_;
};

}  // namespace gossamer
