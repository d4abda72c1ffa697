#include "kernels/convert.h"

#include <algorithm>
#include <array>
#include <cstring>
#include <mutex>
#include <vector>

#include "kernels/buffer.h"
#include "kernels/device/stream.h"
#include "kernels/float_window.h"
#include "kernels/parallel.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

template <class Step>
void convert_on_host(Stream& stream, std::size_t count,
                     void (*convert)(const Step&, std::size_t, std::size_t), const Step& step) {
  parallel_for(stream, count, kGrainSize,
               [&](std::uint64_t begin, std::uint64_t end) { convert(step, begin, end); });
}

std::uint32_t max_magnitude_on_host(const VectorSegment& segment) {
  if (segment.type == FloatType::fp32)
    return best_kernels().largest(static_cast<const float*>(segment.data), nullptr, segment.count);
  const auto* const codes = static_cast<const std::uint16_t*>(segment.data);
  std::int16_t largest = 0;
  for (std::size_t i = 0; i < segment.count; ++i)
    largest = std::max(largest, static_cast<std::int16_t>(codes[i] & 0x7fff));
  return float_bits(
      device::decode_16bit(segment.type == FloatType::bf16, static_cast<std::uint32_t>(largest)));
}

// Calls visit(VectorSegment) like for_each_segment(), but splits the segments that no table can hold.
template <class Visit>
void for_each_entry(VectorView vector, const Visit& visit) {
  constexpr std::size_t kPart = device::SegmentTable::kElementsMax;
  for (std::size_t at = 0; at < vector.size(); at += kPart)
    vector.subspan(at, std::min(kPart, vector.size() - at)).for_each_segment([&](VectorSegment segment) {
      segment.offset += at;
      visit(segment);
    });
}

bool has_room(const device::SegmentTable& table, std::size_t count) {
  return table.size < table.kCapacity && count <= table.kElementsMax - table.elements();
}

void append_entry(device::SegmentTable& table, const VectorSegment& from, void* to, FloatType to_type) {
  const std::uint32_t end = table.elements() + static_cast<std::uint32_t>(from.count);
  table.entries[table.size++] = {from.data, to, end, from.type, to_type};
}

// Launches `work` once per full table. REQUIRES: its table is empty.
void launch_update(Stream& stream, device::UpdateSegments& work, VectorView from, VectorView to) {
  const auto launch = [&] {
    static_cast<DeviceStream&>(stream).launch(work);
    work.counter += work.table.elements();
    work.table.size = 0;
  };
  for_each_entry(to, [&](const VectorSegment& target) {
    from.subspan(target.offset, target.count).for_each_segment([&](const VectorSegment& source) {
      if (!has_room(work.table, source.count)) launch();
      std::byte* const first = static_cast<std::byte*>(target.data);
      append_entry(work.table, source, first ? first + source.offset * target.element_size() : nullptr,
                   target.type);
    });
  });
  launch();
}

// Calls visit(offset, count, type) for blocks that fit into a FloatWindow and lie in one segment of `vector`.
template <class Visit>
void for_each_block(Stream& stream, VectorView vector, const Visit& visit) {
  parallel_for(stream, vector.size(), kGrainSize, [&](std::uint64_t begin, std::uint64_t end) {
    vector.subspan(begin, end - begin).for_each_segment([&](const VectorSegment& segment) {
      for (std::size_t done = 0; done < segment.count; done += kSumChunk)
        visit(begin + segment.offset + done, std::min(kSumChunk, segment.count - done), segment.type);
    });
  });
}

void update_on_host(Stream& stream, float a, VectorView from, VectorView to,
                    std::optional<std::uint64_t> counter) {
  for_each_block(stream, to, [&](std::size_t offset, std::size_t count, FloatType) {
    FloatWindow source(from), target(to);
    const float* const term = source.open(offset, count);
    float* const values = target.open(offset, count);
    for (std::size_t i = 0; i < count; ++i) values[i] = a == 0 ? term[i] : a * values[i] + term[i];
    target.write_back(counter);
  });
}

