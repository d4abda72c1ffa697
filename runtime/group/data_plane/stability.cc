#include "runtime/group/data_plane/stability.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <limits>
#include <utility>
#include <vector>

#include "runtime/config/composition.h"
#include "runtime/group/data_plane/data_plane.h"
#include "runtime/group/data_plane/session_state.pb.h"

namespace gossamer {
namespace {

// Names the learning rates that need no remedy.
std::string describe_stable_lr(const Stabilizer& stabilizer) {
  if (stabilizer.stable_lr() == 0) return "a much lower learning rate";
  return fmt::format("a learning rate below {:.2g}", stabilizer.stable_lr());
}

}  // namespace

void Stability::reserve(Stream& stream, std::size_t size) {
  if (peer_.exchanges_gradients()) return;
  sample_ = Buffer<float>(&stream, weight_sample_size(size), Placement::pinned_host);
}

// A fragment waits for its turn much longer than for its round, so blocking would not help it.
bool Stability::has_remedies() const {
  if (is_free_running(options_) || has_gossip_fragments(options_)) return false;
  return damps_updates(options_) || (options_.tuned && applies_late(options_) && !options_.outer.active());
}

Stabilizer::Remedy Stability::remedy() const {
  if (stabilizer_.stage() == 0 || !has_remedies()) return Stabilizer::Remedy::none;
  return stabilizer_.remedy();
}

DivergenceMonitor::ModelSize Stability::measure_model() const {
  DivergenceMonitor::ModelSize size{.norm = model_norm_, .magnitudes = peer_.checked_magnitudes()};
  if (options_.max_weight_growth > 0) size.scales = peer_.scales();
  return size;
}

Result<> Stability::begin_round(double lr) {
  if (peer_.is_excluded()) return {};
  judge_round();
  if (monitor_.has_diverged()) return messages_.error(monitor_);
  if (stabilizer_.stage() > 0) peer_.announce_stage(stabilizer_.stage());
  if (position_.step >= next_sample_step_ && !rounds_before_sample_) {
    rounds_before_sample_ = peer_.sample_model(sample_.span());
    next_sample_step_ = next_weight_sample_step(position_.step);
  }
  const std::uint32_t fragments = fragment_schedule(options_).count_in(peer_.rounds().next);
  pending_ = PendingRound{.round = {.step = position_.job_step(), .fragments = fragments}, .lr = lr};
  return {};
}

void Stability::read_round() {
  if (!pending_ || pending_->is_read) return;
  const MonitoredPeer::Rounds rounds = peer_.rounds();
  pending_->round.distance = rounds.correction_norm;
  pending_->heard_stage = rounds.heard_stage;
  pending_->is_read = true;
  if (!rounds_before_sample_ || rounds.closed == *rounds_before_sample_) return;
  rounds_before_sample_.reset();
  model_norm_ = estimate_model_norm(sample_.span(), peer_.model_size());
}

void Stability::judge_round() {
  if (!pending_) return;
  read_round();
  const PendingRound last = *std::exchange(pending_, std::nullopt);
  const bool reacts = has_remedies();
  monitor_.observe(last.round, reacts, [this] { return measure_model(); });
  if (reacts) {
    const std::uint8_t stage_before = stabilizer_.stage();
    stabilizer_.react(monitor_, last.lr, last.heard_stage);
    if (stabilizer_.stage() != stage_before) report_remedy();
  } else if (monitor_.is_growing() && !std::exchange(reported_alarm_, true)) {
    warn_(messages_.growth_warning());
  }
}

void Stability::report_remedy() const {
  switch (stabilizer_.chosen_remedy()) {
    case Stabilizer::Remedy::none: break;
    case Stabilizer::Remedy::waiting:
      if (applies_late(options_))
        warn_(fmt::format(
            "the distances between the peers' models keep growing, so each step now waits for its "
            "exchange\n"
            "normalized inputs or {} would let it overlap with the computation",
            describe_stable_lr(stabilizer_)));
      else
        warn_(fmt::format("the distances between the peers' models keep growing, so training may diverge; {}",
                          messages_.recommend_lower_lr_or(set_key("algorithm", "all-reduce"))));
      break;
    case Stabilizer::Remedy::midpoints:
      warn_(
          "the peers' models stay far apart although each step waits for its exchange\n"
          "the result may be much worse than DDP's; lower the learning rate");
      break;
    case Stabilizer::Remedy::waiting_again:
      warn_(fmt::format(
          "the peers' models are still far apart, and the run fails if their distances keep growing; {}",
          messages_.recommend_lower_lr_or(set_key("algorithm", "all-reduce"))));
      break;
  }
}

std::optional<std::string> Stability::take_drift_warning(double consensus_distance, std::size_t parameters) {
  const double slice_share = static_cast<double>(peer_.model_size()) / static_cast<double>(parameters);
  monitor_.observe_consensus(consensus_distance * std::sqrt(slice_share));
  if (!monitor_.is_drifting() || std::exchange(reported_drift_, true)) return std::nullopt;
  return messages_.drift_warning(position_.job_step());
}

std::optional<std::uint64_t> Stability::judge_final_model() {
  monitor_.finish([this] { return measure_model(); });
  if (!monitor_.has_diverged()) return std::nullopt;
  return monitor_.healthy_step();
}

Failure Stability::give_up(std::uint64_t healthy_step) {
  monitor_.give_up(healthy_step);
  return messages_.error(monitor_);
}

void Stability::forget_model() {
  monitor_ = {};
  next_sample_step_ = 0;
  pending_.reset();
}

void Stability::save(const StateWriter& to) const {
  monitor_.save(to);
  stabilizer_.save(to);
  stored::StabilityState state;
  state.set_next_sample_step(next_sample_step_);
  state.set_model_norm(model_norm_);
  if (pending_ && pending_->is_read) {
    stored::StabilityState::Round& round = *state.mutable_pending_round();
    round.set_step(pending_->round.step);
    round.set_distance(pending_->round.distance);
    round.set_fragments(pending_->round.fragments);
    round.set_learning_rate(pending_->lr);
    round.set_heard_stage(pending_->heard_stage);
  }
  to.message("stability", state);
}

Result<> Stability::load(const StateReader& from) {
  GOSSAMER_TRY(monitor_.load(from));
  GOSSAMER_TRY(stabilizer_.load(from));
  GOSSAMER_TRY_ASSIGN(const auto state, from.message<stored::StabilityState>("stability"));
  next_sample_step_ = state.next_sample_step();
  model_norm_ = state.model_norm();
  pending_.reset();
  if (!state.has_pending_round()) return {};
  const stored::StabilityState::Round& round = state.pending_round();
  if (round.heard_stage() > std::numeric_limits<std::uint8_t>::max()) return from.invalid("stability");
  pending_ = PendingRound{
      .round = {.step = round.step(), .distance = round.distance(), .fragments = round.fragments()},
      .lr = round.learning_rate(),
      .heard_stage = static_cast<std::uint8_t>(round.heard_stage()),
      .is_read = true};
  return {};
}

void Stability::save_history(const StateWriter& to) const {
  stored::StabilityHistory history;
  history.set_model_size(peer_.model_size());
  to.message("stability_history", history);
  monitor_.save(to);
  stabilizer_.save(to);
}

Result<> Stability::load_history(const StateReader& from, bool same_algorithm) {
  GOSSAMER_TRY_ASSIGN(const auto history, from.message<stored::StabilityHistory>("stability_history"));
  const bool same_slice = history.model_size() == peer_.model_size();
  GOSSAMER_TRY(monitor_.load(from));
  GOSSAMER_TRY(stabilizer_.load(from));
  if (!same_algorithm) stabilizer_ = {};
  if (is_damaged())
    warn_(fmt::format(
        "this checkpoint was saved while the run was diverging; prefer one from step {} or earlier",
        *monitor_.healthy_step()));
  // Another algorithm has other distances, but it does not repair a damaged model.
  const bool sizes_apply = same_slice && !peer_.exchanges_gradients() && (same_algorithm || is_damaged());
  if (!sizes_apply) monitor_ = {};
  if (remedy() != Stabilizer::Remedy::none)
    warn_(fmt::format(
        "the run was unstable when it saved, so each step waits for its exchange; {} would let it overlap "
        "with the computation",
        describe_stable_lr(stabilizer_)));
  return {};
}

}  // namespace gossamer
