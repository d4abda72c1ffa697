// The metrics behind peer-<rank>.jsonl, summary.json and the report. The JSON files use each_member().
// A new member also needs a field in metrics.proto.
#pragma once

#include <cmath>
#include <cstdint>
#include <limits>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "base/ids.h"

namespace gossamer {

inline constexpr double kUnknown = std::numeric_limits<double>::quiet_NaN();  // written as null

// The quality of a model on the test set.
struct Evaluation {
  double loss = 0;      // mean over the test set, without regularisation
  double accuracy = 0;  // fraction of correct predictions; NaN unless the task is classification
  std::uint64_t samples = 0;
};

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
  std::map<PeerId, std::uint64_t> staleness;   // by sending neighbour: rounds since its last payload
  std::map<std::string, double> scalars = {};  // logged by the training loop
  bool logged_only = false;                    // holds values that were logged in the middle of an interval
  // If a name was logged several times in this step: the values before the last one.
  std::map<std::string, std::vector<double>> earlier = {};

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

// A peer's current activity. Sent about once per second, even while the peer is blocked.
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
  std::map<PeerId, std::uint64_t> staleness = {};  // as in IntervalRecord
  std::map<PeerId, std::uint64_t> sent_to = {};    // payload bytes by neighbour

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

  // Calls `use(key, member)` for each member but `scalars`, in file order.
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
  std::string speedup_estimate = {};  // see SpeedupEstimate::text()
  std::uint64_t first_step = 0;       // the time, traffic and records lack the steps up to this one
};

}  // namespace gossamer
