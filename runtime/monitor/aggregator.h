// Writes the results of a run, at the peer that is its recorder: the rows of all peers while they train, and
// at the end the summary and the page.  Each peer writes its own model.
//
// Training does not depend on a Recorder: no step of any peer waits for it.
//
// Belongs to one thread.
#pragma once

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
#include "runtime/metrics/jsonl.h"
#include "runtime/metrics/messages.h"
#include "runtime/metrics/records.h"
#include "runtime/report/status_line.h"
#include "topologies/topology.h"
#include "trainer/task.h"

namespace gossamer {

// The codec with the number that decides how many bytes it sends.
std::string describe_codec(const CompressionOptions& options);

class MetricsAggregator {
 public:
  // All references outlive the Recorder.  `out` may be empty: then nothing is written.
  MetricsAggregator(const RunConfig& run, const Topology& topology, std::size_t parameters, Log& log, std::string out,
           std::string transport);

  // Opens the files of rows.  With Start::resume those of another recorder, whose peers send theirs again, or
  // of an earlier part of the run stay, up to the step `last`.
  Result<> open(RecordWriter::Start start, std::uint64_t last = std::numeric_limits<std::uint64_t>::max());

  // A message of another peer.  Errors: corrupt.
  Result<> take_record(PeerId from, std::string_view bytes);
  Result<> take_summary(PeerId from, std::string_view bytes);

  // The steps that all peers have reported since the last call, each with the mean over all peers.
  std::vector<Status> intervals();

  // The peer will report no more; or it is back, `at` seconds after the common start.  Then its time and its
  // bytes are added to those of its earlier incarnations.
  void left(PeerId peer);
  void came(PeerId peer, double at);
  // The summaries of all present peers are in.
  bool complete() const;

  // Writes summary and page.  `result` is the evaluation of the mean model.  It is empty if the algorithm has
  // a hub; then the hub's summary has the result.  The bytes of the peers are those of the steps after
  // `from`. REQUIRES: complete().
  Result<RunSummary> finish(const std::optional<Evaluation>& result, std::optional<PeerId> hub,
                            std::size_t batch_size, std::uint64_t from);

 private:
  bool all_reported(std::uint64_t step) const;
  void settle(std::uint64_t step);
  void settle_complete();
  void settle_alone(PeerId from, messages::Record record);
  void write(IntervalRecord& row);

  const RunConfig& run_;
  const Topology& topology_;
  std::size_t parameters_;
  Log& log_;
  std::string out_;
  std::string transport_;
  std::size_t peers_;
  std::set<PeerId> absent_;
  std::map<PeerId, std::uint64_t> reported_;  // each peer's last step
  struct Counts {
    double seconds = 0;
    std::uint64_t bytes_sent = 0, bytes_received = 0;
  };
  std::map<PeerId, Counts> before_;     // what earlier incarnations of each peer had counted
  std::map<PeerId, Counts> until_now_;  // what each peer's last row says
  // By peer and step: what the rows of another recorder say.
  std::map<std::pair<PeerId, std::uint64_t>, Counts> found_;
  std::optional<std::uint64_t> settled_until_;
  std::vector<RecordWriter> writers_;
  std::map<std::uint64_t, std::map<PeerId, messages::Record>> steps_;  // not yet reported by all
  std::map<PeerId, messages::Record> latest_;                          // asynchronous: each peer's last one
  std::size_t rows_alone_ = 0;                                         // since the last of `settled_`
  std::vector<IntervalRecord> records_;                                // for the report
  std::vector<Status> settled_;
  std::string topology_svg_;
  std::map<PeerId, PeerSummary> summaries_;
  bool write_failed_ = false;
};

}  // namespace gossamer
