#include "gossip/update/lr_scale.h"

#include <utility>
#include <vector>

#include "base/message.h"
#include "gossip/update/stored_values.h"
#include "gossip/update/update.pb.h"

namespace gossamer {

void LrScaleEstimator::observe(std::span<const TensorSample> samples, const Normalization& normalization,
                               const Multipliers& used, bool averaged) {
  for (const TensorSample& sample : samples) shadow_.observe(sample, normalization, used, averaged);
  if (averaged) return;
  active_ = true;
  has_news_ = true;
}

void LrScaleEstimator::publish(std::uint64_t number) {
  if (std::exchange(has_news_, false)) pending_[number] = usage_.message();
}

void LrScaleEstimator::compare(std::string_view other) {
  usage_.compare(pending_.begin()->second, other);
  pending_.erase(pending_.begin());
}

std::string LrScaleEstimator::statistics(bool is_replicated) const {
  wire::LrScaleStatistics encoded;
  encoded.set_usage(usage_.statistics());
  encoded.set_shadow(shadow_.statistics());
  if (is_replicated) encoded.set_moments(moments_.arrivals());
  return encoded.SerializeAsString();
}

void LrScaleEstimator::update(std::span<const std::string> statistics) {
  std::vector<std::string> of_shadows;
  std::vector<std::string> of_moments;
  for (const std::string& process : statistics) {
    const auto encoded = parse_message<wire::LrScaleStatistics>(process);
    if (!encoded) continue;
    usage_.update(encoded->usage());  // all processes use the same parameters, so any one of them will do
    of_shadows.push_back(encoded->shadow());
    of_moments.push_back(encoded->moments());
  }
  shadow_.update(of_shadows);
  moments_.update(of_moments);
}

void LrScaleEstimator::save(stored::LrScaleState& to) const {
  shadow_.save(*to.mutable_shadow());
  usage_.save(*to.mutable_usage());
  moments_.save(*to.mutable_moments());
  moment_weight_.save(*to.mutable_moment_weight());
  save_pending(pending_, *to.mutable_pending());
  to.set_active(active_);
  to.set_has_news(has_news_);
}

std::optional<LrScaleEstimator> LrScaleEstimator::load(const stored::LrScaleState& from, bool own) {
  std::optional<ShadowOptimizer> shadow = ShadowOptimizer::load(from.shadow(), own);
  std::optional<ParameterUsage> usage = ParameterUsage::load(from.usage());
  const std::optional<MomentWeight> moment_weight = MomentWeight::load(from.moment_weight());
  if (!shadow || !usage || !moment_weight) return std::nullopt;

  LrScaleEstimator loaded;
  loaded.shadow_ = std::move(*shadow);
  loaded.usage_ = std::move(*usage);
  loaded.moments_ = MomentSharing::load(from.moments(), own);
  loaded.moment_weight_ = *moment_weight;
  if (own) loaded.pending_ = load_pending(from.pending());
  loaded.active_ = from.active();
  loaded.has_news_ = from.has_news();
  return loaded;
}

}  // namespace gossamer
