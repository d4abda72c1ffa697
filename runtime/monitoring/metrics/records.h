// The metrics behind peer-<rank>.jsonl, summary.json and the report. The JSON files use each_member().
// A new member also needs a field in metrics.proto.
#pragma once

#include <array>
#include <cmath>
#include <cstdint>
#include <limits>
#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/ids.h"
#include "runtime/group/data_plane/transfer_status.h"
#include "runtime/monitoring/metrics/accounts.h"

namespace gossamer {

inline constexpr double kUnknown = std::numeric_limits<double>::quiet_NaN();  // written as null

// The quality of a model on the test set.
struct Evaluation {
  double loss = 0;      // mean over the test set, without regularisation
  double accuracy = 0;  // fraction of correct predictions; NaN unless the task is classification
  std::uint64_t samples = 0;
  std::map<std::string, double> scalars = {};  // the metrics of a PyTorch task
};

// For each sending neighbour, in the order of their ranks: the rounds since its last payload.
using Staleness = std::vector<std::pair<PeerId, std::uint64_t>>;

// One per interval and peer. Counters are totals since the start of the run.
struct IntervalRecord {
  PeerId peer = 0;
  std::uint64_t step = 0;
  Round round = 0;  // rounds of gossip completed
  double epoch = 0;
  double seconds = 0;           // since training started
  double loss = kUnknown;       // mean training loss of the interval
  double test_loss = kUnknown;  // test loss of the local model; NaN if not evaluated
  double accuracy = kUnknown;
  double learning_rate = 0;
  double samples_per_s = 0;      // throughput during the interval
  std::uint64_t bytes_sent = 0;  // counted at the transport
  std::uint64_t bytes_received = 0;
  double correction_norm = kUnknown;  // 2-norm of the last mixing correction
  // sqrt(mean_i |x_i - average|^2), estimated from sketches
  double consensus_distance = kUnknown;
  Staleness staleness;
  std::map<std::string, double> scalars = {};  // logged by the training loop
  bool logged_only = false;                    // holds values that were logged in the middle of an interval
  // If a name was logged several times in this step: the values before the last one.
  std::map<std::string, std::vector<double>> earlier = {};
  bool excluded = false;  // the means over the peers leave it out; see ExchangeSession::exclude()

  // Returns the member or the entry of `scalars` that holds the logged value `name`. A new entry is NaN.
  double& logged_value(const std::string& name) {
    if (name == "test_loss") return test_loss;
    if (name == "accuracy") return accuracy;
    return scalars.try_emplace(name, kUnknown).first->second;
  }

  // Adds a logged value, and keeps the one that it replaces in `earlier`.
  void add(const std::string& name, double value) {
    double& last = logged_value(name);
    if (!std::isnan(last)) earlier[name].push_back(last);
    last = value;
  }

  // Calls `use(key, member)` for each numeric member, in file order.
  template <class Record, class Use>
  static void each_member(Record& record, Use&& use) {
    use("peer", record.peer);
    use("step", record.step);
    use("round", record.round);
    use("epoch", record.epoch);
    use("seconds", record.seconds);
    use("loss", record.loss);
    use("test_loss", record.test_loss);
    use("accuracy", record.accuracy);
    use("learning_rate", record.learning_rate);
    use("samples_per_s", record.samples_per_s);
    use("bytes_sent", record.bytes_sent);
    use("bytes_received", record.bytes_received);
    use("correction_norm", record.correction_norm);
    use("consensus_distance", record.consensus_distance);
  }
};

// With the setting `balance`, each record has this scalar: the peer's micro-batches over the mean of all
// peers.
inline constexpr char kBatchShareMetric[] = "batch_share";

// The record of a step has this scalar, with the value 1, if the script has replaced the graph.
inline constexpr char kTopologyChangedMetric[] = "topology_changed";

// Returns the weight of the record's loss in a mean over the peers. It is positive and finite.
inline double loss_weight_of(const IntervalRecord& record) {
  const auto share = record.scalars.find(kBatchShareMetric);
  if (share == record.scalars.end() || !std::isfinite(share->second) || share->second <= 0) return 1;
  return share->second;
}

// What a peer is doing. It is in exactly one phase at a time.
enum class RunPhase : std::uint8_t {
  starting,
  joining,
  loading,
  exact_start,
  training,
  evaluating,
  saving,
  finishing
};

inline constexpr std::array<std::string_view, 8> kRunPhaseNames = {
    "starting", "joining", "loading", "exact start", "training", "evaluating", "saving", "finishing"};

inline std::string_view phase_name(RunPhase phase) { return kRunPhaseNames[static_cast<std::size_t>(phase)]; }

// A peer's progress and current activity. Sent about once per second, even while the peer is blocked. The
// status line, the dashboard, `gossamer watch`, and the search for stalls and bottlenecks all read this
// record.
struct StatusReport {
  std::uint64_t step = 0;
  Round round = 0;               // rounds of gossip completed
  std::uint64_t bytes_sent = 0;  // totals of this incarnation
  std::uint64_t bytes_received = 0;
  double seconds = 0;                    // since training started
  double loss = kUnknown;                // mean since the last report; repeated if no step was taken
  double wait_s = 0;                     // total time blocked on neighbours
  double waiting_s = 0;                  // duration of the current wait, or 0
  std::vector<PeerId> waiting_for = {};  // neighbours that the current wait depends on
  std::map<PeerId, std::uint64_t> staleness = {};  // see Staleness
  std::map<PeerId, std::uint64_t> sent_to = {};    // payload bytes by neighbour

