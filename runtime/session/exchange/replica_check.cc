#include "runtime/session/exchange/replica_check.h"

#include <fmt/format.h>

#include <algorithm>
#include <bit>
#include <cmath>

#include "base/message.h"
#include "kernels/buffer.h"
#include "kernels/convert.h"
#include "runtime/group/state_transfer.h"
#include "runtime/session/exchange/exchange.pb.h"

namespace gossamer {
namespace {

constexpr double kWeightsRelativeTolerance = 1e-5;
constexpr double kWeightsAbsoluteTolerance = 1e-7;
constexpr double kGradientsRelativeTolerance = 0.02;  // clipping rounds bf16 gradients

// The relative spacing of the coarsest format that holds values whose bit patterns have the union `bits`. The
// type of the vector does not tell, because some algorithms get an fp32 copy of 16-bit weights.
double format_spacing(std::uint32_t bits) {
  if ((bits & 0xffff) == 0) return 0x1p-7;   // bf16
  if ((bits & 0x1fff) == 0) return 0x1p-10;  // fp16
  return 0x1p-23;                            // fp32
}

// The difference that rounding explains in a weight of this magnitude.
double own_rounding(double magnitude, std::uint32_t bits) {
  return std::max(kWeightsRelativeTolerance, 2 * format_spacing(bits)) * magnitude;
}

// A weight that is now small keeps the rounding errors of its earlier, larger values. Those values are
// estimated from the other weights of its tensor. Each counts as at most 1, so that an outlier cannot inflate
// the tolerance.
double typical_magnitude(double magnitude) { return std::min(magnitude, 1.0); }

// The distance that such earlier errors explain in `count` weights whose typical magnitudes have this norm.
double earlier_rounding(std::size_t count, double norm, std::uint32_t bits) {
  return (kWeightsRelativeTolerance + format_spacing(bits) / 8) * norm +
         kWeightsAbsoluteTolerance * std::sqrt(static_cast<double>(count));
}

// A loss scaler that has seen an overflow alone has another scale, so a common factor is no difference.
bool gradients_differ(std::span<const float> first, std::span<const float> second) {
  if (first.empty() || first.size() != second.size()) return false;
  const double ratio = static_cast<double>(std::ranges::max(first)) / std::ranges::max(second);
  const double factor = std::isnormal(ratio) ? ratio : 1;
  for (std::size_t i = 0; i < first.size(); ++i) {
    const double a = first[i];
    const double b = factor * second[i];
    if (std::abs(a - b) > kGradientsRelativeTolerance * std::max(a, b)) return true;
  }
  return false;
}

Result<std::string> first_replica_difference(const Collectives::Contributions& differences) {
  for (const auto& [peer, bytes] : differences) {
    const auto difference = parse_message<wire::ReplicaDifference>(bytes);
    if (!difference) return malformed_contribution(peer);
    if (!difference->description().empty()) return bytes;
  }
  return wire::ReplicaDifference().SerializeAsString();
}

}  // namespace

struct ReplicaCheck::TensorDistance {
  double squared = 0;
  double squared_excess = 0;  // beyond own_rounding()
  double squared_norm = 0;    // of the typical magnitudes
  std::uint32_t bits = 0;     // see format_spacing()

