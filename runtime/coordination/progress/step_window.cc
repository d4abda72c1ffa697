#include "runtime/coordination/progress/step_window.h"

#include <algorithm>

namespace gossamer {

// How long to wait for an answer before the partner counts as frozen. The minimum covers the stalls of a busy
// host.
Duration StepWindow::patience(const Partner& partner) const {
  return std::max<Duration>(std::chrono::milliseconds(200),
                            4 * partner.round_trip.value_or(last_round_trip_));
}

// Whether several steps of `step_time` pass while a message travels. However fast the network is, a message
// may wait for a time slice of the scheduler.
bool StepWindow::outruns_messages(Duration step_time, const Partner& partner) const {
  constexpr Duration kTimeSlice = std::chrono::milliseconds(3);
  return step_time < std::max(partner.round_trip.value_or(Duration()) / 3, kTimeSlice);
}

void StepWindow::count_step(std::uint64_t steps, Duration step_time, Time now) {
  for (auto& [rank, partner] : partners_) {
    if (now - last_step_ > patience(partner) && outruns_messages(step_time, partner))
      partner.paused_at = steps;
    if (partner.query) partner.query->unanswered += step_time;
  }
  steps_ = steps;
  step_time_ = step_time;
  last_step_ = now;
}

void StepWindow::count_wait(Duration time) {
  for (auto& [rank, partner] : partners_)
    if (partner.query) partner.query->unanswered += time;
}

// A count ages by about one window per hop, so less than half of the remaining steps can be unknown.
void StepWindow::resize(double remaining, std::size_t hops) {
  const double share = remaining / static_cast<double>(2 * std::max<std::size_t>(hops, 1));
  size_ = static_cast<std::uint64_t>(std::max(share, static_cast<double>(kSmallest)));
}

std::uint64_t StepWindow::size_for(const Partner& partner) const {
  return partner.is_outdated() ? kSmallest : size_;
}

// The first query measures the round trip. Later ones are needed only if this peer could have to wait for
// them.
bool StepWindow::asks(PeerId rank, Time now) {
  Partner& partner = partners_[rank];
  const std::uint64_t size = size_for(partner);
  const bool may_wait = seconds(step_time_) * static_cast<double>(size) < seconds(patience(partner));
  const bool is_due = partner.asked_at == 0 || (may_wait && steps_ >= partner.asked_at + size / 2);
  if (partner.query || !is_due) return false;
  partner.query = Query{now};
  partner.asked_at = steps_;
  return true;
}

void StepWindow::receive(PeerId rank, std::uint64_t known_steps, Duration step_time, Time now) {
  Partner& partner = partners_[rank];
  if (step_time > Duration::zero()) partner.step_time = step_time;
  if (!partner.query || known_steps < partner.asked_at) return;
  // Both peers read their messages only between steps. The late answer of a frozen partner says little.
  const Duration in_transit = now - partner.query->sent - step_time - step_time_;
  last_round_trip_ = std::clamp(in_transit, Duration(), patience(partner));
  partner.round_trip = last_round_trip_;
  partner.answered_at = partner.asked_at;
  partner.query.reset();
}

Duration StepWindow::time_to_wait(PeerId rank) const {
  const auto found = partners_.find(rank);
  if (found == partners_.end()) return {};
  const Partner& partner = found->second;
  if (!partner.query || steps_ < partner.asked_at + size_for(partner)) return {};
  if (!partner.is_outdated() && !outruns_messages(partner.step_time.value_or(step_time_), partner)) return {};
  return std::max(patience(partner) - partner.query->unanswered, Duration());
}

}  // namespace gossamer
