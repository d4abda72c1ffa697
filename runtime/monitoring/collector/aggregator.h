// Combines the metrics of all peers, and writes their records, the summary and the report.
//
// One peer of a run has a MetricsAggregator. Call open(), add the peers' messages as they arrive, and call
// finish() once complete() is true. The records of a step are held back until all members have reported it,
// because the consensus distance (how far the models are from their average) needs all their sketches.
// Asynchronous peers have no common steps. Their records are taken in the order of their times, in groups
// that have at most one of each peer, and the distance is that at the end of the group. A real run estimates
// it from each peer's latest sketch, whereas a simulation has observed it.
//
// A process that joins late counts its time and traffic from zero. The aggregator adds offsets, so that the
// files always show totals of the run.
//
// Does not communicate. Not thread-safe.
#pragma once

#include <deque>
#include <limits>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "base/clock.h"
#include "base/log.h"
#include "base/result.h"
#include "runtime/config/run_config.h"
#include "runtime/monitoring/metrics/incidents.h"
#include "runtime/monitoring/metrics/jsonl.h"
#include "runtime/monitoring/metrics/messages.h"
#include "runtime/monitoring/metrics/records.h"
#include "runtime/monitoring/report/status_line.h"
#include "topologies/topology.h"

namespace gossamer {

// Returns the algorithm's name. That of a custom one is the name of the run.
std::string describe_algorithm(const RunConfig& run);
// Returns the name of the run's first graph, and adds " (changed)" if the script has replaced it.
std::string describe_graph(const Topology& first, const std::vector<IntervalRecord>& records);
// Returns the codec's name and main parameter, such as "top-k, 1 %".
std::string describe_codec(const CompressionOptions& options);

class MetricsAggregator {
 public:
  // The references must outlive this object. If `out` is empty, no files are written.
  MetricsAggregator(const RunConfig& run, const Topology& topology, std::size_t parameters, Log& log,
                    std::string out, std::string transport);

  // Opens the record files. Start::resume keeps the rows up to step `last`, which a previous aggregator or
  // the run before a checkpoint wrote.
  Result<> open(RecordWriter::Start start, std::uint64_t last = std::numeric_limits<std::uint64_t>::max());

  // Copies the records up to `step`, and all incidents, from the directory of an earlier attempt. All peers
  // must count their time and traffic from that step. REQUIRES: `step` > 0, open() has started afresh, and
  // !has_new_records().
  Result<> continue_records(const std::string& attempt, std::uint64_t step);
  // Whether any peer has sent a record.
  bool has_new_records() const { return has_new_records_; }

  // Replaces the picture of the graph, in its file and in the report.
  Result<> draw(const Topology& graph);

  // Add a message from a peer. Resent records are ignored. Errors: diverged if models that must be identical
  // differ.
  Result<> add_record(PeerId from, messages::Record record);
  Result<> add_summary(PeerId from, PeerSummary summary);
  // Relates the clock of a peer that has joined late to that of the run, which now shows `at` seconds.
  void add_clock_reading(PeerId from, const messages::ClockReading& reading, double at);

  // Appends to the incident log. incidents() includes the entries that open() found on disk.
  void add_incident(const Incident& incident);
  const std::vector<Incident>& incidents() const { return incidents_; }
  // Converts a peer's training time, which lacks its absences, to the time since the start of the run.
  double run_seconds(PeerId peer, double peer_seconds) const;
  // Advances the offset of a peer that has joined late, if a record shows that the run is older than its
  // current `peer_seconds` imply. An aggregator would otherwise pass its lag on to the peers that join.
  void catch_up(PeerId peer, double peer_seconds);

  // Returns the steps that all peers have reported since the last call, averaged over the peers.
  std::vector<Status> intervals();
  // Returns the records that have been written since the last call, or that open() has found on disk.
  std::vector<IntervalRecord> take_new_records();

