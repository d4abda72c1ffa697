// One peer that trains a built-in task: a Session, a training loop, and a Reporter.
//
// `gossamer run` and `gossamer peer` run it in processes or threads, the simulator on virtual time.
//
// Belongs to one thread.
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <string>

#include "base/log.h"
#include "kernels/buffer.h"
#include "runtime/config/run_config.h"
#include "runtime/node/members.h"
#include "runtime/checkpoint/checkpoints.h"
#include "runtime/checkpoint/node_state.h"
#include "runtime/monitor/reporter.h"
#include "runtime/session/session.h"
#include "runtime/session/world.h"
#include "trainer/trainer.h"

namespace gossamer {

// `samples` is the size of the training set, or 0 for a task without data.  Then `task_steps_per_epoch` says
// how long an epoch is.
RunLength run_length(const TrainerOptions& options, std::size_t peers, std::uint64_t samples,
                     std::uint64_t task_steps_per_epoch);

// Makes steps take a given time.  Without a Pace, a step takes as long as it computes.
class StepThrottle {
 public:
  virtual ~StepThrottle() = default;
  virtual void begin() = 0;
  // Returns when this share of the step has passed.
  virtual void reach(double share) = 0;
  // So much time has passed in which the step did not compute.
  virtual void pause(Duration) = 0;
  // Once in each step, before it changes the model: this is the model after the last one.
  virtual void model_ready() {}
  // After the last step.
  virtual void end() {}
};

struct TrainingSetup {
  // Where the models and gradients lie: a CUDA device, and a stream of it for the task; empty: the host's
  // memory.
  std::optional<int> device;
  std::unique_ptr<Stream> stream = std::make_unique<Stream>();
  std::unique_ptr<Task> task;
  std::uint64_t samples = 0;  // in the whole training set
  std::uint64_t data = 0;     // hash of it and of the test set, which must be the same at all peers
  NodeMembers* node =
      nullptr;  // the processes that are one peer; the first has the results, the others no `out`
  bool checkpoints = false;  // save them in `out`, as the run file says
  bool resume = false;       // go on from the newest in `out`, if there is one
  // As in ReporterSetup.
  std::string out;
  std::function<Result<>(const DirectoryLock&)> prepare_out;
  std::function<Result<std::string>()> choose_out;  // Reporter::share_directory(); empty: `out` counts
  std::string transport = "";
  bool show_progress = false;
  std::function<bool()> interrupted;
  MakeObservers observe = {};
  std::unique_ptr<StepThrottle> throttle;                                                              // may be empty
  std::function<std::unique_ptr<Optimizer>(std::unique_ptr<Optimizer>)> wrap_optimizer;  // may be empty
};

class TrainingPeer final : private ModelState {
 public:
  using Join = std::function<Result<std::unique_ptr<Session>>(SessionOptions, Layout)>;

  // The references outlive it.
  TrainingPeer(const RunConfig& run, TrainingSetup setup, const Clock& clock, Log& log);

  // Returns when the run has ended for this peer.  The other peers are told why if that is before its time.
  // `options` are completed from the run file.
  Result<> run(SessionOptions options, const Join& join);

  // The model as it is now, where the peer trains.
  std::span<const float> local_model() const { return trainer_->model(); }
  std::uint64_t steps() const { return trainer_->steps(); }
  // What this peer did until its last step.
  PeerSummary summary() const { return reporter_->summary(); }
  const Session* session() const { return session_.get(); }
  double last_loss() const { return last_loss_; }
  const Task& task() const { return *setup_.task; }

 private:
  Evaluation evaluate(std::span<const float> model) { return setup_.task->evaluate(stream_, model, 0); }
  // ModelState
  Vector model() override { return vector(trainer_->model()); }
  std::uint64_t step() const override { return trainer_->steps(); }
  void set_step(std::uint64_t step) override { trainer_->set_step(step); }
  void save(Writer& writer) const override { trainer_->save(writer); }
  Result<> load(Reader& reader) override { return trainer_->load(reader); }

  // With the memory and the stream that it belongs to.
  Vector vector(std::span<float> floats) const {
    return {floats.data(), floats.size(), stream_.kind(), cuda_stream_};
  }

  Result<> compose();
  Result<> begin();
  Result<> train();
  bool over();
  Result<> look_ahead();
  Result<> save_state(Writer* training, Writer* exchange);
  Result<bool> save_if_due();
  bool interrupted();
  void compute_whole();
  Result<> compute_bucketed();
  Result<> settle_next();
  Result<> settle();
  bool lags();
  Result<> move();
  Result<> adapt_local_steps();
  void save_training(Writer& to) const;
  bool evaluates() const;
  void record(bool last);
  Result<> conclude();

  const RunConfig& run_;
  TrainingSetup setup_;
  const Clock& clock_;
  Log& log_;
  const std::string data_;  // a fingerprint
  Stream& stream_;
  void* cuda_stream_ = nullptr;  // the same for other libraries; null on the host

  std::unique_ptr<Topology> topology_;
  RunLength length_;
  double gradient_scale_ = 1;
  Buffer<float> first_model_;
  std::unique_ptr<Optimizer> optimizer_;
  std::unique_ptr<Trainer> trainer_;
  std::unique_ptr<Reporter> reporter_;
  std::unique_ptr<Session> session_;
  NodeState node_;
  std::unique_ptr<Checkpoints> checkpoints_;  // may be empty
  std::optional<Checkpoints::Due> due_;       // with several processes: after the next step
  double last_loss_ = 0;
  std::size_t unsettled_ = 0;           // parts of the last step, see Session::settle()
  Duration settling_{};                 // time that this took in the step under way
  bool records_later_ = false;          // once all of them are settled
  bool catches_up_ = false;             // leaves out gradients
  Round behind_ = 0;                    // how far it was behind its neighbours before this step
  std::uint64_t left_out_ = 0;          // so many
  double first_loss_ = 0, losses_ = 0;  // adapt_local_steps(): of the first time, and the sum since the last
};

}  // namespace gossamer
