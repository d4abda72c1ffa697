#include "runtime/group/data_plane/divergence.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <vector>

#include "kernels/convert.h"
#include "runtime/config/composition.h"
#include "runtime/group/data_plane/data_plane.h"

namespace gossamer {
namespace {

constexpr std::size_t kSampleRunLength = 256;
constexpr std::size_t kSampleRuns = 32;
constexpr std::uint64_t kStepsPerSample = 16;

// Equals the root mean square for normally distributed weights. Unlike that, it ignores a few huge constants,
// such as a mask, and it also ignores the zeros of unused or pruned weights.
double typical_magnitude(std::span<const float> weights) {
  constexpr double kShareWithinOneSigma = 0.68;
  // Magnitudes are ordered like their bits. Counting the leading bits leaves few to compare.
  constexpr int kIgnoredBits = 20;
  constexpr std::uint32_t kInfinity = 0x7F800000;
  const auto bits_of = [](float weight) { return std::bit_cast<std::uint32_t>(std::abs(weight)); };
  const auto counts_as_weight = [](std::uint32_t bits) { return bits != 0 && bits < kInfinity; };
  std::array<std::uint32_t, (kInfinity >> kIgnoredBits)> counts{};
  std::size_t total = 0;
  for (const float weight : weights) {
    if (!counts_as_weight(bits_of(weight))) continue;
    ++counts[bits_of(weight) >> kIgnoredBits];
    ++total;
  }
  if (total == 0) return 0;

  auto rank = static_cast<std::size_t>(kShareWithinOneSigma * static_cast<double>(total));
  std::uint32_t leading = 0;
  for (; rank >= counts[leading]; ++leading) rank -= counts[leading];
  std::vector<float> candidates;
  for (const float weight : weights)
    if (bits_of(weight) >> kIgnoredBits == leading && weight != 0) candidates.push_back(std::abs(weight));
  std::ranges::nth_element(candidates, candidates.begin() + static_cast<std::ptrdiff_t>(rank));
  return candidates[rank];
}

}  // namespace

std::size_t weight_sample_size(std::size_t model_size) {
  return std::min(model_size, kSampleRuns * kSampleRunLength);
}

std::uint64_t next_weight_sample_step(std::uint64_t step) {
  return (step / kStepsPerSample + 1) * kStepsPerSample;
}

void sample_weights(Stream& stream, VectorView model, std::span<float> sample) {
  if (sample.size() == model.size()) return read_view(stream, model, sample);
  const std::size_t stride = model.size() / kSampleRuns;
  for (std::size_t run = 0; run < kSampleRuns; ++run)
    read_view(stream, model.subspan(run * stride, kSampleRunLength),
              sample.subspan(run * kSampleRunLength, kSampleRunLength));
}

double estimate_model_norm(std::span<const float> sample, std::size_t model_size) {
  return typical_magnitude(sample) * std::sqrt(static_cast<double>(model_size));
}

std::string DivergenceMessages::recommend_lower_lr_or(const Remedy& candidate) const {
  return recommend_("lower the learning rate", {candidate});
}

std::string DivergenceMessages::advice_against_distance() const {
  if (has_gossip_fragments(options_))
    return "fragments raise the distance, above all with skewed shards, so lower "
           "`synchronization.fragments`, "
           "give every peer a random sample of all data, or lower the learning rate";
  if (options_.synchronization.local_steps > 1)
    return "lower synchronization.local_steps or the learning rate";
  if (options_.synchronization.mode == Synchronization::stale)
    return recommend_lower_lr_or(set_key("synchronization.mode", "sync"));
  if (is_free_running(options_)) return recommend_lower_lr_or(set_key("algorithm", "auto"));
  if (options_.tuned) return recommend_lower_lr_or(set_key("algorithm", "all-reduce"));
  const Algorithm* const algorithm = find_algorithm(options_.algorithm);
  if (algorithm && algorithm->lossy_codecs && algorithm->find_option("step_size")) {
    if (options_.mixing.options.contains("step_size"))
      return "set mixing.step_size to auto, or compress less";
    return "compress less, or lower the learning rate";
  }
  return "lower the learning rate, or use a topology that mixes faster";
}

std::string DivergenceMessages::growth_warning() const {
  return "the distances between the peers' models keep growing, so training may diverge; " +
         advice_against_distance();
}

std::string DivergenceMessages::drift_warning(std::uint64_t step) const {
  return fmt::format(
      "the local models are drifting apart, which costs quality\n"
      "up to step {}, their distance has stayed above a fifth of the model's norm\n{}",
      step, advice_against_distance());
}

Failure DivergenceMessages::error(const DivergenceMonitor& monitor) const {
  const std::string_view finding = monitor.is_far_apart()
                                       ? "the peers' models are far apart, and their distances keep growing"
                                       : "the weights have exploded";
  return fail(Errc::diverged, fmt::format("{}; {}", finding, advice_against_distance()));
}

}  // namespace gossamer