  // Writes the steps that only some peers have reported, because a stopped run gets no summaries.
  void flush();

  // Track the membership. No step waits for the records of a peer that has left.
  void left(PeerId peer);
  void rejoined(PeerId peer);
  // Whether all current members have sent their summaries.
  bool complete() const;

  // Writes the summary and the report. `result` is the evaluation of the averaged model; with a parameter
  // server it is empty and the server's summary is used. The peers have counted from step `from`.
  // `accounts` are those of all processes, and `advice` is JobSummary::advice.
  // REQUIRES: complete().
  Result<RunSummary> finish(const std::optional<Evaluation>& result, std::optional<PeerId> hub,
                            std::size_t batch_size, std::uint64_t from, const std::string& speedup_estimate,
                            const std::string& plan, const Accounts& accounts, const std::string& advice);

 private:
  Result<> open_files(RecordWriter::Start start, std::uint64_t last);
  std::uint64_t first_covered_step(std::uint64_t counted_from) const;
  void learn_offsets(const IntervalRecord& row);
  void convert_to_totals(IntervalRecord& row);
  bool all_reported(std::uint64_t step);
  void complete_step(std::uint64_t step);
  void complete_ready_steps();
  bool all_passed(double seconds);
  void take_ready_async_records();
  void add_to_group(messages::Record record);
  void complete_first_group();
  void drop_staleness(IntervalRecord& row);
  void write(IntervalRecord& row);

  const RunConfig& run_;
  const Topology& topology_;
  std::size_t parameters_;
  Log& log_;
  std::string out_;
  std::string transport_;
  std::size_t peers_;
  std::set<PeerId> absent_;
  std::size_t awaited_ = 0;  // the peer at which a search for missing records has stopped, and begins again
  std::map<PeerId, std::uint64_t> reported_;  // each peer's last step
  struct Counts {
    double seconds = 0;
    std::uint64_t bytes_sent = 0;
    std::uint64_t bytes_received = 0;
  };
  std::map<PeerId, Counts> before_;     // the offsets to add to each peer's own counters
  std::map<PeerId, double> joined_at_;  // see ClockReading
  // Cumulative counters. latest_totals_ holds those of each peer's most recent row. existing_totals_ holds
  // those of the rows that open() found on disk, by peer and step.
  std::map<PeerId, Counts> latest_totals_;
  std::map<std::pair<PeerId, std::uint64_t>, Counts> existing_totals_;
  std::optional<std::uint64_t> first_existing_step_;  // of the rows that open() found on disk
  std::optional<std::uint64_t> completed_until_;
  std::vector<RecordWriter> writers_;
  std::map<std::uint64_t, std::map<PeerId, messages::Record>> steps_;  // steps that await more records
  // For asynchronous runs.
  struct RecordGroup {
    std::uint64_t step = 0;  // of its first record
    std::map<PeerId, messages::Record> records = {};
    std::vector<IntervalRecord> logged = {};  // without a sketch; each follows its peer's record
  };
  std::multimap<double, messages::Record> unordered_;  // by time; an earlier record may yet arrive
  std::deque<RecordGroup> groups_;                     // that may get more records
  std::map<PeerId, messages::Record> latest_;          // each peer's most recent one in a complete group
  std::size_t async_rows_ = 0;                         // sketches since the last completed interval

  std::vector<IntervalRecord> records_;  // all rows, kept for the HTML report, without their staleness
  std::size_t taken_records_ = 0;        // see take_new_records()
  std::vector<Incident> incidents_;
  std::vector<Status> completed_;
  std::map<PeerId, double> accuracies_;  // logged in the middle of an interval; shown at its end
  std::string topology_svg_;
  std::map<PeerId, PeerSummary> summaries_;
  bool has_new_records_ = false;
  bool has_heard_neighbours_ = false;  // a row has listed a sender
  bool write_failed_ = false;
  Result<> replica_status_;
};

}  // namespace gossamer
