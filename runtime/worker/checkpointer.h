// Saves and restores the state of one process, and keeps track of the run that it belongs to.
//
// Worker::checkpoints() returns it. Not thread-safe.
#pragma once

#include <map>
#include <memory>
#include <optional>
#include <string>

#include "runtime/checkpoint/coordinator.h"
#include "runtime/checkpoint/member_directories.h"
#include "runtime/checkpoint/resume.h"
#include "runtime/monitoring/collector/output_dir.h"
#include "runtime/worker/training_state.h"

namespace gossamer {

class PeerContext;

class Checkpointer {
 public:
  // `rejoin` repairs an eviction; see Worker::rejoin().
  Checkpointer(PeerContext& peer, std::function<Result<>(Error)> rejoin)
      : peer_(peer), rejoin_(std::move(rejoin)) {}

  // Collective. Locks `directory` against other runs, and uses it for automatic and emergency checkpoints.
  Result<> claim(const std::string& directory);
  const std::string& directory() const { return directory_; }
  const std::string& run_id() const { return run_; }
  // Whether the config asks for automatic checkpoints, as opposed to leaving the default in place.
  bool requested() const;
  // Whether there is a directory for automatic checkpoints, and checkpoint.every is not `never`.
  bool enabled() const;

  // Collective, before the first step. Loads the newest usable checkpoint in `directory`, which is not
  // modified. Fails if checkpoints exist but none is usable. A rejoining peer returns `peer` immediately.
  // If it has claimed `directory`, it fails with Errc::version unless the running job uses it for that rank.
  // An elastic run fails with peer_gone if a peer fails that may have the only copy of the newest checkpoint,
  // or if it has claimed `directory` and its previous attempt may be running, or the disk of a member is
  // missing. An evicted peer rejoins.
  //
  // If `directory` is claimed, this job continues the run that saved there. Otherwise it remains a new run.
  // Fails with invalid_argument if the hosts have checkpoints of different runs
  // (runtime/checkpoint/identity.h).
  Result<StateSource> resume(const std::string& directory);
  // Collective. Claims `directory` and resumes from it, unless another one is claimed. With
  // WorkerOptions::overwrite, it removes the checkpoints of a finished run instead. Fails if this process has
  // taken steps that would replace the checkpoints of an earlier job.
  Result<StateSource> continue_in(const std::string& directory);
  // Collective, before the first step. Loads only the model of another run's newest checkpoint, which must
  // exist. Returns false, and does nothing, if this job continues its own run.
  Result<bool> start_from(const std::string& directory);
  // Collective, before the first step and after resume(). Continues at `step` from the state that the program
  // has loaded by itself. Returns false, and does nothing, if this job continues its own run. Fails with
  // invalid_argument if the processes pass different steps.
  Result<bool> start_at(std::uint64_t step);

  // Whether a loop that has `completed` of its `total` goes on. Both count `unit`s, such as "steps". It does
  // not if the resumed job had left a loop of at least that total early, and had then finished.
  bool continues_loop(std::uint64_t completed, std::uint64_t total, std::string_view unit);
  // Declares that an error has ended the loop. Worker::finish() saves it, but the next job continues it.
  void interrupt_loop() { open_totals_.clear(); }
  // Call instead of Worker::begin_step() when the loop has reached its total, which `completed` exceeds only
  // after resuming. Both count `unit`s, such as "steps". Saves a checkpoint and waits for it. If the peers
  // have no common last step, Worker::finish() saves it.
  Result<> end_loop(std::uint64_t completed, std::uint64_t total, std::string_view unit);

  // The step boundary of a fixed run that a framework saves (framework_job.h). Returns true on all peers at
  // the same boundary after a stop request. They must then save, and call Worker::leave().
  Result<bool> agree_to_stop();

  // Collective. Save or restore the step count and the algorithm state, for custom checkpoint formats.
  // Loading fails with invalid_argument if the peers' states come from different runs.
  Result<> save_algorithm_state(Writer& to);
  Result<> load_algorithm_state(Reader& from);

  // Blocks until the last checkpoint is committed or has failed.
  Result<CheckpointStatus> wait() { return coordinator_->wait(); }
  // Like wait(), but waits at most timeouts.stop for other peers. Use it before an early exit.
  void drain();
  // Whether the final checkpoint of a stop request has been started. Later steps will not be saved.
  bool stopping() const { return coordinator_->stopping(); }
  // After Worker::leave() or abort(): whether a checkpoint was committed for this peer's early exit.
  bool saved_for_exit() const { return saved_for_exit_; }

 private:
  friend class Evaluator;
  friend class Finalizer;
  friend class Recovery;
  friend class Worker;

  // Call these after a session has joined, and before it is destroyed.
  void attach();
  void detach();
  bool attached() const { return coordinator_ != nullptr; }
  CheckpointCoordinator& coordinator() const { return *coordinator_; }