// Returns the largest magnitude in x.
std::uint32_t extrapolate_on_host(Stream& stream, float factor, VectorView x, VectorView previous) {
  std::mutex mutex;
  std::uint32_t max_bits = 0;
  for_each_block(stream, previous, [&](std::size_t offset, std::size_t count, FloatType type) {
    FloatWindow now(x), target(previous);
    const std::uint32_t bits = best_kernels().extrapolate(
        factor, now.open(offset, count), target.open(offset, count), count, device::overflow_bits(type));
    target.write_back();
    const std::lock_guard lock(mutex);
    max_bits = std::max(max_bits, bits);
  });
  return max_bits;
}

device::SegmentPairs upload_pairs(DeviceStream& stream, std::span<const ExtrapolatedRange> ranges,
                                  VectorView x, VectorView other) {
  std::vector<device::SegmentPair> pairs;
  std::uint64_t warps = 0;
  for (const ExtrapolatedRange& range : ranges)
    x.subspan(range.offset, range.count).for_each_segment([&](const VectorSegment& first) {
      other.subspan(range.offset + first.offset, first.count)
          .for_each_segment([&](const VectorSegment& second) {
            pairs.push_back(
                {.x = first.data ? first.bytes().data() + second.offset * first.element_size() : nullptr,
                 .other = second.data,
                 .count = second.count,
                 .first_warp = warps,
                 .max_bits = range.max_bits,
                 .factor = range.factor,
                 .offset = static_cast<std::uint32_t>(range.offset + first.offset + second.offset),
                 .x_type = first.type,
                 .other_type = second.type});
            warps += device::ceil_div(second.count, device::kElementsPerWarp);
          });
    });
  if (pairs.empty()) return {};
  const std::size_t size = std::span(pairs).size_bytes();
  const Result<std::byte*> table = stream.scratch(size);
  if (!table) throw DeviceOutOfMemory(table.error().message);
  stream.upload(pairs.data(), *table, size);
  return {reinterpret_cast<const device::SegmentPair*>(*table), static_cast<std::uint32_t>(pairs.size()),
          warps};
}

}  // namespace

void read_view(Stream& stream, VectorView from, std::span<float> to) {
  GOSSAMER_CHECK(from.size() == to.size(), "vector sizes must match");
  if (stream.kind() != MemoryKind::host && !from.is_flat()) return update_view(stream, 0, from, to);
  from.for_each_segment([&](const VectorSegment& segment) {
    const std::span<float> range = to.subspan(segment.offset, segment.count);
    if (!segment.data) return clear(stream, range);
    if (segment.type == FloatType::fp32)
      return copy(stream, {static_cast<const float*>(segment.data), segment.count}, range);
    convert_on_host(stream, segment.count, best_kernels().load_16bit,
                    device::Load16Bit{.bf16 = segment.type == FloatType::bf16,
                                      .from = static_cast<const std::uint16_t*>(segment.data),
                                      .to = range.data()});
  });
}

void write_view(Stream& stream, std::span<const float> from, VectorView to,
                std::optional<std::uint64_t> counter) {
  GOSSAMER_CHECK(from.size() == to.size(), "vector sizes must match");
  if (stream.kind() != MemoryKind::host && !to.is_flat())
    return update_view(stream, 0, std::span(const_cast<float*>(from.data()), from.size()), to, counter);
  to.for_each_segment([&](const VectorSegment& segment) {
    const std::span<const float> range = from.subspan(segment.offset, segment.count);
    if (!segment.data) return;
    if (segment.type == FloatType::fp32)
      return copy(stream, range, {static_cast<float*>(segment.data), segment.count});
    convert_on_host(
        stream, segment.count, best_kernels().store_16bit,
        device::Store16Bit{.bf16 = segment.type == FloatType::bf16,
                           .stochastic = counter.has_value(),
                           .counter = static_cast<std::uint32_t>(counter.value_or(0) + segment.offset),
                           .from = range.data(),
                           .to = static_cast<std::uint16_t*>(segment.data)});
  });
}

