// One peer of a run in lockstep.
//
// It takes the local step of a real peer (trainer/local_step.h), with the same checks for divergence and the
// same remedies. It stands in for the Worker and the session around those, and never waits: LockstepRun calls
// one part of a step for all peers before the next.
//
// Different groups of peers (peer_threads.h) may make the same call at the same time.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "gossip/vector_io.h"
#include "runtime/group/data_plane/stability.h"
#include "runtime/group/data_plane/update_guard.h"
#include "runtime/monitoring/collector/reporter_setup.h"
#include "runtime/session/exchange/update_copy.h"
#include "runtime/state/state_guard.h"
#include "simulator/lockstep/rounds.h"
#include "simulator/model_evaluator.h"
#include "trainer/local_step.h"

namespace gossamer::sim {

class LockstepPeer;

// What the peers of a run have in common.
struct Cohort {
  const RunConfig& run;  // with the choices of its plan
  const Recommend& recommend;
  RunLength length;
  LockstepRounds& rounds;
  Log& log;
  Stability::Warn warn;  // must be thread-safe
  LocalGroup node = {};
  ShareHistory shares{{ShareChange()}};
  std::vector<std::unique_ptr<LockstepPeer>> peers = {};  // by rank
};

class LockstepPeer final : private UpdateHost, private MonitoredPeer {
 public:
  // `cohort` and `stream` must outlive this object. `model` and the state of `optimizer` are in its memory.
  LockstepPeer(const Cohort& cohort, PeerId rank, std::unique_ptr<Task> task,
               std::unique_ptr<Optimizer> optimizer, std::span<const float> model, Stream& stream);

  // The parts of a run, in order. All errors are `diverged`.

  Result<> start();
  // Computes the micro-batch `index` of the step.
  Result<> add_batch(std::uint32_t index);
  // Clips the gradient, and lets the algorithm correct it.
  Result<> prepare_gradient();
  // The vector for this step's round: the model, or else a gradient, which update() then uses.
  std::span<float> published();
  // Updates the model, and prepares it for the step's round if that mixes models.
  Result<> update();
  // Call after the round, or after update() if that has come later.
  void end_step();
  // After the last step: applies the result that is outstanding, and judges the final model.
  Result<> drain();
  Result<> finish();

  // Whether this peer applies the result of the step's round only later.
  bool delays_round() const;
  // The bytes of the requests and answers with which it has measured a spike since the last call.
  std::uint64_t take_spike_bytes() { return std::exchange(spike_bytes_, 0); }

  Task& task() const { return *task_; }
  Trainer& trainer() { return trainer_; }
  UpdateStatistics& statistics() { return statistics_; }
  Stability& stability() { return stability_; }
  std::span<float> model() { return model_.span(); }
  RecentLoss& recent_loss() { return recent_loss_; }
  PeerModel view() const { return {model_.span(), task_.get(), recent_loss_.mean()}; }
  // Gives `record` the means of the loss and of the update rule's metrics since the last call.
  void end_interval(IntervalRecord& record);

 private:
  struct Mean {
    double sum = 0;
    double count = 0;

    void add(double value) {
      sum += value;
      ++count;
    }
  };

  // UpdateHost
  const RunConfig& config() const override { return cohort_.run; }
  const ExchangeOptions& planned_options() const override { return cohort_.run; }
  SynchronizationOptions schedule() const override { return cohort_.run.synchronization; }
  const LocalGroup& node() const override { return cohort_.node; }
  PeerId rank() const override { return rank_; }
  bool reports_for_run() const override { return rank_ == 0; }
  Log& log() const override { return cohort_.log; }
  void log_metric(std::string_view name, double value) override { metrics_[std::string(name)].add(value); }
  std::uint64_t steps() const override { return position_.step; }
  std::size_t member_count() const override { return cohort_.peers.size(); }
  std::size_t sampled_member_count() const override { return cohort_.peers.size(); }
  bool in_exact_start() const override { return position_.step < cohort_.run.synchronization.exact_steps; }
  bool exchanges_gradients() const override { return rounds_.traits().exchanges == Exchanges::gradient; }
  bool balanced() const override { return false; }
  const ShareHistory& shares() const override { return cohort_.shares; }
  bool optimizer_average_due() const override { return false; }
  bool sees_update() const override;
  std::uint32_t fragments_in_step() const override { return 1; }
  Result<> begin_update(std::span<const MomentumRange> momentum) override;
  Result<> end_update(std::span<const TensorUpdate> updates) override;
  Result<> offer_gradient(const std::string&, std::span<const float>) override { return {}; }
  Result<double> measure_mean_gradient(double estimate) override;
  Result<> enter_barrier() override { return {}; }

  // MonitoredPeer
  std::size_t model_size() const override { return model_.size(); }
  bool is_excluded() const override { return false; }
  Rounds rounds() const override;
  std::vector<float> checked_magnitudes() const override;
  std::vector<double> scales() const override { return weights_.scales(); }
  Round sample_model(std::span<float> sample) override;
  void announce_stage(std::uint8_t stage) override { rounds_.announce_stage(rank_, stage); }

  Result<> check_weights();
  Result<> check_optimizer();
  Result<> begin_round(double lr);

  const Cohort& cohort_;
  LockstepRounds& rounds_;
  const PeerId rank_;
  Stream& stream_;
  const std::unique_ptr<Task> task_;
  const std::unique_ptr<Optimizer> optimizer_;
  Buffer<float> model_;
  Trainer trainer_;
  SessionPosition position_;
  UpdateStatistics statistics_{kLocalStepArrival};
  LocalStep step_;
  UpdateCopy update_;
  UpdateGuard weights_;
  StateGuard state_;
  Stability stability_;
  Buffer<float> delayed_gradient_;  // the previous step's, if the run exchanges it with a delay
  VectorSwap swap_;
  bool is_at_midpoint_ = false;
  std::uint64_t spike_bytes_ = 0;

  double loss_ = 0;  // the sum over the step's micro-batches
  RecentLoss recent_loss_;
  Mean interval_loss_;
  std::map<std::string, Mean> metrics_;
};

}  // namespace gossamer::sim
