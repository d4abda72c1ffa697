// Keeps the history of shares (runtime/plan/shares.h), which says how many micro-batches each peer takes.
//
// Fixed shares follow from the settings. With `balance: auto`, each peer times its computation and reports it
// to the aggregator, which asks its SharePolicy and proposes any change for the session's agenda
// (runtime/plan/agenda/agenda_driver.h). In a node, only the leader reports and proposes.
//
// The history outlives the session: it is a part of checkpoints, and of the state that a joining peer
// receives.
//
// Obtain it from JobProgress::balancer(). Not thread-safe.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "base/state_archive.h"
#include "runtime/coordination/worker_env.h"
#include "runtime/plan/share_policy.h"

namespace gossamer {

class AgendaDriver;
class Group;
class LifeCycle;
class RunConnection;

namespace wire {
class ShareState;
class TrainingStateHeader;
}  // namespace wire

class Balancer {
 public:
  // `ranks` includes the absent ones. The references must outlive this object.
  Balancer(WorkerEnv env, std::size_t ranks, const LifeCycle& life, const RunConnection& connection);

  // For the training loop; see the Worker's methods for micro-batches.

  bool enabled() const { return env_.config.balance.enabled(); }
  std::uint32_t nominal() const { return nominal_; }
  Result<> set_nominal(std::uint64_t count);
  const ShareHistory& history() const { return history_; }
  std::uint64_t last_announced_step() const;
  // These describe this peer in its current step; see ShareChange.
  std::uint32_t count() const;
  double weight() const;
  double workload() const { return static_cast<double>(count()) / nominal_; }  // relative to a nominal step
  // The sum of its counts in the earlier steps.
  std::uint64_t count_before() const;

  // For starting and resuming. Errors: corrupt for malformed data; those of the session.

  // Call before each ExchangeSession::start().
  void session_opened();
  // Call next, if the session is the one with which the job begins. `ranks` must be the same on all of them.
  void set_first_members(std::vector<PeerId> ranks);
  // Writes the history for a checkpoint. It is empty if the run has never used `balance`.
  void save(const StateWriter& to) const;
  // Collective. Continues the saved history, unless this session has one of its own already. Call
  // step_restored() afterwards.
  Result<> restore(const StateReader& from);
  // Call when the step has been set by anything but a joining peer's state.
  void step_restored();
  // These transfer the history from a member to a joining peer.
  void save(wire::TrainingStateHeader& header) const;
  Result<> load(const wire::TrainingStateHeader& header);
  // Takes the changes on the session's agenda. Call it after share_agenda() on a peer that has joined.
  Result<> read_agenda();

  // For each step.

  // Fails with invalid_argument if the nominal count does not suit the settings or the other peers.
  Result<> check_nominal() const;
  // Call after share_agenda(), and before the step is counted. `seconds` is the node's time for a recent step
  // with the current count(), without waits. A GPU may not have completed one yet. Errors: as above;
  // invalid_argument if a peer has another nominal count.
  Result<> end_step(std::optional<double> seconds);

 private:
  bool is_automatic() const { return env_.config.balance.automatic; }
  void rebuild();
  Result<> adopt(std::vector<ShareChange> agreed);
  void report(std::optional<double> seconds);
  Result<bool> receive_reports();
  void note_absences();
  std::optional<std::uint64_t> first_missed_step(const ShareChange& change) const;
  Result<> revise_shares(bool has_reports);
  void log_change();

  const WorkerEnv env_;
  const LifeCycle& life_;
  const RunConnection& connection_;

  // The history consists of the initial shares, which depend on the first three, and of the agreed changes.
  InitialRanks ranks_;
  std::uint32_t nominal_ = 1;
  EarlierShares earlier_;
  std::vector<ShareChange> agreed_;
  ShareHistory history_;

  bool is_restored_ = false;                      // `earlier_` is from a checkpoint
  std::optional<std::uint32_t> members_nominal_;  // on a peer that has joined
  std::optional<std::uint64_t> logged_step_;      // of the latest change that has been logged

  // Of the current session.
  Group* group_ = nullptr;
  AgendaDriver* agenda_ = nullptr;
  PeerId rank_ = 0;
  bool has_ended_step_ = false;
  std::size_t entries_read_ = 0;  // of the agenda
  SpeedReport unreported_;
  std::size_t reported_steps_ = 0;  // with the count of `unreported_`
  std::optional<SharePolicy> policy_;
  std::map<PeerId, std::uint64_t> missed_since_;  // for each absent rank; see ShareChange
  std::optional<std::uint32_t> revised_view_;     // the shares are known to suit its members
};

}  // namespace gossamer
