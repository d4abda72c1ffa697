// The life cycle of one training process, which all front ends share. docs/checkpoints.md describes it.
//
//   worker.join();
//   worker.start(state);
//   worker.checkpoints().claim(directory);
//   worker.checkpoints().resume(directory);
//   worker.progress().set_total(total);
//   for (;;) {
//     if (!*worker.between_steps()) return worker.leave();  // stopped on request
//     if (worker.progress().step() >= total) break;
//     worker.begin_step();
//     ...                                                   // backward pass, session().gradient(), optimizer
//     worker.step(lr, loss);
//   }
//   worker.finish(options);
//   worker.leave();
//
// The worker runs the steps, and delegates the rest to a JobProgress, a Checkpointer, a Recovery and a
// Finalizer.
//
// Call abort() after an error. All processes of a multi-process peer make the same calls. Not thread-safe.
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <string>

#include "runtime/checkpoint/safetensors.h"
#include "runtime/config/run_config.h"
#include "runtime/monitoring/collector/reporter.h"
#include "runtime/node/local_group.h"
#include "runtime/session/session.h"
#include "runtime/worker/training_state.h"

namespace gossamer {

class Checkpointer;
class EvaluationObserver;
class Evaluator;
class Finalizer;
class JobProgress;
class Node;
class PeerContext;
class Recovery;

struct WorkerOptions {
  using Join = std::function<Result<std::unique_ptr<ExchangeSession>>(SessionOptions, Layout)>;

  SessionOptions session;  // the worker fills in `exchange`, `observer` and `log`
  Layout layout;           // tensor names and shapes of TrainingState::model()
  Join join = {};          // default: ExchangeSession::join()
  LocalGroup local_group = {};
  // If model() is this process's slice of the peer's vector: the size of the full vector. Otherwise 0.
  std::size_t full_size = 0;
  // If set, model() is the full vector, and the worker slices and gathers it. See use_node().
  Node* node = nullptr;
  ReporterSetup reporter = {};
  // Called on rank 0 after the rendezvous to create the output directory. Default: use `reporter.out`.
  std::function<Result<std::string>()> choose_output_dir = {};
  bool synchronous_checkpoints = false;  // see CheckpointCommitter::make_synchronous()
  std::string data_fingerprint = {};     // identifies the dataset; must match when resuming
  // If set, step(), check_model() and finish() return the errors that rejoin() can repair, instead of calling
  // it.
  bool caller_rejoins = false;
  EvaluationObserver* evaluation_observer = nullptr;  // optional; outlives the worker
  bool overwrite = false;                             // the user has asked to replace a finished run
  bool starts_with_dry_run = false;  // the program may be slow until its first step ends; see recovery.h
};

// Makes the worker one process of `node`, which must outlive it. `options` must have the full layout and the
// node's rank. The caller passes gradients and averages through the node. Errors: see Node::slice().
Result<> use_node(Node& node, WorkerOptions& options);

// For loops that have work of their own in the middle of step().
struct StepOptions {
  std::optional<Duration> compute_time = {};  // default: the time since the last step
  // Called once the exchange has succeeded and the step is counted, before the state is checked.
  std::function<Result<>()> after_exchange = {};
  // Called when a record is due. It may log() first, and calls Worker::record() then or later.
  std::function<Result<>()> record = {};
};

enum class ModelKind : std::uint8_t { local, final };

// How finish() reaches the parts of the model that only the front end knows. The callbacks are optional, run
// in this order, and may use the session's collectives. Up to the local model's `tensors`, they run again if
// the peer has to rejoin.
struct FinishOptions {
  double lr = 0;  // for the rounds that slower peers still need
  // Called when all peers have taken their last step.
  std::function<Result<>()> after_rounds = {};
  // Tests the model for the report. If it fails, the final model is saved before finish() returns the error.
  std::function<Result<Evaluation>(ModelKind)> evaluate = {};
  // Returns the contents of a model file.
  std::function<Result<TensorSource>(ModelKind)> tensors = {};
  // Called once the vector is final, to treat all other tensors likewise: they are copied from `source` if it
  // is set, and otherwise averaged.
  std::function<Result<>(std::optional<PeerId> source)> combine_buffers = {};

