// What a DivergenceMonitor (gossip/update/divergence_monitor.h) needs around it: a cheap measure of the
// model, and the messages for its findings.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <string>

#include "base/memory.h"
#include "base/result.h"
#include "base/vector_view.h"
#include "gossip/conflict.h"
#include "gossip/update/divergence_monitor.h"
#include "runtime/config/options.h"

namespace gossamer {

// The number of weights from which the norm of a model is estimated.
std::size_t weight_sample_size(std::size_t model_size);
// The first step that needs a new sample, if the last one was taken in `step`.
std::uint64_t next_weight_sample_step(std::uint64_t step);
// Copies evenly spaced runs of weights, or all weights of a small model.
void sample_weights(Stream& stream, VectorView model, std::span<float> sample);
// Returns DivergenceMonitor::ModelSize::norm. `sample` is in host memory.
double estimate_model_norm(std::span<const float> sample, std::size_t model_size);

// Each message ends with the changes that keep the models of this run closer together.
class DivergenceMessages {
 public:
  // The arguments must outlive this object.
  DivergenceMessages(const ExchangeOptions& options, const Recommend& recommend)
      : options_(options), recommend_(recommend) {}

  std::string growth_warning() const;
  std::string drift_warning(std::uint64_t step) const;
  // REQUIRES: monitor.has_diverged().
  Failure error(const DivergenceMonitor& monitor) const;

  std::string recommend_lower_lr_or(const Remedy& candidate) const;

 private:
  std::string advice_against_distance() const;

  const ExchangeOptions& options_;
  const Recommend& recommend_;
};

}  // namespace gossamer
