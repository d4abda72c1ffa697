// Knows how far this process has come with a stop, why it stops, who saves, and when it must give up waiting.
//
//   running ──▶ requested ──▶ proposed ──▶ agreed ──▶ saving
//      │            │             │           │          │
//      └────────────┴─────────────┴───────────┴──────────┴──▶ alone
//
// The phase only advances, and may skip some: a peer can learn of a stop from the agreement. JobStop brings
// the requests here, and the CheckpointCoordinator makes the other transitions. "The path of a stop" in
// docs/development/architecture.md has the whole sequence.
//
// This class does no I/O. Not thread-safe: a signal handler sets only LifeCycle::request_stop().
#pragma once

#include <algorithm>
#include <cstdint>
#include <optional>

#include "base/clock.h"

namespace gossamer {

enum class StopPhase : std::uint8_t {
  running,
  requested,  // the grace period, timeouts.stop, has begun
  proposed,   // this peer has asked the others for a final checkpoint
  agreed,     // the next checkpoint is the final one
  saving,     // this process has written its file of that checkpoint, and takes no further step
  alone,      // it no longer waits for the other peers, and saves without them
};

enum class StopReason : std::uint8_t {
  none,
  signal,   // a signal or request_stop() in this peer
  command,  // `gossamer stop`
  peer,     // another peer of a fixed job has had a signal
};

// Who writes the checkpoint of a stop.
enum class Saver : std::uint8_t {
  weights_only,  // nobody, so a stop keeps at most each peer's weights
  runtime,       // the CheckpointSaver, in Worker::between_steps()
  framework,     // the program, when Checkpointer::agree_to_stop() tells it to
};

class StopState {
 public:
  // How the session is waiting for other peers.
  struct Waiting {
    Duration total{};         // since the session began
    bool is_blocked = false;  // it is waiting now
    bool delays_stop = true;  // false if saving alone would not be faster
  };

  explicit StopState(Duration grace_period) : grace_period_(grace_period) {}

  StopPhase phase() const { return phase_; }
  // That of the first request, except that `command` replaces the others: such a job must not be requeued.
  StopReason reason() const { return reason_; }
  bool is_alone() const { return phase_ == StopPhase::alone; }
  // Whether the phase `saving` has been reached, even if `alone` has followed.
  bool has_final_checkpoint() const { return has_final_checkpoint_; }

  Saver saver() const { return saver_; }
  // A framework that saves goes on doing so, even if its loop also passes the runtime's step boundaries.
  void set_saver(Saver saver) { saver_ = std::max(saver_, saver); }

  // ---- Transitions. The grace period begins at the earliest of their times.

  void request(StopReason reason, Time time);
  // Returns whether the other peers have yet to be asked.
  bool propose(Time time);
  void agree(Time time);
  // Call when this process has written any checkpoint. Returns whether that is the final one.
  bool note_checkpoint();
  void go_alone(Time time);

  // ---- The deadline. The peers get half of the grace period to stop together, and the rest to save alone.

  Duration time_together() const { return grace_period_ / 2; }
  bool is_overdue(Time now) const { return requested_at_ && now - *requested_at_ >= time_together(); }
  // Call regularly during a stop. Returns whether it is overdue, and other peers have delayed it by a quarter
  // of the grace period and still do.
  bool has_waited_too_long(const Waiting& waiting, Time now);

 private:
  void advance(StopPhase phase, StopReason reason, Time time);

  const Duration grace_period_;
  StopPhase phase_ = StopPhase::running;
  StopReason reason_ = StopReason::none;
  Saver saver_ = Saver::weights_only;
  bool has_final_checkpoint_ = false;
  std::optional<Time> requested_at_;
  Duration delay_{};                      // by other peers, since the request
  std::optional<Duration> counted_wait_;  // Waiting::total when that was last updated
};

}  // namespace gossamer
