// A Worker manages one process of a distributed training run. The caller computes gradients and runs the
// optimizer. The Worker exchanges the model with the other processes, records metrics, saves checkpoints and
// recovers from failures. The built-in trainer, the C++ library and the Python package all use it.
//
// Typical use after Worker::create(), without error handling:
//
//   worker.join();
//   worker.start(state);
//   worker.checkpoints().claim(directory);   // locks the directory and selects it for checkpoints
//   worker.checkpoints().resume(directory);  // loads the newest usable checkpoint, if there is one
//   worker.progress().set_total(total);
//   for (;;) {
//     if (!*worker.between_steps()) return worker.leave();  // stopped on request
//     if (worker.progress().step() >= total) break;
//     if (!*worker.follower().confirm_iteration()) break;
//     worker.begin_step();
//     ...                                                   // backward pass, session().gradient(), optimizer
//     worker.step(lr, loss);
//   }
//   worker.finish(options);
//   worker.leave();
//
// The comments below use these terms:
//
//   - A "peer" trains one copy of the model and is identified by a number, its "rank". In gossip training,
//     each peer repeatedly averages its model with those of some other peers.
//   - The "state" is the caller's TrainingState. It includes the weights, the optimizer's state and the
//     "buffers", which are tensors such as batch-norm statistics. model() means TrainingState::model(), the
//     weights as one flat vector.
//   - A "node" is a peer that consists of several processes. Each has its own Worker and exchanges one part
//     of the model, its "slice". All processes of a node must make the same calls.
//   - The "session" is the ExchangeSession through which this process communicates with other peers.
//   - The "members" are the peers that currently take part. With "fixed membership", the failure of one ends
//     the run. In an "elastic" run, the others continue, and peers may join while it is in progress.
//   - A peer of an elastic run is "evicted" (Errc::evicted) if the others remove it because it does not
//     respond, or if it cannot reach a "quorum": more than half of the members, or exactly half including the
//     lowest rank. It may then "rejoin": open a new session and copy the state of a member.
//   - A "bad update" (Errc::diverged) has made values in the state non-finite or implausibly large. In an
//     elastic run, rejoining can repair this too.
//   - An "emergency checkpoint" is one that a peer saves on its own, typically after a failure. It is skipped
//     unless checkpoints().enabled() and the state is valid; see CheckpointSaver::can_save_emergency().
//   - A "collective" method must be called by all members, in the same order.
//
// Names such as timeouts.rejoin are settings in RunConfig. docs/reference/checkpoints.md describes the life
// cycle.
//
// Errors: if a call fails, pass the error to abort() and stop training, or pass it to rejoin() if
// can_rejoin() is true. The names after "Errors:" below are values of Errc; the lists are not exhaustive.
//
// This class is not thread-safe, except for request_stop().
#pragma once

#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "runtime/config/run_config.h"
#include "runtime/coordination/worker_env.h"
#include "runtime/monitoring/collector/reporter.h"
#include "runtime/node/local_group.h"
#include "runtime/session/session.h"
#include "runtime/state/training_state.h"
#include "runtime/worker/averaging/finish_options.h"

namespace gossamer {

class CheckpointDirectory;
class Checkpointer;
class CheckpointLoader;
class CheckpointSaver;
class ConsensusObserver;
class EvaluationObserver;
class Departure;
class EmergencyExit;
class Evaluator;
class Finalizer;
class GpuClaim;
class JobChecker;
class JobProgress;
class JobStop;
class LifeCycle;
class LocalModel;
class LoopFollower;
class LoopTotals;
class MetricsRecorder;
class Node;
class NormExchange;
class Recovery;
class RunConnection;
class RunIdentity;
class StopState;
class TrainingLoops;

struct WorkerOptions {
  using Join = std::function<Result<std::unique_ptr<ExchangeSession>>(SessionOptions, Layout)>;

