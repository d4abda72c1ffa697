#include "gossip/update/stabilizer.h"

#include <algorithm>
#include <cmath>

#include "gossip/update/update_state.pb.h"

namespace gossamer {
namespace {

// The growth of the distance which shows that a remedy, or a pause of it, has failed, and the fall which
// shows that it works.
constexpr double kRenewedGrowth = 32;
constexpr double kRecovery = 4;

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

Stabilizer::Remedy Stabilizer::remedy() const {
  if (stage_ > 0 && lr_ < stable_lr()) return Remedy::none;
  return chosen_remedy();
}

double Stabilizer::stable_lr() const {
  const int level = stage_ / kRemedies;
  if (level == kLastLevel) return 0;
  return kHighestStableLr * std::exp2(-level / kLevelsPerOctave);
}

void Stabilizer::react(DivergenceMonitor& monitor, double lr, std::uint8_t heard_stage) {
  lr_ = lr;
  const double distance = monitor.distance();
  if (heard_stage > stage_) return enter(heard_stage, distance);

  if (remedy() == Remedy::none) {
    remedied_distance_ = std::min(remedied_distance_, distance);
    if (!monitor.is_growing() || distance < kRenewedGrowth * remedied_distance_) return;
    const int level = level_below(kStableShareOfLr * lr);
    return enter(kRemedies * level + static_cast<int>(Remedy::waiting), distance);
  }

  remedied_distance_ = distance;
  largest_distance_ = std::max(largest_distance_, distance);
  if (++rounds_in_stage_ < kRecoveryRounds || !monitor.is_far_apart()) return;
  if (distance < largest_distance_ / kRecovery) return;
  // To go on to another remedy, it suffices that the distances have not fallen. Giving up needs new growth.
  if (remedy() != Remedy::waiting_again) return enter(stage_ + 1, distance);
  if (distance > kRenewedGrowth * first_distance_) monitor.give_up(*monitor.healthy_step());
}

void Stabilizer::enter(int stage, double distance) {
  stage_ = static_cast<std::uint8_t>(stage);
  rounds_in_stage_ = 0;
  first_distance_ = distance;
  largest_distance_ = distance;
  remedied_distance_ = distance;
}

void Stabilizer::save(const StateWriter& to) const {
  stored::StabilizerState state;
  state.set_stage(stage_);
  state.set_rounds_in_stage(rounds_in_stage_);
  state.set_first_distance(first_distance_);
  state.set_largest_distance(largest_distance_);
  state.set_remedied_distance(remedied_distance_);
  state.set_learning_rate(lr_);
  to.message("stabilizer", state);
}

Result<> Stabilizer::load(const StateReader& from) {
  GOSSAMER_TRY_ASSIGN(const auto state, from.message<stored::StabilizerState>("stabilizer"));
  if (state.stage() > std::numeric_limits<std::uint8_t>::max()) return from.invalid("stabilizer");
  stage_ = static_cast<std::uint8_t>(state.stage());
  rounds_in_stage_ = state.rounds_in_stage();
  first_distance_ = state.first_distance();
  largest_distance_ = state.largest_distance();
  remedied_distance_ = state.remedied_distance();
  lr_ = state.learning_rate();
  return {};
}

}  // namespace gossamer
