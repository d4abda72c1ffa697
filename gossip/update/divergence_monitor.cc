#include "gossip/update/divergence_monitor.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "gossip/update/stored_values.h"

namespace gossamer {
namespace {

// Per round. It bridges the zeros of an oscillation.
constexpr double kPeakDecay = 0.9;
// Momentum spreads a sudden rise of the gradients over up to four doublings.
constexpr std::size_t kSteadyDoublings = 5;
// Doublings that are spaced very unevenly have separate causes, such as a warm-up and a later jump.
constexpr double kMaxSpread = 5;

constexpr std::uint64_t kFirstWindowSteps = 16;
constexpr std::uint64_t kWindowSteps = 32;

// Distances, as shares of the model's norm. The rounding of 16-bit weights stays below the first.
constexpr double kNegligibleShare = 0.02;
constexpr double kFarShare = 0.25;
constexpr double kDriftingShare = 0.35;          // healthy runs with 16 fragments reach 0.25
constexpr double kDriftingConsensusShare = 0.2;  // without fragments
constexpr std::uint64_t kDriftingWindows = 3;

// Factors by which the largest weight of a tensor has grown. The less other evidence there is, the more it
// takes to call a model ruined.
constexpr double kRuinWhileApart = 10;
constexpr double kRuinDuringAlarm = 100;
constexpr double kExplosion = 1e4;

constexpr std::uint64_t kCalmStepsToEndAlarm = 100;
constexpr std::uint64_t kRuinedStepsToGiveUp = 1000;

}  // namespace

bool Doublings::observe(double value, std::uint64_t step) {
  constexpr double kFall = 4;
  if (!(value > 0)) return false;
  peak_ = std::max(kPeakDecay * peak_, value);
  if (mark_ == 0 || peak_ < mark_ / kFall) {
    recent_.clear();
    mark_ = peak_;
  }
  if (value <= 2 * mark_) return false;
  mark_ = value;
  if (recent_.size() == kSteadyDoublings) recent_.erase(recent_.begin());
  recent_.push_back({step, value});
  return true;
}

bool Doublings::are_steady() const {
  // Two doublings of t^p take 4^(1/p) times as long as the two before, which is 1.6 even for p = 3.
  constexpr double kMaxSlowdown = 1.25;
  if (recent_.size() < kSteadyDoublings) return false;
  double gaps[kSteadyDoublings - 1];
  for (std::size_t i = 0; i + 1 < kSteadyDoublings; ++i)
    gaps[i] = static_cast<double>(recent_[i + 1].step) - static_cast<double>(recent_[i].step);
  const auto [shortest, longest] = std::ranges::minmax(gaps);
  return gaps[2] + gaps[3] <= kMaxSlowdown * (gaps[0] + gaps[1]) && longest <= kMaxSpread * shortest;
}

std::optional<std::uint64_t> Doublings::first_above(double value) const {
  for (const Doubling& doubling : recent_)
    if (doubling.value > value) return doubling.step;
  return std::nullopt;
}

std::vector<std::uint64_t> Doublings::unsettled(std::uint64_t after, std::uint64_t now) const {
  if (recent_.empty()) return {};
  // Extend the series backwards from the last doubling, and leave room for the next one.
  const std::size_t last = recent_.size() - 1;
  std::size_t first = last;
  double shortest = HUGE_VAL;
  double longest = static_cast<double>(now) - static_cast<double>(recent_[last].step);
  for (; first > 0 && last - first + 2 < kSteadyDoublings; --first) {
    const double gap =
        static_cast<double>(recent_[first].step) - static_cast<double>(recent_[first - 1].step);
    shortest = std::min(shortest, gap);
    longest = std::max(longest, gap);
    if (longest > kMaxSpread * shortest) break;
  }

  std::vector<std::uint64_t> steps;
  for (std::size_t i = 0; i <= last; ++i)
    if (recent_[i].step > after || (first < last && i >= first)) steps.push_back(recent_[i].step);
  return steps;
}

void Doublings::save(stored::DoublingsState& to) const {
  to.set_peak(peak_);
  to.set_mark(mark_);
  for (const Doubling& doubling : recent_) {
    stored::DoublingsState::Doubling& saved = *to.add_recent();
    saved.set_step(doubling.step);
    saved.set_value(doubling.value);
  }
}

std::optional<Doublings> Doublings::load(const stored::DoublingsState& from) {
  Doublings loaded;
  loaded.peak_ = from.peak();
  loaded.mark_ = from.mark();
  for (const auto& doubling : from.recent()) loaded.recent_.push_back({doubling.step(), doubling.value()});
  if (loaded.recent_.size() > kSteadyDoublings) return std::nullopt;
  return loaded;
}

void DivergenceMonitor::observe(const Round& round, bool has_remedies, const MeasureModel& measure) {
  // A job may begin at any step, and count its steps differently after a restart.
  const std::uint64_t steps = step_ > 0 && round.step > step_ ? round.step - step_ : 1;
  step_ = round.step;
  round_steps_ = steps;
  fragments_ = round.fragments;
  distance_ = std::max(kPeakDecay * distance_, round.distance);
  window_.steps += steps;
  ++window_.rounds;
  window_.sum += round.distance;
  window_.largest = std::max(window_.largest, round.distance);

  // A healthy distance grows with the time between the turns of a fragment.
  const bool has_doubled = doublings_.observe(round.distance / round.fragments, step_);
  const bool is_suspicious = has_doubled && (doublings_.are_steady() || has_outgrown_model());
  const bool ends_window = window_.steps >= (candidate_.step == 0 ? kFirstWindowSteps : kWindowSteps);
  is_growing_ = false;
  if (is_suspicious || ends_window) {
    const ModelSize model = measure();
    take_size(model);
    is_growing_ = is_suspicious && distance_ > kNegligibleShare * norm_;
    if (is_growing_) {
      // Steady doublings all belong to the divergence, but others may be those of a warm-up.
      const double harmless = doublings_.are_steady() ? 0 : kFarShare * candidate_.norm / round.fragments;
      raise_alarm(last_step_before(doublings_.first_above(harmless).value_or(step_)), model);
    }
    if (weight_growth_ > kExplosion) raise_alarm(reference_.step, model);
    if (ends_window) end_window(model, round.fragments > 1);
  }
  if (healthy_step_) follow_alarm(steps, has_remedies);
}

void DivergenceMonitor::take_size(const ModelSize& model) {
  // Weights that converge to zero do not make a distance worse.
  norm_ = std::max(model.norm, candidate_.norm);
  weight_growth_ = 0;
  // A resumed job may allow any growth.
  if (model.scales.size() != reference_.scales.size()) return;
  for (std::size_t i = 0; i < model.scales.size(); ++i) {
    const double growth = model.magnitudes[i] / reference_.scales[i];  // NaN for an infinite mask
    if (growth > weight_growth_) weight_growth_ = growth;
  }
}

void DivergenceMonitor::end_window(const ModelSize& model, bool has_fragments) {
  const Window window = std::exchange(window_, {});
  const double mean = window.sum / static_cast<double>(window.rounds);
  const bool mixes_slowly = !has_fragments && consensus_distance_ > kDriftingConsensusShare * norm_;
  const bool drifts = norm_ > 0 && (mean > kDriftingShare * norm_ || mixes_slowly);
  drifting_windows_ = drifts ? drifting_windows_ + 1 : 0;
  if (healthy_step_) return;

  // Models that are far apart may grow along with their distance, which would hide a slow divergence.
  const bool are_close = window.largest <= kFarShare * norm_;
  const Reference current{norm_, window.largest, step_, model.scales};
  if (reference_.norm == 0) {
    reference_ = candidate_ = current;
  } else if (are_close || window.largest <= reference_.distance) {
    reference_ = std::exchange(candidate_, current);
  }
}

bool DivergenceMonitor::has_outgrown_model() const {
  // A model that starts at zero is no larger than its distance at first.
  constexpr double kMinGrowth = 8;
  return reference_.norm > 0 && distance_ > candidate_.norm && distance_ > kMinGrowth * candidate_.distance;
}

// The damage has begun up to one turn of the fragments before it showed.
std::uint64_t DivergenceMonitor::last_step_before(std::uint64_t doubling) const {
  return doubling - std::min(doubling, round_steps_ * fragments_);
}

std::set<std::uint64_t> DivergenceMonitor::possible_healthy_steps() const {
  if (!awaits_alarm()) return {};
  std::set<std::uint64_t> steps;
  for (const std::uint64_t doubling : doublings_.unsettled(reference_.step, step_))
    steps.insert(last_step_before(doubling));
  return steps;
}

std::optional<std::uint64_t> DivergenceMonitor::judged_step() const {
  if (!awaits_alarm() || fragments_ == 1) return std::nullopt;
  return last_step_before(step_ + round_steps_);
}

void DivergenceMonitor::raise_alarm(std::uint64_t healthy_step, const ModelSize& model) {
  if (healthy_step_) return;
  healthy_step_ = healthy_step;
  if (reference_.norm == 0) reference_ = candidate_ = {norm_, distance_, step_, model.scales};
}

void DivergenceMonitor::follow_alarm(std::uint64_t steps, bool has_remedies) {
  ruined_steps_ = is_ruined() ? ruined_steps_ + steps : 0;
  if (ruined_steps_ >= kRuinedStepsToGiveUp) has_diverged_ = true;
  if (!has_remedies && weight_growth_ > kExplosion) has_diverged_ = true;

  const bool is_calm = !is_growing_ && !is_far_apart() && !is_ruined();
  calm_steps_ = is_calm ? calm_steps_ + steps : 0;
  if (calm_steps_ >= kCalmStepsToEndAlarm) healthy_step_.reset();
}

void DivergenceMonitor::finish(const MeasureModel& measure) {
  if (reference_.scales.empty()) return;
  take_size(measure());
  // No round has seen the last updates of most fragments, so there may have been no alarm.
  if (is_ruined() || weight_growth_ > kExplosion) give_up(healthy_step_.value_or(reference_.step));
}

void DivergenceMonitor::give_up(std::uint64_t healthy_step) {
  healthy_step_ = std::min(healthy_step, healthy_step_.value_or(healthy_step));
  has_diverged_ = true;
}

double DivergenceMonitor::relative_distance() const { return norm_ > 0 ? distance_ / norm_ : 0; }

bool DivergenceMonitor::is_drifting() const { return drifting_windows_ >= kDriftingWindows; }

bool DivergenceMonitor::is_far_apart() const {
  return healthy_step_ && (distance_ > kFarShare * norm_ || has_outgrown_model());
}

bool DivergenceMonitor::is_ruined() const {
  if (!healthy_step_) return false;
  return has_diverged_ || weight_growth_ > (has_outgrown_model() ? kRuinWhileApart : kRuinDuringAlarm);
}

void DivergenceMonitor::save(const StateWriter& to) const {
  using State = stored::DivergenceMonitorState;
  const auto save_sizes = [](const Reference& sizes, State::Sizes& saved) {
    saved.set_norm(sizes.norm);
    saved.set_distance(sizes.distance);
    saved.set_step(sizes.step);
    save_list<double>(sizes.scales, *saved.mutable_scales());
  };
  State state;
  state.set_step(step_);
  state.set_distance(distance_);
  state.set_norm(norm_);
  state.set_weight_growth(weight_growth_);
  state.set_drifting_windows(drifting_windows_);
  state.set_calm_steps(calm_steps_);
  state.set_ruined_steps(ruined_steps_);
  if (healthy_step_) state.set_healthy_step(*healthy_step_);
  doublings_.save(*state.mutable_doublings());
  save_sizes(candidate_, *state.mutable_candidate());
  save_sizes(reference_, *state.mutable_reference());
  State::Window& window = *state.mutable_window();
  window.set_steps(window_.steps);
  window.set_rounds(window_.rounds);
  window.set_sum(window_.sum);
  window.set_largest(window_.largest);
  to.message("divergence_monitor", state);
}

Result<> DivergenceMonitor::load(const StateReader& from) {
  using State = stored::DivergenceMonitorState;
  const auto load_sizes = [](const State::Sizes& saved) {
    return Reference{saved.norm(), saved.distance(), saved.step(), load_list(saved.scales())};
  };
  GOSSAMER_TRY_ASSIGN(const State state, from.message<State>("divergence_monitor"));
  const std::optional<Doublings> doublings = Doublings::load(state.doublings());
  if (!doublings) return from.invalid("divergence_monitor");

  *this = {};
  step_ = state.step();
  distance_ = state.distance();
  norm_ = state.norm();
  weight_growth_ = state.weight_growth();
  drifting_windows_ = state.drifting_windows();
  calm_steps_ = state.calm_steps();
  ruined_steps_ = state.ruined_steps();
  if (state.has_healthy_step()) healthy_step_ = state.healthy_step();
  doublings_ = *doublings;
  candidate_ = load_sizes(state.candidate());
  reference_ = load_sizes(state.reference());
  window_.steps = state.window().steps();
  window_.rounds = state.window().rounds();
  window_.sum = state.window().sum();
  window_.largest = state.window().largest();
  return {};
}

}  // namespace gossamer
