#include "gossip/update/lr_scale.h"

#include <utility>
#include <vector>

#include "base/message.h"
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

void LrScaleEstimator::save(Writer& to) const {
  shadow_.save(to);
  for (const bool flag : {active_, has_news_}) to.put<std::uint8_t>(flag);
  save_pending(pending_, to);
  usage_.save(to);
  moments_.save(to);
  moment_weight_.save(to);
}

LrScaleEstimator LrScaleEstimator::load(Reader& from, bool own) {
  LrScaleEstimator loaded;
  loaded.shadow_ = ShadowOptimizer::load(from, own);
  for (bool* const flag : {&loaded.active_, &loaded.has_news_}) *flag = from.get<std::uint8_t>() != 0;
  loaded.pending_ = load_pending(from);
  loaded.usage_ = ParameterUsage::load(from);
  loaded.moments_ = MomentSharing::load(from, own);
  loaded.moment_weight_ = MomentWeight::load(from);
  if (!own) loaded.pending_.clear();
  return loaded;
}

}  // namespace gossamer
