// Ends the reporting of a run. Each peer sends its totals, the summary, to the aggregator: the peer that
// writes the run's files. That writes summary.json and report.html, and then tells the others to leave.
//
// Not thread-safe.
#pragma once

#include <string>

#include "runtime/monitoring/collector/metrics_logger.h"
#include "runtime/monitoring/collector/peer_totals.h"
#include "runtime/monitoring/collector/speed_advisor.h"
#include "runtime/monitoring/collector/status_publisher.h"

namespace gossamer {

class ResultsWriter {
 public:
  // The references must outlive this object.
  ResultsWriter(const RunConfig& run, const ReporterSetup& setup, const AttachedSession& session,
                const Accountant& accountant, PeerTotals& totals, const IntervalMetrics& intervals,
                const ProgressTracker& progress, MetricsDelivery& delivery, AggregatorRole& aggregator,
                StatusPublisher& status, const SpeedAdvisor& advisor, MetricsLogger& records, Log& log);

  // Declares whether one dataset is dealt out to all peers. Unequal numbers of steps then deserve no warning.
  void set_shares_dataset(bool shares) { shares_dataset_ = shares; }

  // Returns this peer's totals: the current values before PeerTotals::stop_counters(), and the captured ones
  // afterwards. Returns a default-constructed summary if no session is attached.
  PeerSummary summary() const;

  // Returns the table of the session's plan, with the names of the peers.
  std::string describe_plan(const ExchangeSession& session) const;

  // Sends the open record and this peer's summary, and blocks until the aggregator has received the summaries
  // of all members and written the results. Every member must call it, in one process, once the final model
  // is on disk. It creates no record for an unfinished interval.
  //
  // Returns the errors of the session and of Reporter::waiting(). A failure to write is only logged.
  Result<> write(const FinalResults& results);

  // Takes the place of write() in a run that is stopped early. On the aggregator, writes the records that
  // have arrived; on other peers, does nothing. Call it after ExchangeSession::leave(), which waits for the
  // messages of all peers. Errors are only logged.
  void write_last_records();

  // Whether this peer has written the results, or has heard that another one has.
  bool written() const { return results_written_; }
  // Tells all other peers that the results are written.
  Result<> announce_written();

 private:
  void receive_written();

  const RunConfig& run_;
  const ReporterSetup& setup_;
  const AttachedSession& session_;
  const Accountant& accountant_;
  PeerTotals& totals_;
  const IntervalMetrics& intervals_;
  const ProgressTracker& progress_;
  MetricsDelivery& delivery_;
  AggregatorRole& aggregator_;
  StatusPublisher& status_;
  const SpeedAdvisor& advisor_;
  MetricsLogger& records_;
  Log& log_;

  bool shares_dataset_ = false;
  bool results_written_ = false;
};

}  // namespace gossamer