  std::optional<Vector> result = {};  // receives the final vector; default: TrainingState::model()
  bool combines = true;               // if false, finish() ends after the last rounds
  bool evaluates_everywhere = true;   // if false, only the metrics aggregator evaluates the final model
  bool saves_replicas = false;        // saves local models even if the algorithm keeps them identical
};

// What finish() found.
struct FinalModel {
  double distance = 0;           // 2-norm of the local model minus the final model
  std::optional<PeerId> source;  // the peer whose model was copied; empty for an average
};

class Worker {
 public:
  // The references must outlive the worker.
  Worker(const RunConfig& config, WorkerOptions options, const Clock& clock, Log& log);
  ~Worker();

  // Blocks until all peers have joined.
  Result<> join();
  // Broadcasts rank 0's model. A rejoining peer receives a member's state instead. `state` must outlive the
  // worker. With `resume_from`, also resumes and appends to the metrics in the output directory.
  Result<> start(TrainingState& state, const std::string& resume_from = {});

  bool joined() const;
  // For gradients and collectives. Do not keep the reference: rejoining replaces the session.
  ExchangeSession& session() const;
  Checkpointer& checkpoints() const { return *checkpoints_; }
  Evaluator& evaluator() const { return *evaluator_; }
  JobProgress& progress() const;
  const Reporter& reporter() const;
  // A stream on the model's GPU, or null on the host.
  Stream* device() const;
  const std::string& output_dir() const { return reporter().directory(); }
  // This peer's own count of steps. Loops and schedules go by progress() instead.
  std::uint64_t steps() const;
  std::size_t member_count() const;
  // The learning-rate multiplier that gradients of pure noise need, for the current members.
  double max_lr_scale() const;
  // Whether the caller must now average its optimizer state, after step().
  bool optimizer_average_due() const;

  // The step boundary. Call it before every step and after the last one, when the TrainingState is
  // consistent. Only this call sends the state to joining peers, loads the state that was received by
  // rejoining, and saves automatic checkpoints, so steps() may jump. It blocks while the run has fewer than
  // membership.min_peers members.
  //
  // Returns false once the final checkpoint of a request_stop() is complete; call leave() then. Without
  // Checkpointer::enabled(), a stop request fails with Errc::interrupted instead.
  Result<bool> between_steps();
  // Call when the loop goes on to another step after between_steps().
  void begin_step();
  // The setting or request that only between_steps() can fulfil, or an empty string if the call is optional.
  std::string_view loop_requirement() const;

  // For clipping; see runtime/statistics/norm_exchange.h. The arguments are those of
  // BatchStatistics::observe().
  Result<> offer_gradient(const std::string& name, double squared_norm, std::span<const float> sketch);
  // Returns the squared norm of the mean of the gradient just offered and the others', if they have any. If
  // the run fails meanwhile, step() returns the error or recovers from it.
  Result<std::optional<double>> wait_for_squared_norm();
  // See NormExchange::enter_barrier().
  Result<> enter_barrier();

  // Optional, just before the optimizer runs; see ExchangeSession::begin_update(). The ranges refer to
  // TrainingState::model(). It changes only this process's slice, which step() gathers, so the processes of a
  // node may call it independently. If the run fails meanwhile, step() returns the error or recovers from it.
  Result<> begin_update(std::span<const MomentumRange> momentum);
  // Likewise after each optimizer; see ExchangeSession::end_update().
  Result<> end_update(std::span<const TensorUpdate> updates);
  // Ends a step after the optimizer has run: exchanges the model, and records the metrics if they are due.
  // `loss` may be NaN if it is unknown. A peer that is evicted or has a bad update rejoins. It has a member's
  // model and step count at once, and the rest of that member's state after between_steps().
  Result<> step(double lr, double loss, const StepOptions& options = {});
  // Whether that has happened, and the state is waiting for between_steps().
  bool has_pending_state() const;
  // Whether the last step() is known to have succeeded in all processes of the node.
  bool node_confirmed_step() const { return node_confirmed_step_; }
  // How often this process has rejoined the run, which replaces model().
  std::uint64_t rejoins() const;
  // Whether the next step() reads model(). If not, the caller need not bring the vector up to date.
  bool next_step_reads_model() const;
  // See StepOptions::record.
  Result<> record(double lr);
  // Records a scalar at the last step. "loss", and a name that is logged in all or at least 32 steps of a
  // longer interval, are averaged over it; "test_loss" and "accuracy" then keep their last value. NaN is
  // ignored.
  void log(std::string_view name, double value);

