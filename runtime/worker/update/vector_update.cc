#include "runtime/worker/update/vector_update.h"

#include <algorithm>
#include <limits>
#include <numeric>
#include <utility>

#include "kernels/convert.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

static_assert(device::kGradientBuckets == BatchStatistics::kSketchSize);

std::vector<ParameterTensor> parameters_of_layout(const Layout& layout) {
  std::vector<ParameterTensor> tensors;
  for (const Tensor& tensor : layout.tensors())
    tensors.push_back({tensor.offset, tensor.shape, tensor.count});
  return tensors;
}

// A GPU computes one partial sketch per warp. The limit keeps their download at about 1 MiB.
std::size_t count_partial_sketches(const Stream& stream, std::size_t elements) {
  constexpr std::size_t kElementsPerWarp = 8192;
  constexpr std::size_t kMaxWarps = 512;
  if (stream.kind() == MemoryKind::host) return 1;
  return std::min(elements / kElementsPerWarp + 1, kMaxWarps);
}

void multiply_gradient(Stream& stream, float factor, VectorView gradient) {
  if (gradient.is_flat()) return scale(stream, factor, gradient.flat());
  // With a factor of 0, update_view() would not read the gradient, and so hide that it is infinite.
  if (factor == 0) factor = std::numeric_limits<float>::denorm_min();
  const VectorSegment zeros{.count = gradient.size()};
  update_view(stream, factor, VectorView(std::span(&zeros, 1)), gradient);
}

}  // namespace

VectorUpdate::VectorUpdate(UpdateHost& host, UpdateStatistics& statistics, const Layout& layout,
                           ClippingOptions clipping)
    : statistics_(statistics),
      log_(host.log()),
      rule_(host, statistics, parameters_of_layout(layout), std::move(clipping)),
      all_tensors_(layout.tensors().size()) {
  std::iota(all_tensors_.begin(), all_tensors_.end(), 0u);
  for (const std::uint32_t index : all_tensors_) {
    const SamplePositions& positions = rule_.parameters().sample_positions()[index];
    const std::size_t first = rule_.parameters().tensors()[index].offset + positions.first;
    for (std::size_t i = 0; i < positions.count; ++i) sample_offsets_.push_back(first + i * positions.stride);
  }
}

Result<double> VectorUpdate::clip(Stream& stream, VectorView gradient, double max_norm) {
  GOSSAMER_TRY_ASSIGN(const HostValues measured, sketch(stream, gradient));
  return clip(stream, gradient, measured, max_norm);
}

Result<double> VectorUpdate::clip(Stream& stream, VectorView gradient, const HostValues& measured,
                                  double max_norm) {
  const ClippingCall call = rule_.batch().begin_clipping(all_tensors_, max_norm);
  GOSSAMER_TRY_ASSIGN(const Clipping clipping, rule_.batch().clip(call, all_tensors_, measured));
  if (clipping.factor != 1) multiply_gradient(stream, static_cast<float>(clipping.factor), gradient);
  return clipping.norm;
}

Result<HostValues> VectorUpdate::sketch(Stream& stream, VectorView gradient) {
  // One part per tensor, so that the rounding does not depend on whether the tensors are adjacent in memory.
  std::vector<device::GradientPart> parts;
  for (const ParameterTensor& tensor : rule_.parameters().tensors()) {
    gradient.subspan(tensor.offset, tensor.size()).for_each_segment([&](const VectorSegment& segment) {
      parts.push_back({segment.data, tensor.offset + segment.offset, segment.count,
                       static_cast<std::uint64_t>(segment.type)});
    });
  }
  if (parts_.size() != parts.size()) parts_ = Buffer<device::GradientPart>(&stream, parts.size());
  from_host<device::GradientPart>(&stream, parts, parts_.span());

  const std::size_t rows = count_partial_sketches(stream, gradient.size());
  if (partial_sketches_.size() == 0) partial_sketches_ = Buffer<float>(&stream, rows * kGradientSketchWidth);
  sketch_gradient(stream, parts_.span(), gradient.size(), /*seed=*/0, partial_sketches_.span());
  const OnHost<float> partials(&stream, partial_sketches_.span());
  GOSSAMER_TRY(stream.finish());

  std::vector<float> sums(kGradientSketchWidth);
  for (std::size_t row = 0; row < rows; ++row) {
    for (std::size_t i = 0; i < kGradientSketchWidth; ++i)
      sums[i] += partials.span()[row * kGradientSketchWidth + i];
  }
  return HostValues::of(std::move(sums));
}

Multipliers VectorUpdate::scale(const Normalization& normalization) {
  scaled_ = rule_.scale(all_tensors_, all_tensors_, normalization);
  return scaled_->multipliers;
}