  // The worker overwrites `exchange`, `name`, `observer`, `log`, `model_size`, `local_world_size` and
  // `watchdog.extension`.
  SessionOptions session;
  // The names and shapes of the tensors that this process exchanges: the whole model, or its slice.
  Layout layout;
  // Opens a session, both in Worker::join() and when rejoining. Default: ExchangeSession::join().
  Join join = {};
  LocalGroup local_group = {};  // the processes of this peer; default: only this one
  // The number of elements in the whole model if this process exchanges only a slice, and otherwise 0.
  std::size_t full_size = 0;
  // Set by use_node(). If not null, model() is the whole model, and the worker copies the slices between the
  // processes after an exchange. If null while `full_size` is set, model() is only the slice.
  Node* node = nullptr;
  // Settings for the metrics and the final report.
  ReporterSetup reporter = {};
  // Creates the output directory and returns its path, which is sent to the other peers. Worker::join() calls
  // it on rank 0, unless that peer joins a run in progress. Set it on all peers or on none. Default: use
  // `reporter.out`.
  std::function<Result<std::string>()> choose_output_dir = {};
  // If true, checkpoint calls wait for the disk activity that they start, so that simulations are
  // deterministic.
  bool synchronous_checkpoints = false;
  // By default, step(), check_model(), save_checkpoint() and finish() rejoin as described below. If true,
  // they return the error instead, and the caller calls rejoin(). start() and between_steps() rejoin
  // regardless of this option.
  bool caller_rejoins = false;
  EvaluationObserver* evaluation_observer = nullptr;  // optional; outlives the worker
  ConsensusObserver* consensus_observer = nullptr;    // the same
  // If true, Checkpointer::continue_in() removes the checkpoints of a finished run instead of loading them.
  bool overwrite = false;
  // If true, a process that joins while the members are training first runs one iteration alone, the "dry
  // run", so that they need not wait for slow setup such as compiling the model. The following
  // between_steps() makes this peer a member. See recovery.h.
  bool starts_with_dry_run = false;
  // False if the first iteration takes no longer than the others. The dry run is then left out, unless it
  // changes what is sent when, as on a slow link.
  bool has_slow_first_step = true;
};

// Modifies `options` for a worker that is one process of `node`. Call it before Worker::create(). On entry,
// `options.layout` must describe the whole model, and `options.session.rank` must be the rank of the node as
// a peer. `node` must outlive the worker. The training loop must then call Node::gradient() and
// Node::average() instead of the session's methods. Errors: invalid_argument if a slice would be empty.
Result<> use_node(Node& node, WorkerOptions& options);

// For loops that have work of their own in the middle of step().
struct StepOptions {
  // The time spent computing this step. Default: the time since the last step, excluding between_steps(),
  // evaluations, wait_within_step() and all other waits for peers. If the model is on a GPU, that GPU's time
  // replaces it.
  std::optional<Duration> compute_time = {};
  // Called once the exchange has succeeded and steps() has been incremented, before any periodic check for a
  // bad update and before the metrics are recorded.
  std::function<Result<>()> after_exchange = {};
  // Replaces the call of Worker::record() when a metrics record is due. It may log() further values first,
  // and must call Worker::record() then or later.
  std::function<Result<>()> record = {};
};

class Worker {
 public:
  // Creates a worker without communicating. `config`, `clock` and `log` must outlive it. Fails if
  // `config.topology`, the graph of which peers exchange models, cannot be built.
  static Result<std::unique_ptr<Worker>> create(const RunConfig& config, WorkerOptions options,
                                                const Clock& clock, Log& log);
  ~Worker();

  // Opens the session. Blocks until the initial peers have connected, or until this one has reached a run in
  // progress. Errors: finished if that run has ended without this peer; those of ExchangeSession::join().
  Result<> join();
  // Copies the model of rank 0 to all peers. A peer that joins a run in progress receives the state of a
  // member instead, and loads no checkpoint. Call it after join(). `state` must outlive the worker.
  //
  // If `resume_from` is not empty, also loads the newest usable checkpoint in that directory, if there is
  // one. This replaces Checkpointer::resume(). If the configuration is unchanged, the metrics in the output
  // directory are continued as well.
  Result<> start(TrainingState& state, const std::string& resume_from = {});

