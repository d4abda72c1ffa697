#include "runtime/group/average_base.h"

#include <xxhash.h>

#include <algorithm>

#include "kernels/buffer.h"
#include "kernels/convert.h"
#include "kernels/vector.h"

namespace gossamer {

std::span<float> AverageBase::all() const {
  return {reinterpret_cast<float*>(buffer_.bytes().data()), buffer_.bytes().size() / sizeof(float)};
}

std::optional<std::uint64_t> AverageBase::digest(std::size_t size) const {
  if (size == 0 || all().size() != size || written_ != size || !is_finite_) return std::nullopt;
  return hash_;
}

std::span<const float> AverageBase::values(std::size_t offset, std::size_t count) const {
  return all().subspan(offset, count);
}

void AverageBase::begin_writing(std::size_t size) {
  if (all().size() != size) buffer_ = SpillBuffer(size * sizeof(float));
  written_ = 0;
  hash_ = 0;
  is_finite_ = true;
}

// 16-bit weights are converted on the host, because a device would need a buffer for that.
void AverageBase::append(Stream& stream, VectorView weights) {
  constexpr std::size_t kPartSize = std::size_t{1} << 18;  // elements
  GOSSAMER_CHECK(weights.size() <= all().size() - written_, "more values than begin_writing() has announced");
  Stream host;
  for (std::size_t at = 0; at < weights.size(); at += kPartSize) {
    const std::span<float> part = all().subspan(written_, std::min(kPartSize, weights.size() - at));
    weights.subspan(at, part.size()).for_each_segment([&](const VectorSegment& segment) {
      const OnHost<std::byte> bytes(&stream, segment.bytes());
      const VectorSegment on_host[] = {
          {const_cast<std::byte*>(bytes.span().data()), 0, segment.count, segment.type}};
      read_view(host, VectorView(on_host), part.subspan(segment.offset, segment.count));
    });
    hash_ = XXH3_64bits_withSeed(part.data(), part.size_bytes(), hash_);
    if (!all_finite(part)) is_finite_ = false;
    buffer_.release(std::as_bytes(part));
    written_ += part.size();
  }
}

}  // namespace gossamer
