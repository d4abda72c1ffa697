#include "gossip/collectives/gradient_format.h"

#include <algorithm>

#include "kernels/convert.h"

namespace gossamer {
namespace {

constexpr std::size_t kFp32GradientBytes = 4;
constexpr std::size_t kBf16GradientBytes = 2;

}  // namespace

GradientFormat::GradientFormat(const Layout& layout) {
  for (const Tensor& tensor : layout.tensors())
    if (tensor.bf16) add(tensor.offset, tensor.offset + tensor.count);
}

GradientFormat::GradientFormat(VectorView gradient) {
  gradient.for_each_segment([this](const VectorSegment& segment) {
    if (segment.type == FloatType::bf16) add(segment.offset, segment.offset + segment.count);
  });
}

std::optional<GradientFormat> GradientFormat::from_bf16_bounds(std::span<const std::uint64_t> bounds,
                                                               std::uint64_t count) {
  if (bounds.size() % 2 != 0) return std::nullopt;
  GradientFormat format;
  for (std::size_t i = 0; i < bounds.size(); i += 2) {
    const Run run{bounds[i], bounds[i + 1]};
    const bool follows_previous = i == 0 || bounds[i - 1] < run.begin;
    if (!follows_previous || run.begin >= run.end || run.end > count) return std::nullopt;
    format.runs_.push_back(run);
  }
  return format;
}

std::vector<std::uint64_t> GradientFormat::bf16_bounds() const {
  std::vector<std::uint64_t> bounds;
  for (const Run& run : runs_) {
    bounds.push_back(run.begin);
    bounds.push_back(run.end);
  }
  return bounds;
}

void GradientFormat::add(std::uint64_t begin, std::uint64_t end) {
  if (begin >= end) return;
  if (!runs_.empty() && runs_.back().end == begin)
    runs_.back().end = end;
  else
    runs_.push_back({begin, end});
}

GradientFormat GradientFormat::slice(std::size_t begin, std::size_t count) const {
  const std::uint64_t end = begin + count;
  const auto first_overlap = std::ranges::upper_bound(runs_, begin, {}, &Run::end);
  GradientFormat part;
  for (auto run = first_overlap; run != runs_.end() && run->begin < end; ++run) {
    const auto overlap_begin = std::max<std::uint64_t>(run->begin, begin);
    const auto overlap_end = std::min(run->end, end);
    part.add(overlap_begin - begin, overlap_end - begin);
  }
  return part;
}

std::size_t GradientFormat::bf16_count() const {
  std::size_t count = 0;
  for (const Run& run : runs_) count += run.end - run.begin;
  return count;
}

std::size_t GradientFormat::payload_size(std::size_t count) const {
  const std::size_t bf16 = bf16_count();
  return kFp32GradientBytes * (count - bf16) + kBf16GradientBytes * bf16;
}

std::vector<VectorSegment> GradientFormat::segments(std::byte* payload, std::size_t count) const {
  GOSSAMER_CHECK(runs_.empty() || runs_.back().end <= count, "the format describes a longer vector");
  std::byte* next_fp32 = payload;
  std::byte* next_bf16 = payload + kFp32GradientBytes * (count - bf16_count());
  std::vector<VectorSegment> all;
  std::size_t at = 0;
  for (const Run& run : runs_) {
    if (run.begin > at) {
      all.push_back({next_fp32, at, run.begin - at, FloatType::fp32});
      next_fp32 += all.back().bytes().size();
    }
    all.push_back({next_bf16, run.begin, run.end - run.begin, FloatType::bf16});
    next_bf16 += all.back().bytes().size();
    at = run.end;
  }
  if (count > at) all.push_back({next_fp32, at, count - at, FloatType::fp32});
  return all;
}

void GradientFormat::encode(Stream& stream, std::span<const float> values, std::byte* payload) const {
  if (!values.empty()) write_view(stream, values, VectorView(segments(payload, values.size())));
}

void GradientFormat::decode(Stream& stream, const std::byte* payload, std::span<float> values) const {
  if (!values.empty())
    read_view(stream, VectorView(segments(const_cast<std::byte*>(payload), values.size())), values);
}

}  // namespace gossamer
