// Tracks the "step of the job": the step number that training loops, learning-rate schedules, checkpoints and
// metrics go by.
//
// Unless the run is asynchronous, that is simply the number of steps that this peer has taken, its "own
// count". Asynchronous peers share the work instead, so that fast peers take over from slow ones: a loop of N
// steps ends when the peers have taken N steps each on average. A peer uses its own count for as long as that
// is within a few steps of the mean count of all peers, and no member is far behind. From then on it follows
// the mean, so a fast peer repeats a step number now and then, and a slow one skips some. Every peer runs
// exactly one iteration with the number N - 1, and ends at N.
//
// A peer skips only the numbers that another one has run without a collective call. Some peer therefore runs
// each number, and all arrive at the loop's first call. If spare ranks make the mean advance faster than the
// fastest peer, that peer's numbers decide when the loop ends.
//
// In two cases, the peers cannot share the work. They then log a warning, and count their own steps:
//
//   - The loop makes a collective call, as in `if (step % 100 == 0) barrier()`, which needs all peers to see
//     the same step numbers. A call counts once its iteration has been completed, because until then the
//     program may have left the loop. A peer that has made its first call at a later step than another one
//     fails, because the two may not match.
//   - The peers' loops have different totals, as with uneven data. The mean would reach the largest total
//     only after one peer had made up for the steps that all others lack.
//
// A training loop gets this object from Worker::progress(), calls set_total(), and reads step(). The Worker
// makes the other calls. Not thread-safe.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <set>
#include <string_view>

#include "runtime/coordination/progress/progress_table.h"
#include "runtime/coordination/progress/step_counts.h"
#include "runtime/coordination/worker_env.h"

namespace gossamer {

class Balancer;
class LifeCycle;
class Reporter;
class RunConnection;

namespace wire {
class TrainingStateHeader;
}

class JobProgress final : public Protocol {
 public:
  // `peers` is the number of ranks, including absent ones. The references must outlive this object.
  JobProgress(WorkerEnv env, std::size_t peers, const LifeCycle& life, const RunConnection& connection,
              Reporter& reporter);
  ~JobProgress() override;

  // Says how the peers divide the micro-batches of each step.
  Balancer& balancer() const { return *balancer_; }

  // For the training loop.

  // The number of completed steps of the job. Worker::step() adds one. In an asynchronous run, the following
  // Worker::between_steps() may move it to the mean.
  std::uint64_t step() const;
  // The steps that this rank has taken. In an asynchronous run, that includes those of earlier processes with
  // this rank.
  std::uint64_t steps_taken() const;
  // Call before the first Worker::between_steps() of a loop that runs until step() reaches `total`, whichever
  // batches it gets. Pass no value for a loop that decides by itself when to end. A total of INT64_MAX or
  // more means the same.
  void set_total(std::optional<std::uint64_t> total);
  // Whether the loop has such a total, and step() has reached it.
  bool has_reached_total() const { return total_ && step() >= *total_; }
  // Call when the program has left its loop in the middle of an iteration, as by `break`, at the latest
  // before the next Worker::between_steps(). No other peer skips that step, and its collective calls do not
  // count as calls of the loop.
  void abandon_iteration();

  // For starting and resuming.

  // Call after every ExchangeSession::start().
  void session_started();
  // Whether the loop of this asynchronous run is known to give each peer its own steps, so that no other peer
  // would make up for one that is skipped.
  bool assigns_steps_to_peers() const { return has_fixed_steps_ || loops_differ_; }
  // Whether the other peers are known to make up for the steps that this one skips.
  bool may_skip_steps() const;
  // Sets step(). Call it after this peer's own count has been restored.
  void set_step(std::uint64_t step);
  // Collective. Continues from the counts that the peers have restored. `may_skip` is may_skip_steps() at
  // the time of this peer's checkpoint. If it is set, the first update() skips to the step of the furthest
  // peer, so that all begin with the same one.
  Result<> resume(bool may_skip);
  // These transfer the progress from a member to a joining peer. Errors: corrupt.
  void save(wire::TrainingStateHeader& header) const;
  Result<> load(const wire::TrainingStateHeader& header);

  // For each iteration, in this order. Errors: corrupt for a malformed message; invalid_argument if the
  // peers have made the loop's first collective call in different steps; those of the session.

  void begin_iteration();
  // Call after the step. `in_loop` is false if no Worker::between_steps() has preceded it.
  Result<> count_step(Duration compute_time, bool in_loop);
  // Does nothing if the iteration has been abandoned.
  void end_iteration();
  // Blocks while the known counts of the other peers are too old to tell whether the loop has ended.
  Result<> wait_for_recent_counts();
  // Decides on step() for the next iteration. All processes of a node must call it.
  Result<> update();

  Result<> poll() override;
  // Tells the other peers that this one has taken its last step.
  Result<> finish();

 private:
  bool shares_work() const;
  bool exchanges_counts() const;
  bool has_periodic_collectives() const;
  Result<> gather_resumed_steps(bool may_skip, std::vector<std::uint64_t>& own_steps);
  void skip_to_resumed_step();
  void note_collectives();
  std::uint64_t admitted_at() const;
  Result<> check_first_collective() const;
  void begin_loop(std::uint64_t end);
  void read_news();
  void adopt_findings(const PeerProgress& other);
  bool is_earliest_collective(std::uint64_t step) const;
  Result<> send_new_loop();
  Result<> compare_loops();
  void count_exact_step();
  Result<> exchange_messages();
  std::uint64_t step_from_mean();
  std::uint64_t step_in_lockstep();
  void warn_not_shared(std::string_view cause, std::string_view remedy);

  const WorkerEnv env_;
  const LifeCycle& life_;
  const RunConnection& connection_;
  Reporter& reporter_;

  const std::unique_ptr<Balancer> balancer_;
  StepCounts counts_;
  std::optional<std::uint64_t> total_;
  std::int64_t offset_ = 0;       // step() minus this peer's own count
  std::uint64_t resumes_at_ = 0;  // the step to which a resumed peer skips
  bool follows_mean_ = false;     // step() no longer goes by the own count
  bool needs_update_ = false;     // a step has been counted since the last update()
  bool has_fixed_steps_ = false;  // the latest step was not one of a loop with a total

  std::optional<std::uint64_t> iteration_;  // the step of the one in progress
  bool iteration_has_call_ = false;
  std::uint64_t noted_collectives_ = 0;  // Group::collectives_begun() at the last note_collectives()
  std::uint64_t latest_collective_ = 0;  // the step of this peer's latest call, also outside a loop
  std::optional<std::uint64_t> own_first_collective_;  // the step of this peer's first call within the loop
  std::optional<std::uint64_t> first_collective_;      // the earliest such step of any peer

  std::optional<LoopRange> loop_;     // the latest one that had a total
  std::set<LoopRange> others_loops_;  // those that may overlap a later loop of this peer
  bool has_new_loop_ = false;         // `loop_` has yet to be sent to the next member
  bool has_conflict_ = false;         // this peer has seen a loop that conflicts with its own
  bool loops_differ_ = false;         // any peer has announced that
  bool has_warned_ = false;
};

}  // namespace gossamer
