// Runs one training process from joining a run to leaving it. The built-in trainer, the C++ library and the
// Python package all use it; they compute gradients, and the Worker exchanges the model, records metrics,
// saves checkpoints and recovers from failures. Without error handling, a training loop looks like this:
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
// Call abort() after an error. The comments below use these terms:
//
//   - A "peer" is one participant of the gossip, with one rank and one copy of the model. A "node" is a peer
//     that consists of several processes. Each has its own Worker and exchanges one slice of the model, and
//     all make the same calls.
//   - In an "elastic" run, peers may fail and join. The "members" are those that currently take part. They
//     "evict" a peer that does not respond, which may then "rejoin" with a copy of a member's state. So may a
//     peer with a "bad update", which has made its weights non-finite or implausibly large.
//   - A "collective" method must be called by all members.
//
// docs/checkpoints.md describes the life cycle. Not thread-safe, except for request_stop().
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <string>

#include "runtime/config/run_config.h"
#include "runtime/monitoring/collector/reporter.h"
#include "runtime/node/local_group.h"
#include "runtime/session/session.h"
#include "runtime/worker/finish_options.h"
#include "runtime/worker/training_state.h"
#include "runtime/worker/worker_env.h"

namespace gossamer {

class CheckpointDirectory;
class Checkpointer;
class CheckpointLoader;
class CheckpointSaver;
class EvaluationObserver;
class Evaluator;
class Finalizer;
class JobProgress;
class LifeCycle;
class LocalModel;
class LoopTotals;
class MetricsRecorder;
class Node;
class NormExchange;
class Recovery;
class RunConnection;
class RunIdentity;

struct WorkerOptions {
  using Join = std::function<Result<std::unique_ptr<ExchangeSession>>(SessionOptions, Layout)>;

  SessionOptions session;       // the worker fills in `exchange`, `observer` and `log`
  Layout layout;                // tensor names and shapes of TrainingState::model()
  Join join = {};               // default: ExchangeSession::join()
  LocalGroup local_group = {};  // the processes of this peer; default: only this one
  // If model() is this process's slice of the peer's vector: the size of the full vector. Otherwise 0.
  std::size_t full_size = 0;
  // If set, model() is the full vector, and the worker slices and gathers it. See use_node().
  Node* node = nullptr;
  ReporterSetup reporter = {};
  // Called on rank 0 after the rendezvous to create the output directory. Default: use `reporter.out`.
  std::function<Result<std::string>()> choose_output_dir = {};
  bool synchronous_checkpoints = false;  // see CheckpointCommitter::make_synchronous()
  std::string data_fingerprint = {};     // identifies the dataset; must match when resuming
  // By default, step(), check_model() and finish() rejoin by themselves. If this is set, they return the
  // error instead, and the caller calls rejoin().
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
  // Replaces the call of Worker::record() when a metrics record is due. It may log() further values first,
  // and must call Worker::record() then or later.
  std::function<Result<>()> record = {};
};

class Worker {
 public:
  // Does not communicate yet. The references must outlive the worker. Fails if the topology cannot be built.
  static Result<std::unique_ptr<Worker>> create(const RunConfig& config, WorkerOptions options,
                                                const Clock& clock, Log& log);
  ~Worker();

  // Blocks until the peers have met, or until this one has reached a run in progress. Errors: finished if
  // that run has ended without it; those of ExchangeSession::join().
  Result<> join();
  // Broadcasts rank 0's model. A rejoining peer receives a member's state instead. `state` must outlive the
  // worker. With `resume_from`, also resumes and appends to the metrics in the output directory.
  Result<> start(TrainingState& state, const std::string& resume_from = {});

  const WorkerEnv& environment() const { return env_; }
  // Whether session() exists. It does not before join(), nor while this process is rejoining.
  bool joined() const;
  // For gradients and collectives. Do not keep the reference: rejoining replaces the session.
  ExchangeSession& session() const;
  Checkpointer& checkpoints() const { return *checkpoints_; }
  Evaluator& evaluator() const { return *evaluator_; }
  JobProgress& progress() const { return *progress_; }
  const Reporter& reporter() const { return *reporter_; }
  // A stream on the model's GPU, or null on the host.
  Stream* device() const;
  const std::string& output_dir() const { return reporter().directory(); }
  // This peer's own count of steps. Loops and schedules go by progress() instead.
  std::uint64_t steps() const;
  std::size_t member_count() const;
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
  // A simple loop may leave out between_steps() and begin_step(). This names the setting or request that
  // forbids that, such as "checkpoint.every", or is empty if there is none.
  std::string_view loop_requirement() const;

