// The step of the job, which loops, schedules, checkpoints and metrics go by.
//
// Unless the run is asynchronous, that is the peer's own count. Asynchronous peers share the work instead: a
// loop of N steps ends when they have taken N steps each on average (step_counts.h). A peer counts its own
// steps for as long as it stays within a few steps of that mean. From then on it follows the mean, so a fast
// peer repeats a step number now and then, and a slow one skips some. Every peer has exactly one iteration
// with the number N - 1, and ends at N.
//
// A loop that makes a collective call in an iteration needs all peers to see the same step numbers. The first
// such call therefore calls the others to that iteration, and all count their own steps from there on.
//
// Peers whose loops have different totals, as with uneven data, also count their own steps. The mean would
// reach the larger total only after that peer had taken the steps that all others lack.
//
// Worker::progress() returns it. Not thread-safe.
#pragma once

#include <cstdint>
#include <optional>
#include <string_view>

#include "runtime/worker/step_counts.h"

namespace gossamer {

class PeerContext;

class JobProgress {
 public:
  JobProgress(PeerContext& peer, const Clock& clock) : peer_(peer), counts_(clock) {}

  // The number of completed steps. Worker::step() adds one, and only the end of the iteration corrects it.
  std::uint64_t step() const;
  // This rank's part of the work, including that of earlier incarnations in an asynchronous run.
  std::uint64_t steps_taken() const;

  // Call before the first Worker::between_steps() of a loop that runs until step() reaches `total`, whichever
  // batches it gets. Pass no value for a loop that decides by itself when to end. A total of INT64_MAX or
  // more means the same.
  void set_total(std::optional<std::uint64_t> total);
  // Optional. Call when the program has left the iteration that Worker::begin_step() began, as by `break`.
  void end_iteration();

 private:
  friend class Checkpointer;
  friend class Finalizer;
  friend class Recovery;
  friend class Worker;

  // The iteration in progress.
  struct Iteration {
    std::uint64_t step = 0;
    std::uint64_t collectives = 0;  // that had begun before it
  };

  // The steps of the job that a loop covers. If all peers run the same loops, any two are equal in their ends
  // or disjoint, however far apart the peers are.
  struct Loop {
    std::uint64_t begin = 0;
    std::uint64_t end = 0;

    bool conflicts_with(const Loop& other) const;
  };

  // Call once the number of ranks is known, and after every ExchangeSession::start().
  void create(std::size_t peers);
  void session_started();
  // Sets step() after a checkpoint has restored this peer's own count.
  void set_step(std::uint64_t step);
  // Collective. Continues from the counts that the peers have restored.
  Result<> resume();
  // Transfer the progress to a peer that joins.
  void save(Writer& to) const;
  Result<> load(Reader& from);

  void begin_iteration();
  // Call after each step. `in_loop` is false if no Worker::between_steps() has preceded it.
  Result<> count_step(Duration compute_time, bool in_loop);
  // Call before update(). Blocks while this peer knows too little about the others to take another step.
  Result<> wait_for_news();
  // Corrects step() at a step boundary. Collective within a node.
  Result<> update();
  // Call while the session waits.
  Result<> waiting();
  // Call after the last step.
  Result<> finish();

  bool is_shared() const;
  bool communicates() const;
  bool has_own_collectives() const;
  void check_for_collective();
  void begin_loop(std::uint64_t end);
  Result<> compare_loops();
  Result<> exchange_messages();
  std::uint64_t step_of_job();
  std::uint64_t step_in_lockstep();
  void warn(std::string_view cause, std::string_view remedy);

  PeerContext& peer_;
  StepCounts counts_;
  std::optional<std::uint64_t> total_;
  std::int64_t offset_ = 0;   // step() minus this peer's own count
  bool follows_ = false;      // step() has left the own count for the mean
  bool has_stepped_ = false;  // since the last update()
  std::optional<Iteration> iteration_;
  // The iteration of the first collective call: on this peer, and the earliest on any peer.
  std::optional<std::uint64_t> own_first_call_, first_call_;
  std::optional<Loop> loop_;   // the latest one that had a total
  Loop neighbours_loop_;       // likewise, of the member before this one
  bool has_new_loop_ = false;  // since the last compare_loops()
  bool loops_differ_ = false;  // between any two peers
  bool has_warned_ = false;
};

}  // namespace gossamer
