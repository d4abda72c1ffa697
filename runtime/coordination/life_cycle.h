// Records how far a training process has come: its stage, its steps, and whether it has been asked to stop.
//
//   ready ──▶ training ──▶ finished ──▶ saved ──▶ left
//
// A process that stops early or fails goes straight to `left`. Only rejoining an elastic run moves it
// backwards. docs/reference/checkpoints.md describes the transitions.
//
// This class does no I/O. The methods for stop requests are safe on any thread and in signal handlers. The
// others are not thread-safe.
#pragma once

#include <algorithm>
#include <atomic>
#include <cstdint>
#include <optional>

#include "base/clock.h"

namespace gossamer {

enum class PeerStage : std::uint8_t {
  ready,     // no step has begun in this process, so a checkpoint may still replace the state
  training,  // it has begun a step
  finished,  // all peers have taken their last step
  saved,     // the final model is on disk, or the run has no output
  left,      // the process is no longer a member
};

class LifeCycle {
 public:
  PeerStage stage() const { return stage_; }
  bool has_stepped() const { return stage_ != PeerStage::ready; }
  bool finished() const { return stage_ == PeerStage::finished || stage_ == PeerStage::saved; }
  // Whether this process has neither taken a step nor restored any.
  bool is_at_start() const { return !has_stepped() && steps_ == 0; }

  void mark_training() { stage_ = std::max(stage_, PeerStage::training); }
  void mark_finished() { stage_ = PeerStage::finished; }
  void mark_saved() { stage_ = PeerStage::saved; }
  void mark_left() { stage_ = PeerStage::left; }
  // A process that rejoins after its last step has to finish again.
  void mark_rejoining() { stage_ = std::min(stage_, PeerStage::training); }

  // This peer's own count of completed steps, including those restored from a checkpoint or a member.
  std::uint64_t steps() const { return steps_; }
  void count_step() { ++steps_; }
  // For LocalModel::restore_step(), which also informs the training loop.
  void set_steps(std::uint64_t steps) { steps_ = steps; }
  // That count when this process resumed, from a checkpoint or with a nonzero start_at(), if it has.
  std::optional<std::uint64_t> resumed_step() const { return resumed_step_; }
  bool is_at_resumed_step() const { return resumed_step_ == steps_; }
  void mark_resumed() { resumed_step_ = steps_; }

  // The learning rate of the last step, if this process has taken one.
  std::optional<double> last_lr() const { return last_lr_; }
  void set_last_lr(double lr) { last_lr_ = lr; }

  // The time from which the computation of the current step is measured. Work that is not training, such as
  // saving a checkpoint, moves it forward. It is a reading of Reporter::compute_clock().
  Time step_started() const { return step_started_; }
  void set_step_started(Time time) { step_started_ = time; }

  // This is only the flag that a signal handler can set. JobStop passes it on to the StopState.
  void request_stop(Time now) {
    if (stop_requested_) return;
    stop_requested_at_ = now;
    stop_requested_ = true;
  }
  // The time of the first request. REQUIRES: stop_requested().
  Time stop_requested_at() const { return stop_requested_at_; }
  bool stop_requested() const { return stop_requested_; }
  // The same flag, for a background thread to watch.
  const std::atomic<bool>& stop_flag() const { return stop_requested_; }

 private:
  PeerStage stage_ = PeerStage::ready;
  std::uint64_t steps_ = 0;
  std::optional<std::uint64_t> resumed_step_;
  std::optional<double> last_lr_;
  Time step_started_;
  std::atomic<bool> stop_requested_ = false;
  std::atomic<Time> stop_requested_at_;
};

}  // namespace gossamer
