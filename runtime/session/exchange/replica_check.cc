#include "runtime/session/exchange/replica_check.h"

#include <fmt/format.h>

#include <algorithm>
#include <bit>
#include <cmath>
#include <optional>

#include "kernels/buffer.h"
#include "kernels/convert.h"
#include "runtime/session/group/state_transfer.h"

namespace gossamer {
namespace {

constexpr double kWeightsRelativeTolerance = 1e-5, kWeightsAbsoluteTolerance = 1e-7;
constexpr double kGradientsRelativeTolerance = 0.02;  // clipping rounds bf16 gradients

// The relative spacing of the coarsest format that holds values whose bit patterns have the union `bits`. The
// type of the vector does not tell, because some algorithms get an fp32 copy of 16-bit weights.
double format_spacing(std::uint32_t bits) {
  return (bits & 0xffff) == 0 ? 0x1p-7 : (bits & 0x1fff) == 0 ? 0x1p-10 : 0x1p-23;
}

// The difference that rounding explains in a weight of this magnitude.
double own_rounding(double magnitude, std::uint32_t bits) {
  return std::max(kWeightsRelativeTolerance, 2 * format_spacing(bits)) * magnitude;
}

// A weight keeps the rounding errors of its earlier values, for which the tensor's other weights stand in.
// Each counts as at most 1, so that a large one cannot hide the rest.
double typical_magnitude(double magnitude) { return std::min(magnitude, 1.0); }

// The distance that this explains in `count` weights whose typical magnitudes have the given norm.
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
    const double a = first[i], b = factor * second[i];
    if (std::abs(a - b) > kGradientsRelativeTolerance * std::max(a, b)) return true;
  }
  return false;
}

std::vector<float> read_magnitudes(Reader& from) {
  std::vector<float> values;
  for (auto count = from.get<std::uint64_t>(); count > 0 && from.ok(); --count)
    values.push_back(from.get<float>());
  return values;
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
      const double magnitude = std::abs(own[i]), distance = std::abs(double{own[i]} - theirs[i]);
      const double excess = std::max(distance - own_rounding(magnitude, bits), 0.0);
      squared += distance * distance;
      squared_excess += excess * excess;
      squared_norm += typical_magnitude(magnitude) * typical_magnitude(magnitude);
    }
  }
};

void ReplicaCheck::record_weights() {
  weights_ = data_.checked_magnitudes();
  for (std::size_t i = 0; i < weights_.size(); ++i)
    if (std::isfinite(weights_[i])) peaks_[i] = std::max(peaks_[i], weights_[i]);
}

void ReplicaCheck::add_gradients(std::span<const float> magnitudes) {
  gradients_.insert(gradients_.end(), magnitudes.begin(), magnitudes.end());
}

std::string ReplicaCheck::digest(bool with_gradients) const {
  Writer writer;
  writer.array<float>(weights_);
  writer.array(with_gradients ? std::span(gradients_) : std::span<const float>());
  return writer.string();
}

std::string ReplicaCheck::find_difference(const Collectives::Contributions& digests) const {
  struct Digest {
    PeerId peer;
    std::vector<float> weights, gradients;
  };
  std::optional<Digest> first;
  for (const auto& [peer, bytes] : digests) {
    Reader reader(bytes);
    Digest other{peer, read_magnitudes(reader), read_magnitudes(reader)};
    if (other.weights.empty() && other.gradients.empty()) continue;
    if (!first) first = other;
    if (gradients_differ(first->gradients, other.gradients))
      return fmt::format("the optimizers of peers {} and {} received different gradients", first->peer, peer);
    if (first->weights.size() != peaks_.size() || other.weights.size() != peaks_.size()) continue;
    for (std::size_t i = 0; i < peaks_.size(); ++i) {
      const float a = first->weights[i], b = other.weights[i];
      const auto bits = std::bit_cast<std::uint32_t>(a) | std::bit_cast<std::uint32_t>(b);
      const float peak = std::max({a, b, peaks_[i]});
      if (std::abs(a - b) > own_rounding(peak, bits) + earlier_rounding(1, typical_magnitude(peak), bits))
        return describe(i, first->peer, peer, std::abs(a - b));
    }
  }
  return {};
}

Result<std::string> ReplicaCheck::compare(PeerId source, bool takes_part) {
  const auto model = takes_part ? buffers_of(data_.model(), data_.stream().kind()) : Transfers::Buffers();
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
  return collectives_.all_reduce(own, [](const Collectives::Contributions& differences) {
    for (const auto& [peer, difference] : differences)
      if (!difference.empty()) return difference;
    return std::string();
  });
}

// Works in chunks, which bounds the memory.
Result<std::vector<ReplicaCheck::TensorDistance>> ReplicaCheck::distances_from(PeerId source) {
  constexpr std::size_t kChunkSize = 1 << 20;
  const VectorView model = data_.model();
  std::vector<TensorDistance> distances(layout_.tensors().size());
  std::vector<float> own, theirs;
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
  return fmt::format("{} differs by {:.2g} between peers {} and {}",
                     name.empty() ? "the model" : fmt::format("'{}'", name), distance, first, second);
}

}  // namespace gossamer