void update_view(Stream& stream, float a, VectorView from, VectorView to,
                 std::optional<std::uint64_t> counter) {
  GOSSAMER_CHECK(from.size() == to.size(), "vector sizes must match");
  if (stream.kind() == MemoryKind::host) return update_on_host(stream, a, from, to, counter);
  device::UpdateSegments work{
      .a = a, .stochastic = counter.has_value(), .counter = static_cast<std::uint32_t>(counter.value_or(0))};
  launch_update(stream, work, from, to);
}

void add_and_copy(Stream& stream, VectorView x, VectorView other, std::uint64_t counter) {
  GOSSAMER_CHECK(x.size() == other.size(), "vector sizes must match");
  if (stream.kind() != MemoryKind::host) {
    auto& device = static_cast<DeviceStream&>(stream);
    const ExtrapolatedRange all[] = {{.count = x.size()}};
    return device.launch(
        device::AddAndCopy{upload_pairs(device, all, x, other), static_cast<std::uint32_t>(counter)});
  }
  for_each_block(stream, x, [&](std::size_t offset, std::size_t count, FloatType) {
    FloatWindow sum(x), copy(other);
    float* const copied = copy.open(offset, count);
    best_kernels().add_and_copy(sum.open(offset, count), copied, count);
    sum.write_back(counter);
    if (sum.is_copy()) std::copy_n(sum.open(offset, count), count, copied);  // as rounded
    copy.write_back();
  });
}

void extrapolate(Stream& stream, std::span<const ExtrapolatedRange> ranges, VectorView x,
                 VectorView previous) {
  GOSSAMER_CHECK(x.size() == previous.size(), "vector sizes must match");
  if (stream.kind() != MemoryKind::host) {
    auto& device = static_cast<DeviceStream&>(stream);
    return device.launch(device::Extrapolate{upload_pairs(device, ranges, x, previous)});
  }
  for (const auto& [offset, count, factor, max_bits] : ranges) {
    const std::uint32_t bits =
        extrapolate_on_host(stream, factor, x.subspan(offset, count), previous.subspan(offset, count));
    if (max_bits) *max_bits = std::max(*max_bits, bits);
  }
}

void copy_view(Stream& stream, VectorView from, VectorView to) {
  if (stream.kind() != MemoryKind::host) return update_view(stream, 0, from, to);
  GOSSAMER_CHECK(from.size() == to.size(), "vector sizes must match");
  to.for_each_segment([&](const VectorSegment& target) {
    from.subspan(target.offset, target.count).for_each_segment([&](const VectorSegment& source) {
      if (source.type == target.type && source.data && target.data) {
        std::memcpy(target.bytes().data() + source.offset * target.element_size(), source.data,
                    source.bytes().size());
        return;
      }
      std::array<float, 4096> buffer;
      for (std::size_t done = 0; done < source.count; done += buffer.size()) {
        const auto values = std::span<float>(buffer).first(std::min(buffer.size(), source.count - done));
        const std::size_t at = target.offset + source.offset + done;
        read_view(stream, from.subspan(at, values.size()), values);
        write_view(stream, values, to.subspan(at, values.size()));
      }
    });
  });
}

void update_max_magnitudes(Stream& stream, std::span<const VectorView> vectors, std::uint32_t* max_bits) {
  const bool on_host = stream.kind() == MemoryKind::host;
  device::MaxMagnitudes work{};
  const auto launch = [&] {
    if (work.table.size > 0) static_cast<DeviceStream&>(stream).launch(work);
    work.table.size = 0;
  };
  for (std::size_t i = 0; i < vectors.size(); ++i)
    for_each_entry(vectors[i], [&](const VectorSegment& segment) {
      if (!segment.data) return;
      if (on_host) {
        max_bits[i] = std::max(max_bits[i], max_magnitude_on_host(segment));
        return;
      }
      if (!has_room(work.table, segment.count)) launch();
      append_entry(work.table, segment, max_bits + i, FloatType::fp32);
    });
  launch();
}

}  // namespace gossamer