  // The next four are for the UpdateRule (update_rule.h), which acts between begin_step() and step().
  //
  // The part of TrainingState::model() that this process exchanges.
  Vector model_slice() const;
  // Do not keep the reference: rejoining replaces it along with the session.
  NormExchange& norm_exchange() const;
  // Runs `wait`, which may block on other peers, and does not count its duration as compute time. Only an
  // invalid_argument error is returned. The loop cannot recover in the middle of an update, so any other
  // error is left to step(), and further waits of this step are skipped.
  Result<> wait_within_step(const std::function<Result<>()>& wait);
  // Whether such an error is waiting for step().
  bool step_has_failed() const { return !update_status_; }

  // Ends a step after the optimizer has run: exchanges the model, and records the metrics if they are due.
  // `loss` may be NaN if it is unknown. A peer that is evicted or has a bad update rejoins. It has a member's
  // model and step count at once, and the rest of that member's state after between_steps().
  Result<> step(double lr, double loss, const StepOptions& options = {});
  // Whether this peer has rejoined during a step, and the rest of the state is waiting for between_steps().
  bool has_pending_state() const;
  // Whether the last step() is known to have succeeded in all processes of the node.
  bool node_confirmed_step() const { return node_confirmed_step_; }
  // How often this process has rejoined the run, which replaces model().
  std::uint64_t rejoins() const;
  // Whether the next step() reads model(). If not, the caller need not bring the vector up to date.
  bool next_step_reads_model() const;
  // Creates the metrics record of the last step. Needed only with StepOptions::record.
  Result<> record(double lr);
  // Adds a value of the last step to the metrics. NaN is ignored. Records cover intervals of several steps,
  // so frequent values are averaged: "loss" always, and other names if they were logged in every step of the
  // interval, or in at least 32. "test_loss" and "accuracy" keep their last value instead of the average.
  void log(std::string_view name, double value);

  // Checks the weights, the buffers and the optimizer's state for a bad update. An elastic peer then rejoins,
  // as in step(). Errors: diverged.
  Result<> check_model();
  // Declares that the program has loaded them, so that the change is not mistaken for a bad update.
  Result<> accept_model();
  // Collective. Completes the exchanges that are in flight, unless the run is synchronous.
  Result<> flush(double lr);
  // Collective. Restarts the gossip algorithm from the current model, after the program has replaced that.
  Result<> reset_algorithm();
  // Collective, during training. Overwrites model() with the average, or with the parameter server's model.
  // On a slow link, the average has the precision of bf16. That of finish() always has full precision.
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
  // Requests a final checkpoint, after which between_steps() returns false. With fixed membership all peers
  // then stop, and in an elastic run only this one. Safe in signal handlers, on any thread and during any
  // call.
  //
  // If the process cannot reach that checkpoint, its current call fails with Errc::interrupted, and abort()
  // saves the state. That happens if it is rejoining, or if other peers block it for timeouts.stall (elastic)
  // or for half of timeouts.stop (fixed).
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
  Worker(const RunConfig& config, WorkerOptions options, std::unique_ptr<Topology> topology,
         const Clock& clock, Log& log);
  ReporterSetup reporter_setup();

  // The session calls these periodically while it blocks.
  Result<> waiting();
  bool stop_interrupts_wait() const;

  // The stages of join() and start().
  Result<> enter_run();
  Result<> connect();
  Result<> start_session(bool resumes);
  Result<> rejoin_during_start(const Error& error, const std::string& resume_from);

  // The stages of step().
  Result<> exchange(double lr);
  Result<> confirm_step_in_node();
  Result<> count_step(double loss, Duration compute_time, bool in_loop);
  Result<> check_and_record(double lr, const StepOptions& options);
  Result<> poll();

  WorkerOptions options_;
  const WorkerEnv env_;
  const Layout full_layout_;  // of the whole model, even if this process exchanges only a slice
  const std::unique_ptr<Topology> topology_;

  // The parts are never null. Each holds references only to parts above it.
  std::unique_ptr<LifeCycle> life_;
  std::unique_ptr<Reporter> reporter_;
  std::unique_ptr<RunConnection> connection_;
  std::unique_ptr<LocalModel> model_;
  std::unique_ptr<JobProgress> progress_;
  std::unique_ptr<MetricsRecorder> metrics_;
  std::unique_ptr<CheckpointDirectory> directory_;
  std::unique_ptr<RunIdentity> identity_;
  std::unique_ptr<LoopTotals> loops_;
  std::unique_ptr<CheckpointSaver> saver_;
  std::unique_ptr<CheckpointLoader> loader_;
  std::unique_ptr<Recovery> recovery_;
  std::unique_ptr<Checkpointer> checkpoints_;
  std::unique_ptr<Finalizer> finalizer_;
  std::unique_ptr<Evaluator> evaluator_;

  std::optional<Time> in_step_since_;  // set while a stop request may interrupt a wait
  Result<> update_status_;             // the outcome of the waits before this step's update
  Duration update_wait_{};             // the time that they have taken
  bool has_logged_plan_ = false;
  bool passed_boundary_ = false;  // between_steps() has been called since the last step
  bool node_confirmed_step_ = false;
};

}  // namespace gossamer