  // Like ModelGuard::check() and ModelGuard::accept(), but these also cover
  // TrainingState::measure(). In an elastic run, a rejected model is replaced with a neighbour's, as in
  // step().
  Result<> check_model();
  Result<> accept_model();
  // Collective. See AlgorithmState::flush() and AlgorithmState::reset().
  Result<> flush(double lr);
  Result<> reset_algorithm();
  // Collective, during training. Overwrites model() with the average, or with the parameter server's model.
  Result<> average_model();
  // Collective within an elastic node, and otherwise does nothing. Call it after each collective of session()
  // whose results the node's processes combine. If one of them has been evicted, all then are.
  Result<> share_eviction();

  // Whether rejoin() can repair the error: an eviction, which includes the loss of the quorum, or a bad
  // update.
  bool can_rejoin(const Error& error) const;
  // Saves an emergency checkpoint unless the model is bad, waits for up to timeouts.rejoin until a member is
  // reachable, and loads that member's state. If no member is left, the waiting peers form the run again from
  // the state of the most advanced one. Repeated evictions delay the attempt. Errors: peer_gone if too few
  // peers return; timed_out; finished.
  Result<> rejoin(Error cause);
  // Adds `extension` to timeouts.hang for this process, and returns the previous extension.
  Duration extend_hang_timeout(Duration extension);

  // Collective. Locks `directory`, writes `directory`/STEP/ and keeps the newest `keep` checkpoints there.
  // The checkpoint is committed in the background. A failed write is logged, and training can continue.
  Result<> save_checkpoint(const std::string& directory, std::uint32_t keep);
  // Requests a final checkpoint. With fixed membership all peers then stop, otherwise only this one. Safe in
  // signal handlers, on any thread and during any call. A call that is rejoining, or that other peers block
  // for timeouts.stall (elastic) or half of timeouts.stop (fixed), fails with Errc::interrupted, and abort()
  // saves the state.
  void request_stop();

  // Call after the last step. Keeps exchanging until all peers have finished, computes the final model, and
  // writes the models and the report. The final model is the average of the members' models, unless one peer
  // has applied every update: a parameter server, or the replica that took the most steps.
  //
  // Succeeds only if that model is on disk, or there is no output directory. From then on, the loss of other
  // peers is not an error. Errors: finished if the other members have completed the run while this one was
  // evicted.
  Result<FinalModel> finish(const FinishOptions& options);
  // Call after finish(), or after between_steps() has returned false.
  Result<> leave();
  // Reports `error` to the other peers. Saves a checkpoint first if another peer is the cause, if a stop
  // request is pending, or if training has finished but the final model is not on disk.
  void abort(const Error& error);

 private:
  Result<> connect();
  Result<> open_session(SessionOptions options);
  Result<> enter_run();
  Result<> exchange(double lr);
  Result<> poll();
  bool blocks_stop() const;

  const std::unique_ptr<PeerContext> peer_;
  const std::unique_ptr<Checkpointer> checkpoints_;
  const std::unique_ptr<Recovery> recovery_;
  const std::unique_ptr<Finalizer> finalizer_;
  const std::unique_ptr<Evaluator> evaluator_;
  std::optional<Time> in_step_since_;  // set while a stop request may interrupt a wait
  Result<> began_update_;              // the outcome of the waits before this step's update
  Duration update_wait_{};             // the time that they have taken
  bool passed_boundary_ = false;       // between_steps() has been called since the last step
  bool node_confirmed_step_ = false;
};

}  // namespace gossamer
