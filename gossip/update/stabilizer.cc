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

// A stage has six bits for the stable rate. Its levels fall by half an octave from 16 to 7e-9, and the last
// one stands for 0.
constexpr double kHighestStableLr = 16;
constexpr double kLevelsPerOctave = 2;
constexpr int kLastLevel = 63;

// Returns the level of the highest rate that does not exceed `lr`.
int level_below(double lr) {
  if (!(lr > 0)) return kLastLevel;
  const double level = std::ceil(kLevelsPerOctave * std::log2(kHighestStableLr / lr));
  return static_cast<int>(std::clamp<double>(level, 0, kLastLevel));
}

}  // namespace

void DistanceWatch::observe(double norm, double lr) {
  constexpr double kPeakDecay = 0.9;
  constexpr double kFall = 4;
  if (std::isnan(lr)) lr = 1;
  if (!(norm > 0 && lr > 0)) return;
  peak_ = std::max(kPeakDecay * peak_, norm);
  peak_lr_ = std::max(kPeakDecay * peak_lr_, lr);
  if (mark_ == 0 || peak_ < mark_ / kFall * std::min(1., peak_lr_ / mark_lr_))
    doubled_marks_.clear();
  else if (norm > 2 * mark_ * std::max(1., lr / mark_lr_))
    doubled_marks_.push_back(mark_);
  else
    return;
  mark_ = peak_;
  mark_lr_ = peak_lr_;
}

void DistanceWatch::forget_below(double norm) {
  std::erase_if(doubled_marks_, [norm](double mark) { return mark < norm; });
}

void DistanceWatch::save(Writer& to) const {
  for (const double value : {peak_, peak_lr_, mark_, mark_lr_}) to.put(value);
  to.put<std::uint64_t>(doubled_marks_.size());
  for (const double mark : doubled_marks_) to.put(mark);
}

void DistanceWatch::load(Reader& from) {
  for (double* const value : {&peak_, &peak_lr_, &mark_, &mark_lr_}) *value = from.get<double>();
  doubled_marks_.clear();
  for (auto count = from.get<std::uint64_t>(); count > 0 && from.ok(); --count)
    doubled_marks_.push_back(from.get<double>());
}

Stabilizer::Remedy Stabilizer::remedy() const {
  if (stage_ > 0 && lr_ < stable_lr()) return Remedy::none;
  return chosen_remedy();
}

double Stabilizer::stable_lr() const {
  const int level = stage_ / kRemedies;
  if (level == kLastLevel) return 0;
  return kHighestStableLr * std::exp2(-level / kLevelsPerOctave);
}

void Stabilizer::observe(double norm, double lr, std::uint8_t heard_stage) {
  const std::size_t doublings_before = distances_.doublings();
  distances_.observe(norm, lr);
  const bool has_doubled = distances_.doublings() > doublings_before;
  norm_ = norm;
  lr_ = lr;
  heard_stage_ = heard_stage;
  is_undecided_ = true;

  // Neither count includes doublings that the watch has forgotten.
  const std::uint64_t doublings = distances_.doublings();
  doublings_in_stage_ = std::min(doublings_in_stage_ + has_doubled, doublings);
  unremedied_doublings_ = std::min(unremedied_doublings_ + has_doubled, doublings);
  if (remedy() != Remedy::none) unremedied_doublings_ = 0;

  is_check_due_ = has_doubled;
  const bool is_suspended = remedy() != chosen_remedy();
  if (is_suspended) return;
  ++rounds_in_stage_;
  if (rounds_in_stage_ % kRecoveryRounds == 0) is_check_due_ = true;
}

void Stabilizer::decide(bool can_wait, const MeasureModel& measure) {
  if (!std::exchange(is_undecided_, false)) return;
  const bool keeps_growing = check_distances(measure);
  if (can_wait && heard_stage_ > stage_) return enter(heard_stage_);
  if (!keeps_growing) return;
  if (can_wait)
    choose_remedy();
  else
    judge_without_remedies();
}

// Updates `has_drifted_apart_`. Returns whether a check was due, and has found a lasting growth.
bool Stabilizer::check_distances(const MeasureModel& measure) {
  if (distances_.doublings() < kUnstableDoublings) {
    has_drifted_apart_ = false;
    return false;
  }
  if (!is_check_due_) return false;
  const ModelSize model = measure();

  // Most of an update that is far below the resolution of the weights is rounded away. While the learning
  // rate of a 16-bit model warms up, the corrections therefore grow much faster than it, which is no
  // instability.
  constexpr double kShareOfRoundoff = 1. / 8;  // from here on, rounding hides less than half of a correction
  distances_.forget_below(kShareOfRoundoff * model.unit_roundoff * model.norm);
  const bool keeps_growing = distances_.doublings() >= kUnstableDoublings;

  // Distances also grow when training leaves a plateau, but they then stay far below the size of the model.
  constexpr double kShareOfModel = 0.25;
  has_drifted_apart_ = keeps_growing && norm_ > kShareOfModel * model.norm;
  return keeps_growing;
}

void Stabilizer::choose_remedy() {
  if (remedy() == Remedy::none) {
    if (unremedied_doublings_ < kUnstableDoublings) return;
    return enter(kRemedies * level_below(kStableShareOfLr * lr_) + static_cast<int>(Remedy::waiting));
  }
  if (rounds_in_stage_ < kRecoveryRounds || !has_drifted_apart_) return;
  // To go on to another remedy, it suffices that the distances have not fallen. Giving up needs new growth.
  if (remedy() != Remedy::waiting_again) return enter(stage_ + 1);
  if (doublings_in_stage_ >= kUnstableDoublings) has_diverged_ = true;
}

void Stabilizer::judge_without_remedies() {
  grows_unchecked_ = true;
  if (distances_.doublings() >= kDivergedDoublings && has_drifted_apart_) has_diverged_ = true;
}

void Stabilizer::enter(int stage) {
  stage_ = static_cast<std::uint8_t>(stage);
  rounds_in_stage_ = 0;
  doublings_in_stage_ = 0;
  unremedied_doublings_ = 0;
}

void Stabilizer::save(Writer& to) const {
  save_remedy(to);
  distances_.save(to);
  to.put(rounds_in_stage_);
  to.put(doublings_in_stage_);
  to.put(unremedied_doublings_);
  to.put(norm_);
  to.put(lr_);
  to.put(heard_stage_);
  for (const bool flag : {has_drifted_apart_, grows_unchecked_, is_check_due_, is_undecided_})
    to.put<std::uint8_t>(flag);
}

void Stabilizer::load(Reader& from) {
  load_remedy(from);
  distances_.load(from);
  rounds_in_stage_ = from.get<std::uint64_t>();
  doublings_in_stage_ = from.get<std::uint64_t>();
  unremedied_doublings_ = from.get<std::uint64_t>();
  norm_ = from.get<double>();
  lr_ = from.get<double>();
  heard_stage_ = from.get<std::uint8_t>();
  for (bool* const flag : {&has_drifted_apart_, &grows_unchecked_, &is_check_due_, &is_undecided_})
    *flag = from.get<std::uint8_t>() != 0;
}

void Stabilizer::save_remedy(Writer& to) const { to.put(stage_); }

void Stabilizer::load_remedy(Reader& from) {
  *this = {};
  stage_ = from.get<std::uint8_t>();
}

}  // namespace gossamer
