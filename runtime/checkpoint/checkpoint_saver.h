// Writes the state of this process to checkpoints.
//
// A process's file has up to three parts: the TrainingState with the counters of the metrics; the "history",
// which is its position in the run and the usual scales of its weights; and the state of the gossip
// algorithm. With fixed membership, the last part is consistent only if all peers save together, so a peer
// that saves alone leaves it out. CheckpointLoader reads these files.
//
// A CheckpointCoordinator agrees with the other peers on when to save, and commits the files. It belongs to
// one session, so call attach() and detach() for each. Not thread-safe.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <string>

#include "runtime/checkpoint/checkpoint_space.h"
#include "runtime/checkpoint/coordinator.h"
#include "runtime/checkpoint/member_list_writer.h"
#include "runtime/coordination/worker_env.h"

namespace gossamer {

class CheckpointDirectory;
class JobProgress;
class LifeCycle;
class LocalModel;
class MetricsRecorder;
class Reporter;
class RunConnection;
class RunIdentity;

class CheckpointSaver final : public Protocol {
 public:
  struct Options {
    const Layout& full_layout;  // of the whole model, even if this process exchanges only a slice
    bool synchronous = false;   // see CheckpointCommitter::make_synchronous()
  };

  // The references must outlive this object.
  CheckpointSaver(WorkerEnv env, Options options, LifeCycle& life, StopState& stop,
                  const RunConnection& connection, LocalModel& model, const JobProgress& progress,
                  Reporter& reporter, MetricsRecorder& metrics, const CheckpointDirectory& directory,
                  const RunIdentity& identity);

  // Call attach() when a session has opened, and detach() before it closes.
  void attach();
  void detach();
  bool attached() const { return coordinator_ != nullptr; }
  // These require attached().
  CheckpointCoordinator& coordinator() const { return *coordinator_; }
  MemberListWriter& member_list() const { return *member_list_; }
  CheckpointSpace& space() { return space_; }

  // Call when training starts or resumes. Starts the checkpoint interval, and the time of the metrics, at the
  // current step.
  Result<> start_clocks();
  // Continues from a checkpoint's SavedPosition::collectives.
  void restore_collectives(std::uint64_t count) { collectives_ = count; }
  // Returns the manifest of a checkpoint at the current step, without its files.
  Manifest describe_run() const;
  // Its Manifest::settings, if the plan `blocks` or not; see with_chosen_hops().
  std::map<std::string, std::string> describe_settings(bool blocks) const;

  // Call when the loop goes on to another step.
  void begin_step();
  // Advances the commit in progress, and a stop. Errors: interrupted if the other peers delay the stop for
  // too long.
  Result<> poll() override;
  // If this process has been asked to stop, and the runtime has a directory, asks for a final checkpoint.
  void propose_requested_stop();

  // Call at every step boundary. Saves if the peers agree that an automatic or final checkpoint is due.
  // Errors: diverged; io if no checkpoint fits. REQUIRES: checkpoints are enabled.
  Result<> save_if_due();
  // Collective. Saves an automatic checkpoint now. Errors: diverged.
  Result<> save_automatic();
  // Collective. Saves to any directory, and keeps the newest `keep` checkpoints there.
  Result<> save(const std::string& directory, std::uint32_t keep);
  // Saves without the other peers after a failure, provided that the state is healthy and a job could resume
  // from it. saved_for_exit() has the outcome.
  void save_emergency();
  // Saves without the other peers, whose loops have ended at other steps.
  void save_last_step_alone();
  // Saves this process's part of a sharded model to `directory` without communication, in the form of a
  // checkpoint. Returns true if that has completed it. REQUIRES: has_valid_state().
  bool save_shards(const std::string& directory);
  // Whether the state of this process is complete and has no bad values. Does not communicate.
  bool has_valid_state();
  // Collective. Writes an archive with the run's ID, the history and the algorithm state to `to`.
  Result<> save_algorithm_state(Writer& to);
  // Adds to the error of a run that has diverged after an alarm how to continue from before it. Returns any
  // other error as it is.
  Error with_way_back(Error error) const;

  // Whether steps have been taken since the start, or since the last checkpoint in the claimed directory.
  bool has_unsaved_steps() const;
  // Whether a checkpoint was committed for this peer's early exit. begin_step() clears it.
  bool saved_for_exit() const { return saved_for_exit_; }
  void set_saved_for_exit(bool saved) { saved_for_exit_ = saved; }

  // An elastic run keeps a list of its members next to the checkpoints, so that a restarted job knows which
  // peers and disks it needs. Call this between steps to update it.
  void record_members();
  // Records in the list of `rank` that none of the `last` members is running. Needs no session.
  void record_no_members(PeerId rank, MemberList last) const;

 private:
  bool keeps_member_list() const;
  std::optional<std::uint64_t> healthy_step() const;
  bool can_save_emergency();
  void count_collectives();
  Result<> try_to_save_cut();
  Result<> submit(const std::string& directory, std::uint32_t keep,
                  const CheckpointCoordinator::WriteState& write);
  bool submit_alone(const std::string& directory, std::string_view kind);
  Result<> write_state(StateFileWriter& file, bool with_algorithm);
  Result<> write_training_state(StateFileWriter& file);
  void write_history(const StateWriter& to) const;

  const WorkerEnv env_;
  const Options options_;
  LifeCycle& life_;
  StopState& stop_;
  const RunConnection& connection_;
  LocalModel& model_;
  const JobProgress& progress_;
  Reporter& reporter_;
  MetricsRecorder& metrics_;
  const CheckpointDirectory& directory_;
  const RunIdentity& identity_;

  CheckpointSpace space_{env_, life_, connection_, model_};
  std::unique_ptr<CheckpointCoordinator> coordinator_;
  std::unique_ptr<MemberListWriter> member_list_;
  std::uint64_t saved_step_ = 0;    // of the last checkpoint in the claimed directory, or of the start
  std::uint64_t decided_step_ = 0;  // the last step for which save_if_due() has decided
  std::string last_directory_;      // of the last regular checkpoint
  bool saved_for_exit_ = false;
  // The run's collective calls up to the last step boundary. A common checkpoint counts as one.
  std::uint64_t collectives_ = 0;
  std::optional<std::uint64_t> counted_until_;  // Group::collectives_begun() when that was last updated
};

}  // namespace gossamer