  const WorkerEnv& environment() const { return env_; }
  // Returns whether session() exists. It does not before join(), and may not during or after a failed attempt
  // to rejoin.
  bool joined() const;
  // Returns the session, for passing gradients and making collective calls. Do not keep the reference:
  // rejoining replaces the session. REQUIRES: joined().
  ExchangeSession& session() const;
  // A table of the run's current choices and their reasons. REQUIRES: joined().
  std::string describe_plan() const;
  Checkpointer& checkpoints() const { return *checkpoints_; }
  // Returns the object that decides whether a loop has work left, and saves at its end.
  TrainingLoops& loops() const { return *loops_; }
  // Returns the object that excludes the caller's evaluations from the reported training time and traffic.
  Evaluator& evaluator() const { return *evaluator_; }
  // Returns the object that ends the loop of a joining peer together with those of the members.
  LoopFollower& follower() const { return *follower_; }
  // Returns the object to which the program declares what its peers and checkpoints must have in common.
  JobChecker& job() const;
  JobProgress& progress() const { return *progress_; }
  const Reporter& reporter() const { return *reporter_; }
  // See StatusPublisher::set_planned_steps().
  void set_planned_steps(std::uint64_t steps) { reporter_->status().set_planned_steps(steps); }
  // See ResultsWriter::set_shares_dataset().
  void set_shares_dataset(bool shares) { reporter_->results().set_shares_dataset(shares); }
  // Returns a stream on the model's GPU. Null before join(), or if SessionOptions::device is not set.
  Stream* device() const;
  const std::string& output_dir() const { return reporter().directory(); }
  // Returns this peer's own count of steps, which resuming and rejoining replace. Loops and learning-rate
  // schedules should use progress().step(). That is the same number, except in an asynchronous run, where
  // peers train at their own speed and it may follow the mean of their counts.
  std::uint64_t steps() const;
  std::size_t member_count() const;
  // Returns whether the caller must average its optimizer's state over the peers after the last step(). That
  // is due every mixing.optimizer_state_every steps.
  bool optimizer_average_due() const;

  // With the setting `balance`, the peers take different numbers of micro-batches in a step, and each still
  // divides its loss by the "nominal" count. The next methods describe these shares. Steps are counted from
  // 0.
  bool balanced() const;
  // The nominal count is 1 until this is called. Errors: invalid_argument, without any change, if `balance`
  // cannot divide that many, or if the count of a balanced run would change after this process's first step.
  // The first step() fails if the count is unsuitable, and a later one if it differs between the peers.
  Result<> set_nominal_micro_batches(std::uint64_t count);
  // This peer's count in the current step, or the nominal count without `balance`. It is at least 1. A peer
  // that has just joined therefore takes one micro-batch in the few steps in which its listed count is still
  // 0.
  std::uint32_t micro_batches() const;
  // The counts of all ranks in `step`, with 0 for those that the shares know to be absent. A step of an
  // earlier job has the ranks of that job.
  const std::vector<std::uint32_t>& micro_batch_counts(std::uint64_t step) const;
  // The job's position in its data: the sum of those counts over all steps before `step`.
  std::uint64_t micro_batches_before(std::uint64_t step) const;
  // Up to this step, the last two are final, and equal on all members. It is at least 4 steps after the
  // current one, and INT64_MAX unless `balance` is `auto`. A process that is not a member, as in its dry run,
  // may miss changes, and learns of them when it is admitted.
  std::uint64_t last_announced_step() const;

  // Sends the state to joining peers, loads any pending state (see step()), and saves an automatic checkpoint
  // if one is due. Call it before every step and after the last one, when no part of the state is partially
  // updated. It may rejoin, so read the step count and the state again afterwards. It pauses while the run
  // has fewer than membership.min_peers members, and fails with peer_gone if that lasts for timeouts.rejoin
  // without a peer joining.
  //
  // Returns true if training may continue; the caller decides whether the loop has reached its end. Returns
  // false if this peer is stopping after request_stop(). Then call leave(), which waits for the final
  // checkpoint and reports whether it was saved. Unless checkpoints().enabled(), a stop request makes this
  // call fail with Errc::interrupted instead.
  Result<bool> between_steps();
  // Declares that the loop will take another step. Call it after between_steps(), before computing the step.
  void begin_step();
  // While this is set, between_steps() does not end a dry run before its iteration. A loop sets it until it
  // has found its position in a stream of data, so that the members do not wait for that.
  void set_seeking_data(bool seeking);
  // A loop may omit between_steps() and begin_step() while this returns an empty string. Otherwise it returns
  // the setting or request that needs them, such as "checkpoint.every", and step() fails with
  // invalid_argument unless between_steps() has preceded it.
  std::string_view loop_requirement() const;

