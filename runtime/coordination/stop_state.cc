#include "runtime/coordination/stop_state.h"

namespace gossamer {

void StopState::advance(StopPhase phase, StopReason reason, Time time) {
  phase_ = std::max(phase_, phase);
  if (reason_ == StopReason::none || reason == StopReason::command) reason_ = reason;
  requested_at_ = std::min(time, requested_at_.value_or(time));
}

void StopState::request(StopReason reason, Time time) { advance(StopPhase::requested, reason, time); }

bool StopState::propose(Time time) {
  const bool is_new = phase_ < StopPhase::proposed;
  advance(StopPhase::proposed, StopReason::signal, time);
  return is_new;
}

void StopState::agree(Time time) { advance(StopPhase::agreed, StopReason::peer, time); }

bool StopState::note_checkpoint() {
  if (phase_ == StopPhase::agreed) {
    phase_ = StopPhase::saving;
    has_final_checkpoint_ = true;
  }
  return has_final_checkpoint_;
}

void StopState::go_alone(Time time) { advance(StopPhase::alone, StopReason::peer, time); }

// A transfer on a slow link consists of many short waits, so they are added up. The time for computing is
// not, because a long step is no reason to give up a checkpoint from which the job resumes exactly.
bool StopState::has_waited_too_long(const Waiting& waiting, Time now) {
  const Duration waited = waiting.total - counted_wait_.value_or(waiting.total);
  counted_wait_ = waiting.total;
  if (!waiting.delays_stop) return false;
  delay_ += std::max(waited, Duration::zero());  // a new session counts from zero
  return waiting.is_blocked && is_overdue(now) && delay_ >= grace_period_ / 4;
}

}  // namespace gossamer
