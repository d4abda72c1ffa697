// The training loop for built-in tasks, on top of a Worker.
//
// `gossamer run` and `gossamer peer` run it in processes or threads, and the simulator in virtual time. Not
// thread-safe.
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <string>

#include "base/log.h"
#include "gossip/update/update_statistics.h"
#include "kernels/buffer.h"
#include "runtime/config/run_config.h"
#include "runtime/worker/update/worker_update_host.h"
#include "runtime/worker/worker.h"
#include "trainer/local_step.h"
#include "trainer/tasks.h"
#include "trainer/trainer.h"

namespace gossamer {

// `samples` is the size of the training set. For tasks without data it is 0, and `task_steps_per_epoch`
// defines an epoch.
RunLength run_length(const TrainerOptions& options, std::size_t peers, std::uint64_t samples,
                     std::uint64_t task_steps_per_epoch);

// Stretches steps to a given duration, to emulate slower hardware.
class StepThrottle {
 public:
  virtual ~StepThrottle() = default;
  // Begins a step with `workload` times the nominal number of batches.
  virtual void begin(double workload) = 0;
  // Blocks until the given fraction of the step's duration has elapsed.
  virtual void reach(double share) = 0;
  // Excludes time spent waiting from the step's duration.
  virtual void pause(Duration) = 0;
  // Called once per step, when the previous step's model is complete and not yet modified.
  virtual void model_ready() {}
  // Called after the last step.
  virtual void end() {}
  // Called in the middle of writing this peer's local model, or the final model.
  virtual void writing_model(bool /*is_final*/) {}
};

struct TrainingSetup {
  // The CUDA device and stream for the model and gradients. Default: the host.
  std::optional<int> device;
  std::unique_ptr<Stream> stream = std::make_unique<Stream>();
  std::unique_ptr<Task> task;
  std::uint64_t samples = 0;             // size of the full training set
  std::uint64_t data = 0;                // hash of the training and test sets; must be equal on all peers
  bool checkpoints = false;              // save checkpoints in `out` as configured
  bool resume = false;                   // resume from the newest checkpoint in `out`, if any
  bool synchronous_checkpoints = false;  // as in WorkerOptions
  // As in ReporterSetup.
  std::string out;
  std::function<Result<>(const DirectoryLock&)> prepare_out;
  std::function<Result<std::string>()> choose_out;  // see WorkerOptions::choose_output_dir
  bool show_progress = false;
  std::function<bool()> interrupted;
  MakeObservers observe = {};
  // Optional. Slows down steps to emulate other hardware.
  std::unique_ptr<StepThrottle> throttle;
  // Lets the throttle's time pass between requesting a gradient and fetching it. Only for virtual time.
  bool defers_gradients = false;
  ConsensusObserver* consensus_observer = nullptr;  // as in WorkerOptions
  std::function<std::unique_ptr<Optimizer>(std::unique_ptr<Optimizer>)> wrap_optimizer;  // optional
};

class TrainingPeer final : private TrainingState {
 public:
  using Join = WorkerOptions::Join;

  // The references must outlive this object.
  TrainingPeer(const RunConfig& run, TrainingSetup setup, const Clock& clock, Log& log);

  // Trains until the run ends, and reports any error to the other peers. `options` is completed from the
  // config. `join` is as in WorkerOptions.
  Result<> run(SessionOptions options, const Join& join = {});

  // The current model, in the memory of the training device.
  std::span<const float> local_model() const { return trainer_->model(); }
  std::uint64_t steps() const { return trainer_->steps(); }
  // This peer's totals up to its last step.
  PeerSummary summary() const { return worker_->reporter().results().summary(); }
  const std::string& speedup_estimate() const;  // see SpeedAdvisor::final_speedup_estimate()
  const ExchangeSession* session() const {
    return worker_ && worker_->joined() ? &worker_->session() : nullptr;
  }
  double last_loss() const { return last_loss_; }
  double last_weight() const { return last_weight_; }  // of that loss in a mean over the peers
  bool saved_for_exit() const;                         // see Checkpointer
  Task& task() const { return *setup_.task; }
  // The evaluation of local_model() on the whole test set, if the end of the run has needed one.
  const std::optional<Evaluation>& final_evaluation() const { return final_evaluation_; }

 private:
  // TrainingState
  Vector model() override { return vector(trainer_->model()); }
  void step_restored(std::uint64_t step) override { trainer_->set_step(step); }
  Result<> update_model() override { return wait_pending_buckets(); }
  Result<std::vector<StateMagnitude>> measure() override;
  UpdateStatistics* update_statistics() override { return &statistics_; }
  Result<StateDict> save(bool with_parameters) override;
  Result<std::uint64_t> saved_bytes() override;
  void release() override { saved_ = {}; }
  bool can_save() const override { return trainer_->can_save() && pending_buckets_ == 0; }
  Result<> load(const StateDict& state, StateSource source) override;
  std::vector<StateTensor> moment_tensors();
  Result<> load_moments(const StateDict& state);
  Result<> load_buffers(const StateDict& state);

  // Wraps `floats` in a Vector with the memory kind and stream of the training device.
  Vector vector(std::span<float> floats) const {
    return {floats.data(), floats.size(), stream_.kind(), cuda_stream_};
  }

  Result<> build_trainer();
  Result<> begin();
  Result<> train();
  bool is_done();
  Result<> between_steps();
  bool interrupted();
  Result<> reduce_and_apply_gradient(double lr);
  void compute_batches();
  Result<> compute_bucketed();
  Result<> wait_next_bucket();
  Result<> wait_pending_buckets();
  Result<> update_and_exchange(Duration compute_time);
  Result<> average(std::span<float> values);
  Result<> adapt_local_steps();
  Result<> average_optimizer_state();

  bool evaluation_due() const;
  Result<> log_evaluation();
  Result<> log_initial_evaluation();
  Result<> record();
  Result<> record_or_defer();
  Result<TensorSource> tensors(std::span<const float> model, ModelKind kind);
  Result<> finish();

  const RunConfig& run_;
  TrainingSetup setup_;
  const Clock& clock_;
  Log& log_;

  Stream& stream_;
  void* cuda_stream_ = nullptr;  // native handle of `stream_`; null on the host

  RunLength length_;
  Buffer<float> initial_model_;
  std::unique_ptr<Optimizer> optimizer_;
  UpdateStatistics statistics_{kLocalStepArrival};
  std::optional<WorkerUpdateHost> update_host_;
  std::optional<LocalStep> step_;  // set while training
  std::unique_ptr<Trainer> trainer_;
  std::unique_ptr<Worker> worker_;
  // These two back the result of save().
  Writer saved_;
  std::string copied_names_;
  std::optional<Time> stop_requested_;
  std::optional<Evaluation> final_evaluation_;
  double last_loss_ = 0;
  double last_weight_ = 1;
  std::size_t pending_buckets_ = 0;  // unfinished buckets of the last step; see BucketExchange::wait_bucket()
  Duration bucket_wait_{};           // time spent in wait_bucket() during this step
  bool record_deferred_ = false;     // record once the pending buckets are complete
  double first_loss_ = 0, losses_ = 0;  // AdaComm: first interval's mean and current interval's sum
};

}  // namespace gossamer