  // The identity of the run: new, or transferred from a member to a joining peer.
  Result<> create_run_id();
  Result<> begin_attempt();
  void next_attempt() { ++attempt_; }
  void save_identity(Writer& to) const;
  Result<> load_identity(Reader& from);
  Result<> check_joiner_directory(const std::string& directory) const;
  // Fails if this process has joined the run of another job. Call it once directory() is final.
  Result<> check_job();
  // Whether it has yet to pass that check, or has failed it.
  bool may_be_foreign() const;
  bool tracks_directories() const;

  // Repeats `start` after every eviction. Returns false if this process has got a member's state instead.
  Result<bool> start_or_join(const std::function<Result<>()>& start);
  Result<StateSource> resume_as(const std::string& directory, StartMode mode);
  Result<PreparedStart> prepare(const std::string& directory, StartMode mode);
  Result<> load_state(const std::string& directory, const ResumePoint& point);
  Result<> commit_start(const std::string& directory, const StartPlan& plan);
  // The two stages of a resume.
  Result<std::optional<ResumePoint>> load_checkpoint(const std::string& directory, StartMode mode);
  Result<> restore_algorithm(const ResumePoint& point);
  // Starts the metrics and the checkpoint interval at the current step.
  Result<> start_clocks();

  // Call these while the session waits, and at every step boundary.
  Result<> waiting();
  void forward_stop_request();
  void record_membership();
  Result<> save_if_due();
  void begin_step();

  // The two stages of Worker::save_checkpoint().
  Result<> prepare_save(const std::string& directory, std::uint32_t keep);
  Result<> write_checkpoint(const std::string& directory, std::uint32_t keep);
  // Saves without the other peers, if that is possible and the state is healthy.
  void save_emergency();

  // Call these before the last rounds, and once the model is final. The first one fails if the run was
  // resumed beyond the end of its loops.
  Result<> begin_finish();
  void save_uneven_end();

  // These tell a restart that it need not wait for the former members, or that the run has ended.
  void record_no_members(MemberList last) const;
  void record_finished();

  bool holds_other_run(const std::string& directory) const;
  void allow_rerun() const;
  Result<> save_loop_end();
  Result<> save_automatic();
  Result<> try_to_save_cut(std::uint32_t keep);
  Manifest describe_run() const;
  void record_run_id();
  void record_process(const std::string& directory);
  void write_history(Writer& to) const;
  SavedPosition read_history(Reader& from);
  void count_collectives();
  Result<> read_algorithm_state(Reader& from);
  Result<> write_state(StateFileWriter& file, bool with_algorithm);
  Result<> write_training_state(StateFileWriter& file);
  Result<> write_checkpoint(const std::string& directory, std::uint32_t keep,
                            const CheckpointCoordinator::WriteState& write);
  Result<std::optional<DirectoryLock>> lock_directory(const std::string& directory) const;

  PeerContext& peer_;
  const std::function<Result<>(Error)> rejoin_;
  std::string directory_;
  MemberDirectories member_directories_;
  std::optional<DirectoryLock> lock_;
  std::string save_dir_;  // where the program last saved, other than `directory_`
  std::optional<DirectoryLock> save_lock_;
  std::unique_ptr<CheckpointCoordinator> coordinator_;
  // Of the program's last save in `directory_`, whose files automatic checkpoints must not remove.
  std::optional<std::uint32_t> keep_;
  // Elastic: the Manifest::sequence of all peers, whose disks may have different histories. 0 if unknown.
  std::uint64_t sequence_ = 0;
  std::uint64_t attempt_ = 0;         // see Manifest::attempt
  std::string run_;                   // see Manifest::run
  std::string job_;                   // see Manifest::job
  std::string recorded_dir_;          // where record_run_id() has written it
  std::string process_dir_;           // where record_process() has written in this session
  std::vector<PeerId> launched_;      // the ranks at the rendezvous, even if the run has formed again
  bool saves_between_steps_ = false;  // the loop uses automatic checkpoints
  bool saved_for_exit_ = false;
  // By unit, the largest total that a loop has not reached: in this job, and in the finished job that it
  // resumes.
  std::map<std::string, std::uint64_t> open_totals_, ended_totals_;
  // The collectives of the run up to the last step boundary, of which a common checkpoint counts as one.
  std::uint64_t collectives_ = 0;
  std::optional<std::uint64_t> counted_until_;  // a value of Group::collectives_begun()
  bool in_loop_ = false;                        // the last loop has not called end_loop()
  std::optional<std::uint64_t> resumed_step_;   // set if this job has loaded a checkpoint
  bool resumed_unevenly_ = false;               // other peers have resumed at other steps
  bool checks_total_ = false;              // false if the resumed step may be that of a peer with more data
  std::string excess_;                     // the error if no loop has reached the resumed step
  std::optional<std::uint64_t> loop_end_;  // the step at which the last loop ended
  std::uint64_t saved_step_ = 0;           // of the last checkpoint in `directory_`, or of the start
  std::uint64_t decided_step_ = 0;         // the last step that needs no further checkpoint decision
};

}  // namespace gossamer
