#include "gossip/update/stabilizer.h"

#include <algorithm>
#include <cmath>
#include <utility>

namespace gossamer {
namespace {

// The limits of DistanceWatch::doublings(). Momentum spreads a sudden rise of the gradients over up to four.
constexpr std::size_t kUnstableDoublings = 5;
constexpr std::size_t kDivergedDoublings = 12;

// The rounds in which a remedy should make the distances fall. A momentum of 0.9 decays to less than 1 % in
// them.
constexpr std::uint64_t kRecoveryRounds = 50;

// The share of an unstable learning rate that needs no remedy. Delayed gossip is stable up to lr h = 1, and
// DDP up to 3.8.
constexpr double kStableShareOfLr = 0.25;

}  // namespace

void DistanceWatch::observe(double norm, double lr) {
  constexpr double kPeakDecay = 0.9;
  constexpr double kFall = 4;
  if (std::isnan(lr)) lr = 1;
  if (!(norm > 0 && lr > 0)) return;
  peak_ = std::max(kPeakDecay * peak_, norm);
  if (mark_ == 0 || peak_ < mark_ / kFall)
    doubled_marks_.clear();
  else if (norm > 2 * mark_ * std::max(1., lr / mark_lr_))
    doubled_marks_.push_back(mark_);
  else
    return;
  mark_ = peak_;
  mark_lr_ = lr;
}

void DistanceWatch::forget_below(double norm) {
  std::erase_if(doubled_marks_, [norm](double mark) { return mark < norm; });
}

void DistanceWatch::save(Writer& to) const {
  for (const double value : {peak_, mark_, mark_lr_}) to.put(value);
  to.put<std::uint64_t>(doubled_marks_.size());
  for (const double mark : doubled_marks_) to.put(mark);
}

void DistanceWatch::load(Reader& from) {
  for (double* const value : {&peak_, &mark_, &mark_lr_}) *value = from.get<double>();
  doubled_marks_.clear();
  for (auto count = from.get<std::uint64_t>(); count > 0 && from.ok(); --count)
    doubled_marks_.push_back(from.get<double>());
}

void Stabilizer::observe(double norm, double lr, std::uint8_t heard_stage) {
  const std::size_t doublings_before = distances_.doublings();
  distances_.observe(norm, lr);
  has_doubled_ = distances_.doublings() > doublings_before;
  norm_ = norm;
  lr_ = lr;
  heard_stage_ = heard_stage;
  ++rounds_in_stage_;
  is_undecided_ = true;
}

void Stabilizer::decide(bool can_wait, const MeasureModel& measure) {
  if (!std::exchange(is_undecided_, false)) return;
  if (can_wait)
    choose_remedy(measure);
  else
    judge_without_remedies(measure);
}

void Stabilizer::choose_remedy(const MeasureModel& measure) {
  if (heard_stage_ > stage_) return enter(heard_stage_);
  const auto next_stage = static_cast<std::uint8_t>(stage_ + 1);
  if (remedy() == Remedy::none) {
    if (keeps_growing(measure)) enter(next_stage);
    return;
  }

  // The stage must fit into a byte, so a run that is unstable again and again keeps its last remedies.
  const int next_cycle = (stage_ / kStagesPerCycle + 1) * kStagesPerCycle;
  if (lr_ < kStableShareOfLr * unstable_lr_ && next_cycle <= UINT8_MAX)
    return enter(static_cast<std::uint8_t>(next_cycle));

  if (rounds_in_stage_ % kRecoveryRounds != 0) return;
  if (!keeps_growing(measure) || !is_far_from_neighbours(measure)) return;
  if (remedy() == Remedy::waiting_again)
    has_diverged_ = true;
  else
    enter(next_stage);
}

void Stabilizer::judge_without_remedies(const MeasureModel& measure) {
  if (!has_doubled_ || !keeps_growing(measure)) return;
  grows_unchecked_ = true;
  if (distances_.doublings() >= kDivergedDoublings && is_far_from_neighbours(measure)) has_diverged_ = true;
}

void Stabilizer::enter(std::uint8_t stage) {
  const bool is_new_cycle = stage / kStagesPerCycle != stage_ / kStagesPerCycle;
  if (remedy() == Remedy::none || is_new_cycle) unstable_lr_ = lr_;
  stage_ = stage;
  rounds_in_stage_ = 0;
  // To go on to another remedy, it suffices that the distances have not fallen. Raising a new alarm, or
  // giving up, needs new growth.
  if (remedy() == Remedy::none || remedy() == Remedy::waiting_again) distances_ = {};
}

// Most of an update that is far below the resolution of the weights is rounded away. While the learning rate
// of a 16-bit model warms up, the corrections therefore grow much faster than it, which is no instability.
bool Stabilizer::keeps_growing(const MeasureModel& measure) {
  constexpr double kShareOfRoundoff = 1. / 8;  // from here on, rounding hides less than half of a correction
  if (distances_.doublings() < kUnstableDoublings) return false;
  const ModelSize model = measure();
  distances_.forget_below(kShareOfRoundoff * model.unit_roundoff * model.norm);
  return distances_.doublings() >= kUnstableDoublings;
}

// Distances also grow when training leaves a plateau, but they then stay far below the size of the model.
bool Stabilizer::is_far_from_neighbours(const MeasureModel& measure) const {
  constexpr double kShareOfModel = 0.25;
  return norm_ > kShareOfModel * measure().norm;
}

void Stabilizer::save(Writer& to) const {
  save_remedy(to);
  distances_.save(to);
  to.put(rounds_in_stage_);
  to.put(norm_);
  to.put(lr_);
  to.put(heard_stage_);
  for (const bool flag : {grows_unchecked_, has_doubled_, is_undecided_}) to.put<std::uint8_t>(flag);
}

void Stabilizer::load(Reader& from) {
  load_remedy(from);
  distances_.load(from);
  rounds_in_stage_ = from.get<std::uint64_t>();
  norm_ = from.get<double>();
  lr_ = from.get<double>();
  heard_stage_ = from.get<std::uint8_t>();
  for (bool* const flag : {&grows_unchecked_, &has_doubled_, &is_undecided_})
    *flag = from.get<std::uint8_t>() != 0;
}

void Stabilizer::save_remedy(Writer& to) const {
  to.put(stage_);
  to.put(unstable_lr_);
}

void Stabilizer::load_remedy(Reader& from) {
  *this = {};
  stage_ = from.get<std::uint8_t>();
  unstable_lr_ = from.get<double>();
}

}  // namespace gossamer