Result<> VectorUpdate::observe(Stream& stream, VectorView gradient) {
  if (!scaled_ || !scaled_->needs_samples) return {};
  return rule_.observe(*scaled_, {.values = HostValues::of(read_samples(stream, gradient))});
}

std::vector<float> VectorUpdate::read_samples(Stream& stream, VectorView vector) {
  if (stream.kind() == MemoryKind::host && vector.is_flat()) {
    const std::span<const float> all = vector.flat();
    std::vector<float> values;
    values.reserve(sample_offsets_.size());
    for (const std::size_t offset : sample_offsets_) values.push_back(all[offset]);
    return values;
  }
  // A view with one segment per sampled element lets read_view() gather them.
  std::vector<VectorSegment> elements;
  const auto append = [&elements](VectorSegment element) {
    element.offset = elements.size();
    elements.push_back(element);
  };
  for (const std::size_t offset : sample_offsets_) vector.subspan(offset, 1).for_each_segment(append);
  if (sample_.size() != elements.size()) sample_ = Buffer<float>(&stream, elements.size());
  if (!elements.empty()) read_view(stream, VectorView(elements), sample_.span());

  const OnHost<float> values(&stream, sample_.span());
  return {values.span().begin(), values.span().end()};
}

Result<> VectorUpdate::share_moments(Stream& stream, VectorView squares) {
  if (!scaled_) return {};
  GOSSAMER_TRY_ASSIGN(const MomentWork work, rule_.take_moment_work(*scaled_));
  if (work.tensors.empty()) return {};
  std::vector<VectorSegment> moments;
  for (const std::uint32_t index : work.tensors) {
    const ParameterTensor& tensor = rule_.parameters().tensors()[index];
    squares.subspan(tensor.offset, tensor.size()).for_each_segment([&](const VectorSegment& segment) {
      if (segment.count > 0) moments.push_back(segment);
    });
  }
  if (moment_workspace_.size() < work.workspace.size())
    moment_workspace_ = Buffer<float>(&stream, work.workspace.size());
  const std::span<float> workspace = moment_workspace_.span().first(work.workspace.size());
  from_host<float>(&stream, work.workspace, workspace);
  work.run(stream, moments, workspace);
  if (work.result_size > 0) {
    const OnHost<float> results(&stream, workspace.first(work.result_size));
    rule_.observe_moments(work, HostValues::of({results.span().begin(), results.span().end()}));
  }
  if (work.corrections.empty()) return stream.finish();

  // The shadow derives the second moments from the gradients, so it has missed the corrections.
  const std::vector<float> samples = read_samples(stream, squares);
  std::size_t next = 0;
  for (const std::uint32_t index : all_tensors_) {
    const std::size_t count = rule_.parameters().sample_positions()[index].count;
    statistics_.lr_scale().shadow().replace_squares(index, std::span(samples).subspan(next, count));
    next += count;
  }
  return stream.finish();
}

bool VectorUpdate::normalizes_momentum() const { return scaled_ && scaled_->normalization.momentum != 0; }

std::optional<MomentumSplit> VectorUpdate::momentum_split(double momentum) {
  accepts_split_ = true;
  return rule_.momentum_split(static_cast<float>(momentum), normalizes_momentum());
}

Result<> VectorUpdate::begin(ParameterGroup optimizer, bool decays_vectors) {
  optimizer.accepts_split = accepts_split_;
  optimizer.normalizes_momentum = normalizes_momentum();
  optimizer.tensors.clear();
  groups_.assign(decays_vectors ? 1 : 2, optimizer);
  if (!decays_vectors) groups_.back().decay = 0;
  for (const std::uint32_t index : all_tensors_) {
    const bool is_vector = rule_.parameters().tensors()[index].shape.size() < 2;
    (is_vector ? groups_.back() : groups_.front()).tensors.push_back(index);
  }
  return rule_.begin_update(groups_);
}

Result<> VectorUpdate::end() {
  if (!groups_.empty()) {
    std::span<const ScaledUpdate> scaled;
    if (scaled_) {
      scaled = {&*scaled_, 1};
      for (ParameterGroup& group : groups_) {
        group.adaptive = true;
        group.normalizes_momentum = normalizes_momentum();
      }
    }
    GOSSAMER_TRY(rule_.end_update(groups_, scaled));
  }
  groups_.clear();
  accepts_split_ = false;
  scaled_.reset();
  statistics_.end_updates();
  statistics_.end_step();
  return {};
}

void VectorUpdate::report() {
  const std::optional<UpdateReport> result = rule_.report();
  if (result && result->warning) log_.warn("{}", *result->warning);
}

}  // namespace gossamer
