#include "runtime/monitoring/metrics/speedup_estimate.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <vector>

#include "runtime/monitoring/metrics/wording.h"

namespace gossamer {
namespace {

constexpr std::uint64_t kGossipWarmUp = 4;  // steps, which open connections and allocate buffers
constexpr std::size_t kFewestTimes = 5;
constexpr std::size_t kTimesUntilDue = 25;
constexpr std::size_t kTimesKept = 1000;
constexpr double kSmallestGain = 1.1;  // less is within the noise of so few steps

double median_time(const std::deque<double>& times) {
  std::vector<double> sorted(times.begin(), times.end());
  std::ranges::sort(sorted);
  return (sorted[(sorted.size() - 1) / 2] + sorted[sorted.size() / 2]) / 2;
}

}  // namespace

void SpeedupEstimate::Stretch::extend(Moment now, std::uint64_t period) {
  compute_times.push_back(now.computed_s);
  if (compute_times.size() > kTimesKept) compute_times.pop_front();
  if (now.step < last.step + period) return;
  times.push_back((now.seconds - last.seconds) / static_cast<double>(now.step - last.step));
  if (times.size() > kTimesKept) times.pop_front();
  last = now;
}

double SpeedupEstimate::Stretch::bytes_per_step(const Counters& after, std::uint64_t step) const {
  return (after.bytes_sent - before.bytes_sent) / std::max(1.0, static_cast<double>(step - first.step));
}

// Keeps the latest few times, so that a run which ends soon afterwards still has an estimate.
bool SpeedupEstimate::set_fragments(std::uint32_t fragments) {
  if (std::exchange(fragments_, fragments) == fragments) return false;
  if (!gossip_) return true;
  while (gossip_->times.size() > kFewestTimes) gossip_->times.pop_front();
  gossip_->first = now_;
  gossip_->before = read_();
  return true;
}

void SpeedupEstimate::count_step(std::uint64_t step, double seconds, double computed_s, std::size_t members,
                                 std::uint64_t period) {
  now_ = {step, seconds, computed_s};
  if (!first_step_) first_step_ = step;
  if (step <= exact_steps_)
    count_exact_step(members);
  else
    count_gossip_step(members, period);
}

void SpeedupEstimate::continue_or_begin(std::optional<Stretch>& stretch, std::size_t members) const {
  if (stretch && stretch->members == members && stretch->shares_since == shares_since_) return;
  stretch = Stretch{members, shares_since_, now_, now_, read_()};
}

void SpeedupEstimate::count_exact_step(std::size_t members) {
  const std::uint64_t warm_at = (*first_step_ + exact_steps_) / 2;
  if (exact_bytes_ || now_.step < warm_at) return;
  continue_or_begin(exact_, members);
  exact_->extend(now_, 1);
  if (now_.step != exact_steps_) return;
  const Counters counters = read_();
  const double steps = std::max(1.0, static_cast<double>(now_.step - exact_->first.step));
  exact_bytes_ = exact_->bytes_per_step(counters, now_.step);
  exact_waited_s_ = (counters.waited_s - exact_->before.waited_s) / steps;
}

void SpeedupEstimate::count_gossip_step(std::size_t members, std::uint64_t period) {
  if (now_.step < std::max(*first_step_, exact_steps_) + kGossipWarmUp) return;
  continue_or_begin(gossip_, members);
  gossip_->extend(now_, period);
}

void SpeedupEstimate::interrupt() {
  first_step_.reset();
  gossip_.reset();
  if (!exact_bytes_) exact_.reset();
}

bool SpeedupEstimate::take_due() {
  if (was_due_ || !gossip_ || gossip_->times.size() != kTimesUntilDue) return false;
  was_due_ = true;
  return true;
}

std::string SpeedupEstimate::obstacle() const {
  if (exact_steps_ < 2 * kFewestTimes) return fmt::format("exact_steps is less than {}", 2 * kFewestTimes);
  if (!exact_bytes_ || exact_->times.size() < kFewestTimes) return "too few of the exact steps were timed";
  if (exact_->members != gossip_->members) return "the number of members has changed";
  if (exact_->shares_since != gossip_->shares_since) return "the shares of the micro-batches have changed";
  return "";
}

std::string SpeedupEstimate::compare_measured_times() const {
  const double exact = median_time(exact_->times);
  const double gossip = median_time(gossip_->times);
  // A loop that times its own computation may include the all-reduce of its backward pass.
  const double exact_compute =
      std::min(median_time(exact_->compute_times), std::max(0.0, exact - exact_waited_s_));
  const double gossip_compute = median_time(gossip_->compute_times);
  const double measured = exact / gossip;
  const double at_equal_load = (exact - exact_compute + gossip_compute) / gossip;
  const auto [least, most] = std::minmax(measured, at_equal_load);

  const std::string times = fmt::format("a step takes {} with all-reduce and {} with gossip",
                                        format_step_time(exact), format_step_time(gossip));
  const std::string change = fmt::format("the computation alone went from {} to {}",
                                         format_step_time(exact_compute), format_step_time(gossip_compute));
  if (least >= kSmallestGain) {
    const std::string text =
        fmt::format("gossip makes steps {:.1f} times as fast as all-reduce\n{}", least, times);
    if (measured < kSmallestGain * least) return text;
    return fmt::format("{}\n{}, which is not counted as a gain", text, change);
  }
  // The two estimates always differ a little. That is no reason to withhold the result.
  const bool has_load_changed = most >= kSmallestGain * least;
  if (most < kSmallestGain || !has_load_changed)
    return "gossip brings no clear gain in speed here, so keep DDP unless your machines fail\n" + times;
  return fmt::format(
      "the gain of gossip is unclear: steps are {:.1f} to {:.1f} times as fast as all-reduce\n{}\n{}", least,
      most, times, change);
}

bool SpeedupEstimate::has_estimate() const {
  if (!gossip_ || gossip_->times.size() < kFewestTimes) return false;
  return median_time(gossip_->times) > 0;  // a simulation may take no time
}

std::string SpeedupEstimate::summary() const {
  if (!has_estimate()) return "";
  const std::string reason = obstacle();
  if (reason.empty()) return compare_measured_times();
  const double gossip = median_time(gossip_->times);
  if (predicted_all_reduce_s_ > kSmallestGain * gossip) {
    return fmt::format(
        "gossip makes steps about {:.1f} times as fast as all-reduce\n"
        "on these links, a step would take {} with all-reduce, and it takes {} with gossip",
        predicted_all_reduce_s_ / gossip, format_step_time(predicted_all_reduce_s_),
        format_step_time(gossip));
  }
  return fmt::format("a step takes {} with gossip\nno comparison with all-reduce, because {}",
                     format_step_time(gossip), reason);
}

std::string SpeedupEstimate::details() const {
  if (!has_estimate()) return "";
  const Counters counters = read_();
  const double waiting =
      (counters.waited_s - gossip_->before.waited_s) / (now_.seconds - gossip_->first.seconds);
  std::string text = fmt::format("gossip has waited {:.0f} % of the time since step {}",
                                 100 * std::clamp(waiting, 0.0, 1.0), gossip_->first.step);
  if (obstacle().empty()) {
    const double saved = 1 - gossip_->bytes_per_step(counters, now_.step) / std::max(*exact_bytes_, 1.0);
    text += fmt::format("\ngossip sends {:.0f} % {} than all-reduce", 100 * std::abs(saved),
                        saved < 0 ? "more" : "less");
  }
  if (agreement_)
    text += fmt::format("\nthe agreement with DDP's update is {:.2f} (1 is the same direction)", *agreement_);
  return text;
}

}  // namespace gossamer
