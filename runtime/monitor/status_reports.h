// Signs of life.  Every second each peer tells the recorder what it does, also while it waits; so the
// recorder knows which peer keeps the others waiting.
//
// A recorder that keeps others waiting cannot say so itself.  The lowest member beside it, its deputy, hears
// from the recorder and from the peers that wait for it.
//
// Belongs to one thread.
#pragma once

#include <optional>
#include <utility>
#include <vector>

#include "base/clock.h"
#include "base/result.h"
#include "runtime/metrics/records.h"
#include "runtime/metrics/stalls.h"
#include "runtime/session/session.h"

namespace gossamer {

// The time between two pulses of a peer.
Duration status_report_interval(std::size_t peers);

class StatusReports {
 public:
  // Both references outlive it.  A peer that has waited for `stall` is stalled.
  StatusReports(Session& session, const Clock& clock, Duration stall);

  // A step has been taken.  `loss` may be unknown.
  void took(double loss);
  // The next exchange() sends, whatever the time.
  void hurry() { next_ = {}; }

  // Call it between steps and while the session waits.  Sends this peer's pulse when it is due, and returns
  // those that have come: at the recorder of all peers, its own included.  Errors: corrupt.
  Result<std::vector<std::pair<PeerId, StatusReport>>> exchange(std::uint64_t step, double since_start,
                                                         PeerId aggregator);

  // At the recorder; and at its deputy, which hears and tells only of peers that wait for the recorder.
  std::optional<StallDetector::Word> stalls(PeerId aggregator) {
    return stalls_.next_message(clock_.now(), aggregator == session_.rank() ? std::nullopt : std::optional(aggregator));
  }
  Duration standstill() const { return stalls_.standstill(clock_.now()); }
  void gone(PeerId peer) { stalls_.remove(peer); }

 private:
  StatusReport take(std::uint64_t step, double since_start);
  std::optional<PeerId> deputy_of(PeerId aggregator) const;

  Session& session_;
  const Clock& clock_;
  Duration every_;
  Time next_;
  double loss_ = kUnknown;    // mean of `losses_` steps, or that of the last pulse
  std::uint64_t losses_ = 0;  // since the last pulse
  bool told_deputy_ = false;  // that this peer waits for the recorder
  StallDetector stalls_;
};

}  // namespace gossamer
