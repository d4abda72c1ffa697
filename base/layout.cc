#include "base/layout.h"

#include <algorithm>
#include <utility>

namespace gossamer {

void Layout::add(std::string name, std::vector<std::size_t> shape, bool bf16) {
  std::size_t count = 1;
  for (std::size_t extent : shape) count *= extent;
  const bool is_vector = std::ranges::count(shape, count) > 0;
  const bool small = count < 1024 || (is_vector && count <= 16384);
  tensors_.push_back({std::move(name), std::move(shape), size_, count, bf16, small});
  size_ += count;
}

Layout Layout::slice(std::size_t offset, std::size_t count) const {
  if (count == size_) return *this;
  Layout slice;
  slice.excluded_ = full_size() - count;
  for (std::size_t i = 0; i < tensors_.size() && slice.size_ < count; ++i) {
    const Tensor& tensor = tensors_[i];
    if (tensor.offset + tensor.count <= offset) continue;
    const std::size_t skipped = offset + slice.size_ - tensor.offset;
    if (slice.tensors_.empty())
      slice.origin_ = {origin_.offset + offset, origin_.tensor + i,
                       skipped + (i == 0 ? origin_.tensor_offset : 0)};
    const std::size_t covered = std::min(tensor.count - skipped, count - slice.size_);
    slice.add(tensor.name, covered == tensor.count ? tensor.shape : std::vector{covered}, tensor.bf16);
    slice.tensors_.back().small = tensor.small;
  }
  return slice;
}

Layout Layout::flat(std::size_t count) {
  Layout layout;
  layout.add("", {count});
  return layout;
}

std::vector<Bucket> split_layout(const Layout& layout, std::size_t min_elements, std::size_t max_buckets) {
  // A minimum size of ceil(size / max_buckets) guarantees at most max_buckets buckets.
  min_elements = std::max({min_elements, (layout.size() + max_buckets - 1) / max_buckets, std::size_t{1}});
  const std::vector<Tensor>& tensors = layout.tensors();
  std::vector<Bucket> buckets;
  for (std::size_t end = tensors.size(); end > 0;) {
    std::size_t begin = end, count = 0;
    while (begin > 0 && count < min_elements) count += tensors[--begin].count;
    // If only empty tensors remain, include them here to avoid an empty bucket.
    if (std::all_of(tensors.begin(), tensors.begin() + static_cast<std::ptrdiff_t>(begin),
                    [](const Tensor& tensor) { return tensor.count == 0; }))
      begin = 0;
    Bucket bucket{tensors[begin].offset, {}};
    for (std::size_t i = begin; i < end; ++i)
      bucket.layout.add(tensors[i].name, tensors[i].shape, tensors[i].bf16);
    buckets.push_back(std::move(bucket));
    end = begin;
  }
  std::reverse(buckets.begin(), buckets.end());
  return buckets;
}

}  // namespace gossamer
