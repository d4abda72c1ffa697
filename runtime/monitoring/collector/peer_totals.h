// Adds up the time and the traffic of a peer, for its records and its summary.
//
// TrainingCounters measures only this process. A peer may also be a node: a group of processes that each
// exchange one slice of the model. This class adds the counters of the other processes, and keeps the totals
// as they were at the end of training.
//
// Not thread-safe.
#pragma once

#include <cstdint>
#include <optional>

#include "runtime/monitoring/collector/accountant.h"
#include "runtime/monitoring/collector/attached_session.h"
#include "runtime/monitoring/collector/reporter_setup.h"
#include "runtime/monitoring/collector/training_counters.h"

namespace gossamer {

// The combined counters of a node's other processes.
struct NodeCounts {
  std::uint64_t bytes_sent = 0;
  std::uint64_t bytes_received = 0;
  double correction_norm = 0;  // 2-norm of the last change to their slices by averaging with other peers
  std::uint64_t all_bytes_sent = 0;  // see PeerTotals::stats()
  std::uint64_t all_bytes_received = 0;
};

class PeerTotals {
 public:
  // The references must outlive this object.
  PeerTotals(const ReporterSetup& setup, const AttachedSession& session, const TrainingCounters& counters,
             Accountant& accountant)
      : setup_(setup), session_(session), counters_(counters), accountant_(accountant) {}

  // Returns TrainingCounters::total_stats(), except that `all_bytes_sent` and `all_bytes_received` cover the
  // whole life of this process.
  SessionStats stats() const;

  // Replaces the counters of the node's other processes. Later records and the summary combine them with
  // those of this process. They do not affect stats().
  void set_node_counts(const NodeCounts& others);
  // Like set_node_counts(), but affects only the Accountant.
  void account_for_node(const NodeCounts& others);
  // Gives the Accountant the current traffic of the session.
  void update_account_traffic();

  // Returns a record for `step` with the current time and traffic, or no value if no session is attached.
  std::optional<IntervalRecord> read_counters(std::uint64_t step) const;

  // Captures the training time and the waiting time for the summary.
  void stop_clock();
  // Captures the traffic for the summary. Call it after stop_clock() and ExchangeSession::finish(). The
  // result includes the rounds that were open at stop_clock(), so `last_rounds_wait` counts as training. It
  // includes nothing of the `discarded_bytes` that have arrived since.
  void stop_counters(Duration last_rounds_wait, std::uint64_t discarded_bytes);
  bool stopped() const { return final_stats_.has_value(); }
  // Discards what has been captured, because the peer has lost its session and may train again.
  void restart_counters() { final_stats_.reset(); }

  // Returns a summary with the current time and traffic, or with the captured ones if stopped().
  // REQUIRES: a session is attached.
  PeerSummary summary() const;

 private:
  const ReporterSetup& setup_;
  const AttachedSession& session_;
  const TrainingCounters& counters_;
  Accountant& accountant_;

  NodeCounts node_counts_;
  double final_seconds_ = 0;
  Duration final_waited_{};
  std::optional<SessionStats> final_stats_;
};

}  // namespace gossamer
