#include "runtime/monitoring/collector/progress_tracker.h"

#include <algorithm>
#include <utility>
#include <vector>

namespace gossamer {
namespace {

constexpr std::size_t kMilestonesKept = 4096;
constexpr std::size_t kReadingsKept = 32;
constexpr std::size_t kComputeTimesKept = 31;

// Returns the entry at which the second half of a history begins. The first half may be a warm-up.
template <class Entry>
const Entry& middle_of_history(const std::deque<Entry>& history) {
  return history[(history.size() - 1) / 2];
}

}  // namespace

ProgressTracker::ProgressTracker(const Clock& clock, std::function<Counters()> read)
    : clock_(clock), read_(std::move(read)), phase_began_(clock.now()) {}

void ProgressTracker::set_phase(RunPhase phase) {
  if (phase == phase_) return;
  const Time now = clock_.now();
  phase_times_[phase_] += now - phase_began_;
  phase_ = phase;
  phase_began_ = now;
}

std::map<std::string, double> ProgressTracker::seconds_by_phase() const {
  std::map<RunPhase, Duration> times = phase_times_;
  times[phase_] += clock_.now() - phase_began_;
  std::map<std::string, double> by_name;
  for (const auto& [phase, time] : times)
    if (time > Duration::zero()) by_name[std::string(phase_name(phase))] = seconds(time);
  return by_name;
}

void ProgressTracker::restart(std::uint64_t step) {
  counted_steps_ = 0;
  milestones_ = {{step, clock_.now()}};
  readings_ = {{step, read_()}};
}

void ProgressTracker::count_step(std::uint64_t step, double compute_s, std::uint64_t period) {
  ++counted_steps_;
  compute_times_.push_back(compute_s);
  if (compute_times_.size() > kComputeTimesKept) compute_times_.pop_front();

  // Milestones are a second apart, but closer at first, so that a short job has some too.
  const Time now = clock_.now();
  const Duration spacing = std::min<Duration>(std::chrono::seconds(1), (now - milestones_.front().at) / 16);
  if (step < milestones_.back().step + period || now - milestones_.back().at < spacing) return;
  milestones_.push_back({step, now});
  if (milestones_.size() > kMilestonesKept) milestones_.pop_front();
  readings_.push_back({step, read_()});
  if (readings_.size() > kReadingsKept) readings_.pop_front();
}

void ProgressTracker::add_loss(double loss) {
  ++losses_;
  if (losses_ == 1)
    loss_ = loss;
  else
    loss_ += (loss - loss_) / static_cast<double>(losses_);
}

void ProgressTracker::add_speed(StatusReport& report) const {
  if (!compute_times_.empty()) {
    std::vector<double> sorted(compute_times_.begin(), compute_times_.end());
    std::ranges::sort(sorted);
    report.compute_s = sorted[(sorted.size() - 1) / 2];
  }
  if (readings_.size() < 2) return;
  const auto& [first_step, first] = middle_of_history(readings_);
  const auto& [last_step, last] = readings_.back();
  const double elapsed = last.seconds - first.seconds;
  if (elapsed <= 0) return;
  report.step_s = elapsed / static_cast<double>(last_step - first_step);
  report.waiting_share = std::clamp((last.waited_s - first.waited_s) / elapsed, 0.0, 1.0);
  for (auto [peer, time] : last.sending) {
    if (first.sending.contains(peer)) time -= first.sending.at(peer);
    const double share = std::max(0.0, seconds(time) / elapsed);  // the time of a restarted peer begins anew
    report.sending_share += share;
    if (share <= report.busiest_share) continue;
    report.busiest_share = share;
    report.busiest_link = peer;
  }
}

double ProgressTracker::seconds_left(const StatusReport& report, std::uint64_t exact_steps) const {
  // The first step may include minutes of compilation.
  if (report.step >= report.steps || counted_steps_ < 2 || milestones_.size() < 2) return kUnknown;
  const Milestone& first = middle_of_history(milestones_);
  const Milestone& last = milestones_.back();
  const double per_step = seconds(last.at - first.at) / static_cast<double>(last.step - first.step);
  if (report.step >= exact_steps) return per_step * static_cast<double>(report.steps - report.step);

  // Gossip may be a hundred times as fast as the exact start. So far, only its computation is known.
  const std::uint64_t last_exact_step = std::min(exact_steps, report.steps);
  return per_step * static_cast<double>(last_exact_step - report.step) +
         report.compute_s * static_cast<double>(report.steps - last_exact_step);
}

StatusReport ProgressTracker::take_report(std::uint64_t step, std::uint64_t exact_steps) {
  losses_ = 0;
  StatusReport report{.step = step, .loss = loss_, .phase = phase_};
  if (step <= total_) report.steps = total_;  // otherwise the program has gone on after its loop
  add_speed(report);
  if (phase_ != RunPhase::finishing && phase_ != RunPhase::joining)
    report.left_s = seconds_left(report, exact_steps);
  return report;
}

double seconds_left_with_fragments(const StatusReport& report, const FragmentSchedule& fragments, Round round,
                                   std::uint64_t steps_per_round, double shortest_step_s) {
  const bool can_speed_up = report.left_s > 0 && report.step_s > shortest_step_s;
  if (!can_speed_up) return report.left_s;
  const double current = fragments.count_in(round);
  const auto relative_time = [&](Round later) {
    return std::max(current / fragments.count_in(later), shortest_step_s / report.step_s);
  };

  const Round rounds_left = (report.steps - report.step + steps_per_round - 1) / steps_per_round;
  const Round end = round + rounds_left;
  double total = 0;
  for (; round < end && fragments.count_in(round) < fragments.final_count(); ++round)
    total += relative_time(round);
  total += relative_time(round) * static_cast<double>(end - round);
  return report.left_s * total / static_cast<double>(rounds_left);
}

}  // namespace gossamer
