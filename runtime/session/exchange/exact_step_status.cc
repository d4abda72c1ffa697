#include "runtime/session/exchange/exact_step_status.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <set>
#include <utility>

#include "base/message.h"

namespace gossamer {
namespace {

// The peers whose model can be the reference for the others, best first.
enum class SourceKind : std::uint8_t { trains, follows, has_finished, has_gradient };

}  // namespace

bool is_plausible_gradient(float magnitude, float median) {
  constexpr float kRatioMax = 1e5f;
  // The median counts as at least 1, because peers that fit their batch exactly have gradients near zero.
  return magnitude <= kRatioMax * std::max(median, 1.f);
}

Result<std::string> summarize_exact_step(const std::map<PeerId, std::string>& reports,
                                         const FindDifference& find_difference) {
  wire::ExactStepSummary summary;
  wire::ExactStepFlags& any = *summary.mutable_flags();
  std::set<std::uint64_t> sizes;
  std::set<std::vector<std::uint64_t>> formats;
  std::vector<std::pair<float, PeerId>> magnitudes;
  std::set<std::pair<SourceKind, PeerId>> sources;
  ReplicaCheck::Digests digests;

  for (const auto& [peer, bytes] : reports) {
    const auto report = parse_message<wire::ExactStepReport>(bytes);
    if (!report || !report->has_flags()) return malformed_contribution(peer);
    const wire::ExactStepFlags& flags = report->flags();
    any.MergeFrom(flags);  // copies only the fields that are true
    if (flags.has_gradient()) {
      sources.emplace(SourceKind::has_gradient, peer);
      sizes.insert(report->gradient_size());
      formats.emplace(report->bf16_bounds().begin(), report->bf16_bounds().end());
      const float magnitude = report->largest_magnitude();
      magnitudes.emplace_back(std::isnan(magnitude) ? HUGE_VALF : magnitude, peer);  // NaN cannot be sorted
    }
    if (report->has_compute_seconds())
      summary.set_compute_seconds(std::max(summary.compute_seconds(), report->compute_seconds()));
    summary.set_mean_compute_seconds(
        std::max(summary.mean_compute_seconds(), report->mean_compute_seconds()));
    if (flags.ends_step()) sources.emplace(flags.follows() ? SourceKind::follows : SourceKind::trains, peer);
    if (flags.uncompared()) sources.emplace(SourceKind::has_finished, peer);
    ReplicaCheck::Digest& digest = digests[peer];
    digest.weights.assign(report->weight_magnitudes().begin(), report->weight_magnitudes().end());
    digest.gradients.assign(report->gradient_magnitudes().begin(), report->gradient_magnitudes().end());
  }

  if (any.has_gradient()) {
    summary.set_smallest_gradient_size(*sizes.begin());
    summary.set_largest_gradient_size(*sizes.rbegin());
    std::ranges::sort(magnitudes);
    summary.set_median_magnitude(magnitudes[(magnitudes.size() - 1) / 2].first);
    const auto [largest, owner] = magnitudes.back();
    const bool only_some_are_finite = std::isinf(largest) && std::isfinite(magnitudes.front().first);
    if (only_some_are_finite || !is_plausible_gradient(largest, summary.median_magnitude())) {
      summary.set_outlier(owner);
      summary.set_outlier_magnitude(largest);
    }
    if (formats.size() == 1) {
      for (const std::uint64_t bound : *formats.begin()) summary.add_bf16_bounds(bound);
    } else {
      any.set_lacks_copy(true);  // each peer has sent its copy in its own format
    }
  }
  if (!sources.empty()) summary.set_source(sources.begin()->second);
  summary.set_difference(find_difference(digests));
  return summary.SerializeAsString();
}

Result<ExactStepStatus> parse_exact_step_summary(std::string_view bytes, std::size_t peers) {
  const auto summary = parse_message<wire::ExactStepSummary>(bytes);
  if (!summary || !summary->has_flags() || summary->source() >= peers || summary->outlier() >= peers)
    return malformed_result();
  const std::uint64_t size = summary->smallest_gradient_size();
  if (size != summary->largest_gradient_size())
    return fail(Errc::invalid_argument,
                fmt::format("the peers' gradients have {} and {} elements; use the same model on all peers",
                            size, summary->largest_gradient_size()));
  const std::vector<std::uint64_t> bounds(summary->bf16_bounds().begin(), summary->bf16_bounds().end());
  auto format = GradientFormat::from_bf16_bounds(bounds, size);
  if (!format) return malformed_result();
  std::optional<PeerId> outlier;
  if (summary->has_outlier()) outlier = summary->outlier();
  for (const double seconds : {summary->compute_seconds(), summary->mean_compute_seconds()})
    if (!std::isfinite(seconds) || seconds < 0) return malformed_result();
  std::optional<double> compute_seconds;
  if (summary->has_compute_seconds()) compute_seconds = summary->compute_seconds();
  return ExactStepStatus{.any = summary->flags(),
                         .gradient_size = size,
                         .median_magnitude = summary->median_magnitude(),
                         .format = std::move(*format),
                         .source = summary->source(),
                         .difference = summary->difference(),
                         .outlier = outlier,
                         .outlier_magnitude = summary->outlier_magnitude(),
                         .compute_seconds = compute_seconds,
                         .mean_compute_seconds = summary->mean_compute_seconds()};
}

}  // namespace gossamer
