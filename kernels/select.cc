// Top-k first estimates, from a sample, a threshold that slightly more than k elements should reach. One pass
// collects these candidates, and the k largest are selected among them. If the estimate yields too few or far
// too many candidates, it falls back to a three-pass radix select.
#include "kernels/select.h"

#include <algorithm>
#include <array>
#include <atomic>
#include <bit>
#include <cmath>
#include <optional>
#include <span>

#include "base/random.h"
#include "kernels/codes.h"
#include "kernels/parallel.h"

namespace gossamer {
namespace {

constexpr std::size_t kBlock = 4096;  // elements per block, sized to fit in L1
constexpr std::uint64_t kSearchGrainSize = 1 << 16;
constexpr std::size_t kRun = 8;  // consecutive elements sampled together, to make use of the cache line

struct Vector {
  const float* x;
  const float* y;
  std::size_t count;
  float operator[](std::size_t i) const { return y == nullptr ? x[i] : x[i] - y[i]; }
};

// Candidates from one range of the vector. Indices are relative to `begin`.
struct Candidates {
  std::uint64_t begin = 0;
  std::vector<std::uint32_t> indices;
  std::vector<float> values;
  std::size_t count = 0;

  std::span<const float> all() const { return std::span(values).first(count); }

  void reserve(std::size_t more) {
    if (count + more <= indices.size()) return;
    const std::size_t size = std::max(2 * indices.size(), count + more);
    indices.resize(size);
    values.resize(size);
  }
};

// Scratch memory cached on the stream between calls.
struct Scratch {
  std::vector<float> sample;
  std::vector<Candidates> found;
  std::vector<std::uint32_t> members;
};

// Appends the elements in [first, first + count) with a magnitude of at least `min_bits`.
void find(const Kernels& kernels, const Vector& v, std::size_t first, std::size_t count,
          std::uint32_t min_bits, Candidates* found) {
  found->reserve(count + 2);
  std::uint32_t* const indices = found->indices.data() + found->count;
  const std::size_t more = kernels.find(v.x + first, v.y == nullptr ? nullptr : v.y + first, count, min_bits,
                                        indices, found->values.data() + found->count);
  for (std::size_t i = 0; i < more; ++i) indices[i] += static_cast<std::uint32_t>(first - found->begin);
  found->count += more;
}

// Collects candidates from the whole vector. Returns nullopt if there are more than `max_count`.
std::optional<std::span<const Candidates>> find_all(Stream& stream, const Kernels& kernels, const Vector& v,
                                                    std::uint32_t min_bits, std::size_t max_count,
                                                    Scratch* scratch) {
  // Split the vector even when single-threaded. This keeps each result buffer small, whereas growing a large
  // buffer would incur page faults.
  const std::uint64_t parts =
      std::min<std::uint64_t>(std::max<std::uint64_t>(8 * stream.width(), v.count >> 20),
                              (v.count + kSearchGrainSize - 1) / kSearchGrainSize);
  if (scratch->found.size() < parts) scratch->found.resize(parts);
  const std::span<Candidates> found = std::span(scratch->found).first(parts);
  std::atomic<std::size_t> total = 0;
  parallel_for(stream, parts, 1, [&](std::uint64_t begin, std::uint64_t end) {
    for (std::uint64_t p = begin; p < end; ++p) {
      const std::size_t from = v.count / parts * p + std::min(p, v.count % parts),
                        to = v.count / parts * (p + 1) + std::min(p + 1, v.count % parts);
      found[p].begin = from;
      found[p].count = 0;
      for (std::size_t i = from; i < to && total.load(std::memory_order_relaxed) <= max_count; i += kBlock) {
        const std::size_t before = found[p].count;
        find(kernels, v, i, std::min(kBlock, to - i), min_bits, &found[p]);
        total.fetch_add(found[p].count - before, std::memory_order_relaxed);
      }
    }
  });
  if (total > max_count) return std::nullopt;
  return found;
}

std::size_t count_of(std::span<const Candidates> found) {
  std::size_t count = 0;
  for (const Candidates& part : found) count += part.count;
  return count;
}

struct Cutoff {
  std::uint32_t magnitude = 0;  // bit pattern of the k-th largest magnitude
  std::size_t equal = 0;        // number of selected elements with exactly this magnitude
};

// Finds the k-th largest magnitude across `lists`. A histogram of the leading bits of magnitude - min_bits
// locates its bin, which is then partially sorted.
// REQUIRES: at least k values, none below `min_bits`.
Cutoff find_cutoff(std::span<const std::span<const float>> lists, std::size_t k, std::uint32_t min_bits,
                   std::vector<std::uint32_t>* scratch) {
  constexpr std::size_t kBins = 2048;
  std::uint32_t max_bits = min_bits;
  for (const auto list : lists)
    for (const float value : list) max_bits = std::max(max_bits, magnitude_bits(value));
  const int shift = std::max(0, static_cast<int>(std::bit_width(max_bits - min_bits)) - 11);
  std::array<std::uint32_t, kBins> histogram = {};
  for (const auto list : lists)
    for (const float value : list) ++histogram[(magnitude_bits(value) - min_bits) >> shift];
  std::size_t bin = kBins - 1, rank = k;
  while (histogram[bin] < rank) rank -= histogram[bin--];
  std::vector<std::uint32_t>& members = *scratch;
  members.resize(histogram[bin] + 1);  // one extra slot for the branch-free write below
  std::size_t count = 0;
  for (const auto list : lists)
    for (const float value : list) {
      members[count] = magnitude_bits(value);
      count += (members[count] - min_bits) >> shift == bin ? 1 : 0;
    }
  members.resize(count);
  std::nth_element(members.begin(), members.begin() + static_cast<std::ptrdiff_t>(rank - 1), members.end(),
                   std::greater<>());
  const std::uint32_t cutoff = members[rank - 1];
  const auto above = static_cast<std::size_t>(
      std::count_if(members.begin(), members.end(), [cutoff](std::uint32_t m) { return m > cutoff; }));
  return {cutoff, rank - above};
}

// Estimates a magnitude that slightly more than k elements reach, from short runs sampled across the vector.
std::uint32_t sampled_threshold(const Vector& v, std::size_t k, Scratch* scratch) {
  // Size the sample so that it is expected to contain at least 64 of the top k elements.
  const std::size_t sample_size = std::max<std::size_t>(
      std::min<std::size_t>(65536, v.count / 16),
      static_cast<std::size_t>(64.0 * static_cast<double>(v.count) / static_cast<double>(k)));
  const std::size_t runs = sample_size / kRun, stride = v.count / runs;
  std::vector<float>& sample = scratch->sample;
  sample.resize(runs * kRun);
  for (std::size_t r = 0; r < runs; ++r) {
    // Jitter the position within the stride so that periodic data does not bias the sample.
    const std::size_t at =
        r * stride + static_cast<std::size_t>((r * 0x9E3779B97F4A7C15u >> 32) * (stride - kRun + 1) >> 32);
    for (std::size_t i = 0; i < kRun; ++i) sample[r * kRun + i] = v[at + i];
  }
  const double share =
      static_cast<double>(k) / static_cast<double>(v.count) * static_cast<double>(sample.size());
  const std::span<const float> all = sample;
  return find_cutoff({&all, 1},
                     std::min(sample.size(), static_cast<std::size_t>(share + 4 * std::sqrt(share)) + 1), 0,
                     &scratch->members)
      .magnitude;
}

// Finds the k-th largest magnitude by radix select with digits of 11, 10 and 10 bits.
Cutoff radix_select(Stream& stream, const Vector& v, std::size_t k) {
  struct Digit {
    int shift;
    std::uint32_t bins;
  };
  constexpr std::array<Digit, 3> kDigits = {{{20, 2048}, {10, 1024}, {0, 1024}}};
  std::uint32_t prefix = 0,
                known = 0;  // the bits determined so far, and their mask
  std::size_t rank = k;
  for (const Digit& digit : kDigits) {
    std::vector<std::atomic<std::size_t>> histogram(digit.bins);
    parallel_for(stream, v.count, kSearchGrainSize, [&](std::uint64_t begin, std::uint64_t end) {
      std::array<std::size_t, 2048> local = {};
      for (std::uint64_t i = begin; i < end; ++i)
        if (const std::uint32_t m = magnitude_bits(v[i]); (m & known) == prefix)
          ++local[(m >> digit.shift) & (digit.bins - 1)];
      for (std::uint32_t b = 0; b < digit.bins; ++b) histogram[b] += local[b];
    });
    std::uint32_t bin = digit.bins - 1;
    while (histogram[bin] < rank) rank -= histogram[bin--];
    prefix |= bin << digit.shift;
    known |= (digit.bins - 1) << digit.shift;
  }
  return {prefix, rank};
}

// Copies the elements above the cutoff, plus up to *equal ties. Stops after `max_count` elements and returns
// the number copied.
std::size_t keep(const Candidates& found, std::uint32_t cutoff, std::size_t* equal, std::size_t max_count,
                 std::uint64_t* indices, float* values) {
  std::size_t at = 0;
  for (std::size_t i = 0; i < found.count && at < max_count; ++i) {
    const std::uint32_t m = magnitude_bits(found.values[i]);
    const bool tie = m == cutoff && *equal > 0;
    indices[at] = found.begin + found.indices[i];
    values[at] = found.values[i];
    at += m > cutoff || tie ? 1 : 0;
    *equal -= tie ? 1 : 0;
  }
  return at;
}

// Copies the k largest elements into the selection.
// REQUIRES: `found` contains them all.
void keep_all(Stream& stream, std::span<const Candidates> found, const Cutoff& cutoff, Selection* selection) {
  struct Share {
    std::size_t above = 0, equal = 0, count = 0, at = 0;
  };
  std::vector<Share> shares(found.size());
  parallel_for(stream, found.size(), 1, [&](std::uint64_t begin, std::uint64_t end) {
    for (std::uint64_t p = begin; p < end; ++p)
      for (const float value : found[p].all()) {
        const std::uint32_t m = magnitude_bits(value);
        shares[p].above += m > cutoff.magnitude ? 1 : 0;
        shares[p].equal += m == cutoff.magnitude ? 1 : 0;
      }
  });
  std::size_t at = 0, equal = cutoff.equal;
  for (Share& share : shares) {
    share.at = at;
    share.equal = std::min(share.equal, equal);
    equal -= share.equal;
    share.count = share.above + share.equal;
    at += share.count;
  }
  parallel_for(stream, found.size(), 1, [&](std::uint64_t begin, std::uint64_t end) {
    for (std::uint64_t p = begin; p < end; ++p)
      keep(found[p], cutoff.magnitude, &shares[p].equal, shares[p].count,
           selection->indices.data() + shares[p].at, selection->values.data() + shares[p].at);
  });
}

bool all_values_finite(const std::vector<float>& values) {
  return std::all_of(values.begin(), values.end(),
                     [](float value) { return magnitude_bits(value) < kInfinityBits; });
}

}  // namespace

bool select_at_least(Stream& stream, const Kernels& kernels, const float* x, const float* y,
                     std::size_t count, std::uint32_t min_bits, Selection* selection) {
  const std::span<const Candidates> found =
      *find_all(stream, kernels, {x, y, count}, min_bits, count, &stream.scratch<Scratch>());
  selection->indices.clear();
  selection->values.clear();
  selection->indices.reserve(count_of(found));
  selection->values.reserve(count_of(found));
  for (const Candidates& part : found) {
    for (std::size_t i = 0; i < part.count; ++i) selection->indices.push_back(part.begin + part.indices[i]);
    selection->values.insert(selection->values.end(), part.all().begin(), part.all().end());
  }
  return all_values_finite(selection->values);
}

bool select_largest(Stream& stream, const Kernels& kernels, const float* x, const float* y, std::size_t count,
                    std::size_t k, Selection* selection) {
  if (k >= count) return select_at_least(stream, kernels, x, y, count, 0, selection);
  const Vector v{x, y, count};
  selection->indices.resize(k);
  selection->values.resize(k);

  // Sampling is worthwhile only if both the sample and k are small relative to the vector.
  const double share = static_cast<double>(k) / static_cast<double>(count);
  if (count >= (1 << 18) && share <= 0.125 && 64 / share <= static_cast<double>(count) / 16) {
    Scratch& scratch = stream.scratch<Scratch>();
    const std::uint32_t min_bits = sampled_threshold(v, k, &scratch);
    if (min_bits >= kInfinityBits) return false;
    if (const auto found = find_all(stream, kernels, v, min_bits, 2 * k + kBlock, &scratch);
        found && count_of(*found) >= k) {
      std::vector<std::span<const float>> values;
      for (const Candidates& part : *found) values.push_back(part.all());
      keep_all(stream, *found, find_cutoff(values, k, min_bits, &scratch.members), selection);
      return all_values_finite(selection->values);
    }
  }
  Cutoff cutoff = radix_select(stream, v, k);
  Candidates part;
  for (std::size_t i = 0, at = 0; at < k; i += kBlock) {
    part.begin = i;
    part.count = 0;
    find(kernels, v, i, std::min(kBlock, count - i), cutoff.magnitude, &part);
    at += keep(part, cutoff.magnitude, &cutoff.equal, k - at, selection->indices.data() + at,
               selection->values.data() + at);
  }
  return all_values_finite(selection->values);
}

}  // namespace gossamer