  // The next four methods are for UpdateRule (update_rule.h), which adjusts the optimizer's updates between
  // begin_step() and step().
  //
  // The part of TrainingState::model() that this process exchanges.
  Vector model_slice() const;
  // Returns the object that measures the norm of the peers' mean gradient, for clipping. Do not keep the
  // reference: rejoining replaces it along with the session.
  NormExchange& norm_exchange() const;
  // Runs `wait`, which may block on other peers, and does not count its duration as compute time. If `wait`
  // fails with invalid_argument, returns that error. After any other error it returns success and stores the
  // error for step(), because the loop cannot recover in the middle of an update. Further calls in the same
  // step then do not run `wait`.
  Result<> wait_within_step(const std::function<Result<>()>& wait);
  // Returns whether wait_within_step() has stored an error for step().
  bool step_has_failed() const { return !update_status_; }

  // Ends a step after the optimizer has run: exchanges the model and records the metrics, each if it is due.
  // `lr` is the learning rate of this step. `loss` may be NaN if it is unknown.
  //
  // After an error for which can_rejoin() is true, rejoins and returns the result of that. model() and
  // steps() are replaced at once. The rest of the received state is "pending" until between_steps() or
  // finish() loads it, so that the remainder of the caller's iteration, such as a scheduler update, does not
  // modify it.
  Result<> step(double lr, double loss, const StepOptions& options = {});
  // Returns whether this peer has received state that is still pending; see step().
  bool has_pending_state() const;
  // Returns true if the processes of the node have confirmed to each other that the last step() succeeded.
  // False does not imply a failure: only some steps are confirmed, and none in an elastic run.
  bool node_confirmed_step() const { return node_confirmed_step_; }
  // Returns how often this process has begun to rejoin or has ended a dry run. If the count changes during a
  // call, the contents of model() may have been replaced.
  std::uint64_t rejoins() const;
  // Returns whether the next step() may read model(). If not, a caller that keeps its weights elsewhere need
  // not copy them to model() first.
  bool next_step_reads_model() const;
  // Creates the metrics record of the last step. Needed only with StepOptions::record.
  Result<> record(double lr);
  // Whether a simulation follows the model of every step. If a program then changes the model after a step
  // that has no record, it calls show_model().
  bool is_observed() const { return options_.consensus_observer != nullptr; }
  Result<> show_model();
  // Adds the time and the traffic since the last step to its record, after the program has communicated.
  void update_recorded_costs() { reporter_->records().update_costs(); }
  // Takes a part of the front end's setup, which has followed start(), out of the training time.
  void leave_out_setup(double elapsed_s, Duration waited) {
    reporter_->counters().leave_out(elapsed_s, waited);
  }
  // Adds a value of the last step to the metrics. Ignores NaN, and does nothing in a dry run.
  //
  // A metrics record covers an interval of steps, and holds the mean of the values logged under each name.
  // For "test_loss" and "accuracy" it holds the last value. With ReporterSetup::defer_records, values other
  // than "loss" are combined in this way only if they were logged in every step of the interval, or in at
  // least 32 steps. Otherwise they are recorded at their own steps, as are those logged during an evaluation.
  void log(std::string_view name, double value);

  // Checks the weights, the buffers and the optimizer's state for a bad update. An elastic peer then rejoins,
  // as in step(). Errors: diverged.
  Result<> check_model();
  // Call after the program itself has loaded weights, buffers or optimizer state, so that the change is not
  // mistaken for a bad update.
  Result<> accept_model();
  // Collective. Completes the exchanges that are in progress and applies them to model(). Does nothing if
  // synchronization.mode is `sync`.
  Result<> flush(double lr);
  // Collective. Call it after the program has replaced the weights. Discards unapplied exchanges and
  // initializes the gossip algorithm's state from model(). Errors: unsupported in an elastic run after the
  // first step.
  Result<> reset_algorithm();
  // Collective; call it during training. Overwrites model() with the average of the members' models. If the
  // algorithm has a "parameter server", a peer that applies the updates of all others, copies its model
  // instead. On a slow link, the average has an error of about 1% of the weights' change since the last one;
  // see combine_models().
  Result<> average_model();
  // If one process of this node has been evicted, marks all of them as evicted, so that they continue to make
  // the same calls. The eviction is not returned as an error here. All processes of the node must call this
  // after each collective call on session() whose results they combine. Does nothing unless the run is
  // elastic and this peer is a node.
  Result<> share_eviction();

