#include "runtime/plan/share_policy.h"

#include <algorithm>
#include <array>
#include <cmath>

namespace gossamer {
namespace {

constexpr std::size_t kRememberedSteps = 4 * SpeedReport::kSteps;
constexpr double kNoticeableFactor = 1.03;  // between speeds, and between throughputs

double median_of_sorted(std::span<const double> values) {
  return (values[(values.size() - 1) / 2] + values[values.size() / 2]) / 2;
}

// The range of 8 values misses their median with a probability of 1/128. Fewer values reach that confidence
// if their range is extended on both sides by these multiples of itself, as in a t-test that uses the range
// (Lord, Biometrika 34, 1947). The table assumes a normal distribution, and begins with
// SpeedReport::kFewestSteps.
constexpr std::array<double, SpeedReport::kSteps - SpeedReport::kFewestSteps> kRangeExtensions = {
    40.2, 2.95, 0.95, 0.43, 0.2, 0.08};

// Among many members, some would miss their bounds by chance. So the probability of a miss is divided among
// them (Bonferroni's correction). In the tail of the t-distribution, the distance from the centre of the
// range then grows with a root of their number.
double range_extension(std::size_t values, std::size_t members) {
  constexpr double kMembersWithoutCorrection = 3;
  const double uncorrected =
      values < SpeedReport::kSteps ? kRangeExtensions[values - SpeedReport::kFewestSteps] : 0;
  const double comparisons = std::max(static_cast<double>(members) / kMembersWithoutCorrection, 1.);
  const double degrees_of_freedom = static_cast<double>(values - 1);
  return (0.5 + uncorrected) * std::pow(comparisons, 1 / degrees_of_freedom) - 0.5;
}

}  // namespace

std::size_t SpeedReport::next_length(std::size_t reported_steps) {
  return std::clamp(reported_steps, kFewestSteps, kSteps);
}

// A step also has costs that do not grow with its count, so the times of another count are not comparable.
void SharePolicy::add(PeerId peer, const SpeedReport& report) {
  SpeedReport& recent = recent_[peer];
  if (recent.count != report.count) recent = {.count = report.count};
  recent.seconds.insert(recent.seconds.end(), report.seconds.begin(), report.seconds.end());
  if (recent.seconds.size() > kRememberedSteps)
    recent.seconds.erase(recent.seconds.begin(), recent.seconds.end() - kRememberedSteps);
}

// A policy that takes over a run has only its counts to go by. A new member counts as the slowest, so that
// the others do not wait for it until it has been measured.
void SharePolicy::assume_unknown_speeds(const ShareChange& latest, std::span<const PeerId> members) {
  if (std::ranges::max(speeds_) == 0) speeds_.assign(latest.counts.begin(), latest.counts.end());
  double slowest = HUGE_VAL;
  for (const double speed : speeds_)
    if (speed > 0) slowest = std::min(slowest, speed);
  for (const PeerId member : members)
    if (speeds_[member] == 0) speeds_[member] = slowest;
}

// The bounds are a confidence interval of the median, of about three standard errors. From
// SpeedReport::kSteps times on, it holds for any distribution, so rare long steps, as those with a checkpoint
// or an evaluation, do not matter.
SharePolicy::MeasuredSpeed SharePolicy::measure_speed(PeerId peer, std::size_t members) const {
  const SpeedReport& recent = recent_[peer];
  std::vector<double> speeds;
  for (const double seconds : recent.seconds) speeds.push_back(recent.count / seconds);
  std::ranges::sort(speeds);
  const auto size = static_cast<double>(speeds.size());
  const auto outliers = static_cast<std::size_t>(std::max(size / 2 - 1.5 * std::sqrt(size), 0.));
  const double low = speeds[outliers];
  const double high = speeds[speeds.size() - 1 - outliers];
  const double margin = std::pow(high / low, range_extension(speeds.size(), members));
  return {peer, low / margin, median_of_sorted(speeds), high * margin};
}

// Returns nothing unless all members have reported times for their current counts.
std::vector<SharePolicy::MeasuredSpeed> SharePolicy::measure_speeds(const ShareChange& current,
                                                                    std::span<const PeerId> members) const {
  std::vector<MeasuredSpeed> measured;
  for (const PeerId member : members) {
    const SpeedReport& recent = recent_[member];
    if (recent.seconds.empty() || recent.count != current.counts[member]) return {};
    measured.push_back(measure_speed(member, members.size()));
  }
  return measured;
}

// A full report of each member always suffices. Fewer times do if no common factor can bring all assumed
// speeds within their measured bounds.
bool SharePolicy::times_suffice(std::span<const MeasuredSpeed> measured) const {
  if (measured.empty()) return false;
  bool are_all_full = true;
  double least_factor = 0;
  double greatest_factor = HUGE_VAL;
  for (const MeasuredSpeed& speed : measured) {
    if (recent_[speed.peer].seconds.size() < SpeedReport::kSteps) are_all_full = false;
    least_factor = std::max(least_factor, speed.low / speeds_[speed.peer]);
    greatest_factor = std::min(greatest_factor, speed.high / speeds_[speed.peer]);
  }
  return are_all_full || least_factor > kNoticeableFactor * greatest_factor;
}

void SharePolicy::revise_speeds(std::span<const MeasuredSpeed> measured) {
  // What slows down all peers alike, such as longer sequences, contradicts nothing.
  std::vector<double> ratios;
  for (const MeasuredSpeed& speed : measured) ratios.push_back(speed.median / speeds_[speed.peer]);
  std::ranges::sort(ratios);
  const double common = median_of_sorted(ratios);
  for (double& speed : speeds_) speed *= common;

  for (const MeasuredSpeed& speed : measured) {
    double& assumed = speeds_[speed.peer];
    if (assumed * kNoticeableFactor < speed.low || assumed > speed.high * kNoticeableFactor)
      assumed = speed.median;
  }
}

std::optional<ShareChange> SharePolicy::decide(const ShareChange& current, const ShareChange& latest,
                                               std::span<const PeerId> members) {
  assume_unknown_speeds(latest, members);
  const std::vector<MeasuredSpeed> measured = measure_speeds(current, members);
  if (times_suffice(measured)) revise_speeds(measured);

  std::vector<double> speeds(speeds_.size());
  for (const PeerId member : members) speeds[member] = speeds_[member];
  ShareChange change{.nominal = latest.nominal,
                     .counts = divide_batch(speeds, latest.nominal),
                     .cause = ShareChange::Cause::speed};
  for (PeerId rank = 0; rank < speeds.size(); ++rank) {
    const bool is_member = speeds[rank] > 0;
    if (!is_member) recent_[rank] = {};  // another machine may return in its place
    if (is_member != (latest.counts[rank] > 0)) change.cause = ShareChange::Cause::membership;
  }
  if (change.cause == ShareChange::Cause::membership) return change;
  if (throughput_of(change.counts, speeds) > kNoticeableFactor * throughput_of(latest.counts, speeds))
    return change;
  return std::nullopt;
}

}  // namespace gossamer