  void add(std::span<const float> own, std::span<const float> theirs) {
    for (std::size_t i = 0; i < own.size(); ++i)
      bits |= std::bit_cast<std::uint32_t>(own[i]) | std::bit_cast<std::uint32_t>(theirs[i]);
    for (std::size_t i = 0; i < own.size(); ++i) {
      if (!std::isfinite(own[i])) continue;  // a mask
      const double magnitude = std::abs(own[i]);
      const double distance = std::abs(double{own[i]} - theirs[i]);
      const double excess = std::max(distance - own_rounding(magnitude, bits), 0.0);
      squared += distance * distance;
      squared_excess += excess * excess;
      squared_norm += typical_magnitude(magnitude) * typical_magnitude(magnitude);
    }
  }
};

void ReplicaCheck::record_weights() {
  digest_.weights = data_.checked_magnitudes();
  for (std::size_t i = 0; i < digest_.weights.size(); ++i)
    if (std::isfinite(digest_.weights[i])) peaks_[i] = std::max(peaks_[i], digest_.weights[i]);
}

void ReplicaCheck::add_gradients(std::span<const float> magnitudes) {
  digest_.gradients.insert(digest_.gradients.end(), magnitudes.begin(), magnitudes.end());
}

std::string ReplicaCheck::find_difference(const Digests& digests) const {
  // Each digest is compared with the first one that is not empty.
  const Digest* first = nullptr;
  PeerId first_peer = 0;
  for (const auto& [peer, other] : digests) {
    if (other.weights.empty() && other.gradients.empty()) continue;
    if (!first) {
      first = &other;
      first_peer = peer;
    }
    if (gradients_differ(first->gradients, other.gradients))
      return fmt::format("the optimizers of peers {} and {} received different gradients", first_peer, peer);
    if (first->weights.size() != peaks_.size() || other.weights.size() != peaks_.size()) continue;
    for (std::size_t i = 0; i < peaks_.size(); ++i) {
      const float a = first->weights[i];
      const float b = other.weights[i];
      const auto bits = std::bit_cast<std::uint32_t>(a) | std::bit_cast<std::uint32_t>(b);
      const float peak = std::max({a, b, peaks_[i]});
      if (std::abs(a - b) > own_rounding(peak, bits) + earlier_rounding(1, typical_magnitude(peak), bits))
        return describe(i, first_peer, peer, std::abs(a - b));
    }
  }
  return {};
}

Result<std::string> ReplicaCheck::compare(PeerId source, bool takes_part) {
  Transfers::Buffers model;
  if (takes_part) model = buffers_of(data_.model(), data_.stream().kind());
  GOSSAMER_TRY_ASSIGN(const bool equal, collectives_.all_equal(model));
  if (equal) return std::string();
  GOSSAMER_TRY_ASSIGN(const auto tensors, distances_from(source));
  std::string own;
  for (std::size_t i = 0; takes_part && own.empty() && i < tensors.size(); ++i) {
    const TensorDistance& tensor = tensors[i];
    const double norm = std::max(std::sqrt(tensor.squared_norm), typical_magnitude(peaks_[i]));
    if (std::sqrt(tensor.squared_excess) > earlier_rounding(layout_.tensors()[i].count, norm, tensor.bits))
      own = describe(i, source, peers_.rank(), std::sqrt(tensor.squared));
  }
  wire::ReplicaDifference report;
  report.set_description(own);
  GOSSAMER_TRY_ASSIGN(const std::string result,
                      collectives_.all_reduce(report.SerializeAsString(), first_replica_difference));
  const auto difference = parse_message<wire::ReplicaDifference>(result);
  if (!difference) return malformed_result();
  return difference->description();
}

// Works in chunks, which bounds the memory.
Result<std::vector<ReplicaCheck::TensorDistance>> ReplicaCheck::distances_from(PeerId source) {
  constexpr std::size_t kChunkSize = 1 << 20;
  const VectorView model = data_.model();
  std::vector<TensorDistance> distances(layout_.tensors().size());
  std::vector<float> own;
  std::vector<float> theirs;
  for (std::size_t at = 0; at < model.size(); at += kChunkSize) {
    const std::size_t count = std::min(kChunkSize, model.size() - at);
    {
      const auto guard = data_.lock();
      Buffer<float> staged(&data_.stream(), count);
      read_view(data_.stream(), model.subspan(at, count), staged.span());
      const OnHost<float> on_host(&data_.stream(), staged.span());
      GOSSAMER_TRY(data_.stream().finish());
      own.assign(on_host.span().begin(), on_host.span().end());
    }
    theirs = own;
    GOSSAMER_TRY(collectives_.broadcast(buffers_of(theirs, MemoryKind::host), source));
    for (std::size_t i = 0; i < distances.size(); ++i) {
      const Tensor& tensor = layout_.tensors()[i];
      const std::size_t begin = std::max(tensor.offset, at);
      const std::size_t end = std::min(tensor.offset + tensor.count, at + count);
      if (begin < end)
        distances[i].add(std::span(own).subspan(begin - at, end - begin),
                         std::span(theirs).subspan(begin - at, end - begin));
    }
  }
  return distances;
}

std::string ReplicaCheck::describe(std::size_t tensor, PeerId first, PeerId second, double distance) const {
  const std::string& name = layout_.tensors()[tensor].name;
  const std::string subject = name.empty() ? "the model" : fmt::format("'{}'", name);
  return fmt::format("{} differs by {:.2g} between peers {} and {}", subject, distance, first, second);
}

}  // namespace gossamer