  // Returns whether rejoin() applies to `error`: an eviction, or a bad update in an elastic run that has
  // another member.
  bool can_rejoin(const Error& error) const;
  // Replaces the session and loads the complete state of a member, retrying for up to timeouts.rejoin. If no
  // member is left, the waiting peers form the run again from the state of the one that has made the most
  // progress. After an eviction, first saves an emergency checkpoint. Repeated evictions delay the attempt.
  //
  // REQUIRES: joined() and can_rejoin(cause).
  //
  // Errors: peer_gone if too few peers return or the attempt times out; finished if the run has ended. If
  // `cause` is a bad update, every failure is reported as diverged, and the fourth bad update in close
  // succession is not repaired.
  Result<> rejoin(Error cause);
  // A process that keeps other peers waiting for timeouts.hang without using its session is terminated. This
  // sets the limit for this process to timeouts.hang + `extension`. Extensions do not accumulate. Returns the
  // previous extension, so that the caller can restore it.
  Duration extend_hang_timeout(Duration extension);

  // Collective. Locks `directory` against other runs, writes a checkpoint to a subdirectory named after the
  // step, and keeps the newest `keep` checkpoints there (at least one). The checkpoint is completed in the
  // background; checkpoints().wait() returns the outcome. A failed write is logged, and training can
  // continue.
  //
  // Calls check_model() first, and so may rejoin. A peer that has pending state or is in a dry run returns
  // success without saving.
  //
  // Errors: invalid_argument if the directory has checkpoints of another run.
  Result<> save_checkpoint(const std::string& directory, std::uint32_t keep);
  // Requests a final checkpoint, after which between_steps() returns false. With fixed membership all peers
  // then stop, and in an elastic run only this one. Safe in signal handlers, on any thread and during any
  // call.
  //
  // If the process cannot reach that checkpoint, its current call fails with Errc::interrupted, and the
  // caller should call abort() to save an emergency checkpoint. That happens if it is rejoining, if an
  // elastic step takes longer than timeouts.stall, or if other peers or their links hold it up until half of
  // timeouts.stop has passed. With fixed membership, the calls of the other peers then fail in the same way.
  // finish() goes on within that limit.
  void request_stop();
  // Lets a loop without checkpoints stop on request: step() or between_steps() then fails with
  // Errc::interrupted, and abort() writes this peer's weights. All processes of a node must call it, or none.
  void keep_weights_on_stop(WeightsOnStop weights);
  // Makes abort() write those weights whatever its error is, unless a checkpoint has the last step.
  void keep_weights_on_abort();
  // Returns whether a stop has interrupted this process at a point that the others of its node do not know.
  bool stops_alone() const;
  // Returns whether a call has failed because peers with `balance` have reached a collective in different
  // steps. A program that counts its batches may train for a long time before that happens, and its state is
  // intact. abort() therefore saves as after a stop request.
  bool is_out_of_step() const;

  // Collective; call it after the last step. Keeps exchanging until all peers have finished, computes the
  // final model, and writes the report. The final model is normally the average of the members' models. With
  // a parameter server, it is the server's model. If the algorithm exchanges gradients instead of models, it
  // is the model of the peer that took the most steps. It is stored in `options.result`, or by default in
  // model(). If `options.combines` is false, no final model is computed.
  //
  // Model files are written only if there is an output directory and `options.tensors` is set. In that case,
  // success means that the final model is on disk. From then on, the loss of other peers is not an error.
  //
  // Rejoins if necessary while computing the final model. Errors: finished if the other members have
  // completed the run while this one was evicted; interrupted if the peers that were still training stopped
  // on request.
  Result<FinalModel> finish(const FinishOptions& options);
  // Leaves the run. Call it after finish() has succeeded, or after between_steps() has returned false. In the
  // latter case, it waits for the final checkpoint, and fails with Errc::io if that was not saved.
  Result<> leave();
  // Collective, in place of finish() and leave(), if TrainingLoops::repeats_finished_job(). Writes no model,
  // and puts back the metrics and the report that joining has moved aside.
  Result<> leave_unchanged();
  // Leaves the run after a failure, in place of leave(), and reports `error` to the other peers. May be
  // called even if join() has failed. First tries to save an emergency checkpoint if another peer caused the
  // error, if a stop request interrupted a call, or if training has finished but the final model is not on
  // disk. A node in an elastic run does not save after peer_gone, because it may have lost one of its
  // processes.
  //
  // Returns the reason for the exit: `error`, or Errc::interrupted if a lost peer has stopped on request.
  Error abort(const Error& error);
  // Call after abort(), provided that the other processes of the node do not wait for this one. Waits for
  // their parts of the emergency checkpoint, so that checkpoints().saved_for_exit() is the same in all.
  void wait_for_node_checkpoint();