  RunPhase phase = RunPhase::training;
  std::uint64_t steps = 0;                     // the planned total; 0 if unknown
  double left_s = kUnknown;                    // including the finish; a lower bound in the exact start
  std::vector<TransferStatus> transfers = {};  // those that take more than ten seconds
  double idle_s = HUGE_VAL;                    // time since payload bytes last left or arrived
  double quiet_s = 0;  // how long this peer may now work without a report, although it is healthy

  // These describe the recent steps.
  double step_s = kUnknown;         // mean time of a step
  double compute_s = kUnknown;      // median time of its computation
  double waiting_share = kUnknown;  // fraction of the time that this peer was blocked
  double sending_share = 0;         // fraction in which a link carried its payloads, summed over its links
  double busiest_share = 0;         // the largest term of that sum
  PeerId busiest_link = 0;          // the receiver on that link

  // The weight of `loss` in a mean over the peers: the micro-batches of the last step with `balance`, or
  // else 1.
  std::uint32_t loss_weight = 1;

  Accounts accounts = {};  // the sender's own, or all that the aggregator knows

  // How long the peer has been waiting while no data has moved.
  double blocked_s() const { return std::fmin(waiting_s, idle_s); }

  // Calls `use(key, member)` for each numeric member.
  template <class StatusReport, class Use>
  static void each_member(StatusReport& status_report, Use&& use) {
    use("step", status_report.step);
    use("round", status_report.round);
    use("bytes_sent", status_report.bytes_sent);
    use("bytes_received", status_report.bytes_received);
    use("seconds", status_report.seconds);
    use("loss", status_report.loss);
    use("wait_s", status_report.wait_s);
    use("waiting_s", status_report.waiting_s);
    use("steps", status_report.steps);
    use("left_s", status_report.left_s);
    use("idle_s", status_report.idle_s);
    use("quiet_s", status_report.quiet_s);
    use("step_s", status_report.step_s);
    use("compute_s", status_report.compute_s);
    use("waiting_share", status_report.waiting_share);
    use("sending_share", status_report.sending_share);
    use("busiest_share", status_report.busiest_share);
    use("busiest_link", status_report.busiest_link);
    use("loss_weight", status_report.loss_weight);
  }
};

struct PeerSummary {
  PeerId peer = 0;
  std::string host;
  std::uint64_t steps = 0;
  Round rounds = 0;
  std::uint64_t samples = 0;  // size of this peer's data shard
  double loss = kUnknown;     // test loss of the final local model
  double accuracy = kUnknown;
  double distance = kUnknown;  // 2-norm of local model minus averaged model
  std::uint64_t bytes_sent = 0;
  std::uint64_t bytes_received = 0;
  double wall_s = 0;
  double compute_s = 0;                        // forward pass, backward pass and optimizer
  double wait_s = 0;                           // time spent waiting for neighbours
  std::map<std::string, double> scalars = {};  // the other results of the final models
  std::map<std::string, double> phases = {};   // seconds that the process has spent in each RunPhase
  std::string name = {};                       // from the topology file; may be empty
  bool shares_dataset = false;                 // see ResultsWriter::set_shares_dataset(); not in the file
  Accounts accounts = {};                      // the sender's own; not in the file
  bool excluded = false;                       // as in IntervalRecord, at the end of the run

  // Calls `use(key, member)` for each member before `scalars`, in file order.
  template <class Summary, class Use>
  static void each_member(Summary& summary, Use&& use) {
    use("peer", summary.peer);
    use("host", summary.host);
    use("steps", summary.steps);
    use("rounds", summary.rounds);
    use("samples", summary.samples);
    use("loss", summary.loss);
    use("accuracy", summary.accuracy);
    use("distance", summary.distance);
    use("bytes_sent", summary.bytes_sent);
    use("bytes_received", summary.bytes_received);
    use("wall_s", summary.wall_s);
    use("compute_s", summary.compute_s);
    use("wait_s", summary.wait_s);
  }
};

struct RunSummary {
  bool ended = true;  // false for a running or interrupted run
  std::string algorithm;
  std::string topology;
  std::string codec;
  std::string transport;
  std::uint64_t seed = 0;
  std::size_t parameters = 0;
  std::optional<PeerId> hub;          // parameter server whose model replaces the averaged model
  double mean_model_loss = kUnknown;  // test loss of the final averaged model
  double mean_model_accuracy = kUnknown;
  double consensus_distance = kUnknown;  // exact, from the final models
  double bytes_sent_per_peer = 0;        // mean over peers, counted at the transport
  // Baseline for a float32 ring all-reduce in every step: 2 (n-1)/n * 4N * steps
  double all_reduce_bytes_per_peer = 0;
  double wall_s = 0;
  double samples_per_s = 0;  // summed over peers
  std::vector<PeerSummary> peers;
  std::string speedup_estimate = {};  // one fact per line; see SpeedAdvisor
  std::string plan = {};              // see plan_table(); empty unless a script uses a tuned preset
  std::uint64_t first_step = 0;       // the time, traffic and records lack the steps up to this one
  JobSummary job = {};                // has no machines if the run has no accounts
  bool balanced = false;              // whether the setting `balance` has divided the steps
};

}  // namespace gossamer