 private:
  // The step in progress.
  struct Step {
    double lr = 0;
    double loss = 0;
    Duration compute_time = {};
    bool in_loop = false;  // between_steps() has preceded it
  };
  // What the processes of a node have told each other after the exchange.
  struct Confirmation {
    bool is_given = false;  // only with fixed membership, and if the run may have to save
    bool stop_requested = false;
  };

  Worker(const RunConfig& config, WorkerOptions options, std::unique_ptr<Topology> topology,
         const Clock& clock, Log& log);
  ReporterSetup reporter_setup();

  // The session calls this periodically while it blocks.
  bool stop_interrupts_wait() const;

  // The stages of join() and start().
  Result<> enter_run();
  Result<> connect();
  void add_protocols();
  Result<> start_session(bool resumes);
  Result<> rejoin_during_start(const Error& error, const std::string& resume_from);

  // The phases of step(), in their order.
  void count_dry_run_step();
  Result<> run_phases(const Step& step, const StepOptions& options);
  Result<Confirmation> exchange_and_confirm(const Step& step);
  Result<> check_update();
  Result<> exchange(double lr, Duration compute_time);
  Result<std::optional<double>> seconds_for_balancer(Duration compute_time);
  Result<bool> confirm_step_in_node();
  Result<> count_step(const Step& step);
  void log_plan();
  bool has_periodic_work() const;
  Result<> check_and_record(double lr, const StepOptions& options);
  Result<> end_plain_step(bool stop_requested);
  Result<> poll();

  // The phases of finish() and leave(), in worker_finish.cc.
  Result<FinalModel> run_final_phases(const FinishOptions& options);
  Result<FinalModel> reach_final_model(const FinishOptions& options);
  Result<> end_training(double lr);
  Result<> serve_last_rounds(const FinishOptions& options);
  Result<> leave_finished();

  WorkerOptions options_;
  const WorkerEnv env_;
  const Layout full_layout_;  // of the whole model, even if this process exchanges only a slice
  const std::unique_ptr<Topology> topology_;

  // The parts are never null. Each holds references only to parts above it.
  std::unique_ptr<LifeCycle> life_;
  std::unique_ptr<StopState> stop_;
  std::unique_ptr<JobStop> job_stop_;
  std::unique_ptr<Reporter> reporter_;
  std::unique_ptr<RunConnection> connection_;
  std::unique_ptr<LocalModel> model_;
  std::unique_ptr<JobProgress> progress_;
  std::unique_ptr<MetricsRecorder> metrics_;
  std::unique_ptr<CheckpointDirectory> directory_;
  std::unique_ptr<RunIdentity> identity_;
  std::unique_ptr<LoopTotals> totals_;
  std::unique_ptr<CheckpointSaver> saver_;
  std::unique_ptr<CheckpointLoader> loader_;
  std::unique_ptr<LoopFollower> follower_;
  std::unique_ptr<Recovery> recovery_;
  std::unique_ptr<Checkpointer> checkpoints_;
  std::unique_ptr<TrainingLoops> loops_;
  std::unique_ptr<Departure> departure_;
  std::unique_ptr<EmergencyExit> emergency_exit_;
  std::unique_ptr<Finalizer> finalizer_;
  std::unique_ptr<Evaluator> evaluator_;

  std::unique_ptr<GpuClaim> gpu_claim_;  // null without a GPU

  std::optional<Time> in_step_since_;  // set while a stop request may interrupt a wait
  Result<> update_status_;             // the error that wait_within_step() has stored, if any
  Duration update_wait_{};             // compute_clock() time in this step's wait_within_step()
  bool has_logged_plan_ = false;
  bool passed_boundary_ = false;  // between_steps() has been called since the last step
  bool node_confirmed_step_ = false;
};

}  // namespace gossamer
