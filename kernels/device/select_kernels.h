// Device kernels for top-k and threshold selection. See kernels/select.h for the host version.
//
// Each warp processes one row (kSumChunk elements of a chunk). The kernels run in this order:
//
//   Sample, SetThreshold    estimate a threshold that slightly more than k elements should reach
//   MakeBitmap              marks those elements as candidates, in one pass over the vector
//   PrepareDigits           falls back to all elements if there are fewer than k candidates
//   CountDigits, PickDigit  radix-select the k-th largest magnitude in three rounds
//   CountRows, SumRows      count the qualifying elements per row and per chunk
//   WriteKept               compacts the selected elements using prefix sums of those counts
//
// After MakeBitmap, only candidates are read. All elements are candidates if the estimate was too high or the
// chunk is too small to sample. The output is sorted by index and ties go to the lowest index, regardless of
// warp scheduling.
#pragma once

#include <bit>
#include <cstddef>
#include <cstdint>

#include "kernels/codes.h"
#include "kernels/device/memory_access.h"
#include "kernels/device/rows.h"
#include "kernels/device/tile_kernels.h"

namespace gossamer::device {

inline constexpr unsigned kSampleBins = 4096;  // indexed by the top 12 bits of the magnitude
inline constexpr unsigned kDigitBins = 2048;
inline constexpr std::uint64_t kRun = 8;  // consecutive elements per sample run: one 32-byte sector
inline constexpr unsigned kWordsPerRow = kSumChunk / 32;

// Selection state of one chunk. Magnitudes are float32 bit patterns.
struct SelectState {
  std::uint64_t keep = 0;         // k
  std::uint64_t sampled = 0;      // number of sample runs; 0 disables sampling
  std::uint64_t stride = 0;       // distance between runs, in elements
  std::uint64_t sample_rank = 0;  // rank of the sampled element that determines the threshold
  std::uint32_t sample = 0;       // index of the chunk's sample histogram
  std::uint32_t counted = 0;      // 1: radix-select the k-th magnitude; 0: keep all candidates
  std::uint32_t min_bits = 0;     // minimum magnitude of a candidate
  std::uint32_t max_bits = 0;     // maximum magnitude in the chunk
  std::uint64_t found = 0;        // number of candidates
  std::uint64_t rank = 0;         // remaining rank among the candidates that match `prefix`
  std::uint32_t prefix = 0;       // leading digits of (k-th magnitude - min_bits) found so far
  std::uint32_t cutoff = 0;       // elements above this magnitude are kept
  std::uint64_t equal = 0;        // number of elements equal to `cutoff` to keep
};

// Builds a histogram of sampled magnitudes. Each group of 8 lanes reads one run.
struct Sample {
  Vector v;
  Chunks chunks;
  const SelectState* states = nullptr;
  std::uint64_t runs = 0;                  // maximum number of runs per chunk
  std::uint64_t* bins = nullptr;           // kSampleBins for each sampled chunk
  const std::uint32_t* sampled = nullptr;  // indices of the sampled chunks
  std::uint32_t sampled_count = 0;

  GOSSAMER_HD std::uint64_t warps_of_chunk() const { return ceil_div(runs, kLanes / kRun); }
  GOSSAMER_HD std::uint64_t warps() const { return sampled_count * warps_of_chunk(); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const std::uint32_t c = sampled[index / warps_of_chunk()];
    const SelectState& state = states[c];
    const std::uint64_t first_run = index % warps_of_chunk() * (kLanes / kRun);
    warp.each([&](unsigned lane) {
      const std::uint64_t run = first_run + lane / kRun;
      if (run >= state.sampled) return;
      // Jitter the position within the stride so that periodic data does not bias the sample.
      const std::uint64_t at =
          run * state.stride + ((run * 0x9E3779B97F4A7C15u >> 32) * (state.stride - kRun + 1) >> 32);
      const std::uint32_t m = magnitude_bits(v[chunks.table[c].first + at + lane % kRun]);
      Warp::add(bins + std::uint64_t{state.sample} * kSampleBins + (m >> 19), std::uint64_t{1});
    });
  }
};

// Returns the bin that contains the `*rank`-th largest element (one-based), and updates `*rank` to the rank
// within that bin.
// REQUIRES: `count` is a multiple of 32.
template <class Warp>
GOSSAMER_HD std::uint32_t bin_of_rank(Warp& warp, const std::uint64_t* bins, std::uint32_t count,
                                      std::uint64_t* rank) {
  typename Warp::template PerLane<std::uint64_t> sums;
  const std::uint32_t each = count / kLanes;
  warp.each([&](unsigned lane) {  // lane 0 sums the highest bins
    std::uint64_t sum = 0;
    GOSSAMER_UNROLL_BY(8)
    for (std::uint32_t b = 0; b < each; ++b) sum += bins[count - 1 - lane * each - b];
    sums[lane] = sum;
  });
  std::uint64_t left = *rank;
  std::uint32_t top = count - 1;
  for (unsigned lane = 0; lane + 1 < kLanes; ++lane) {
    const std::uint64_t sum = warp.broadcast(sums, lane);
    if (sum >= left) break;
    left -= sum;
    top -= each;
  }
  while (top > 0 && bins[top] < left) left -= bins[top--];
  *rank = left;
  return top;
}

// Sets each sampled chunk's threshold to the lower edge of the bin that contains `sample_rank`.
struct SetThreshold {
  const std::uint64_t* bins = nullptr;
  const std::uint32_t* sampled = nullptr;
  std::uint32_t sampled_count = 0;
  SelectState* states = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return sampled_count; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    SelectState& state = states[sampled[index]];
    std::uint64_t rank = state.sample_rank;
    const std::uint32_t bin = bin_of_rank(warp, bins + index * kSampleBins, kSampleBins, &rank);
    warp.once([&] { state.min_bits = bin << 19; });
  }
};

// Builds the candidate bitmap. With `fallback`, it only processes chunks that have too few candidates, and
// marks all of their elements.
struct MakeBitmap {
  Vector v;
  Chunks chunks;
  bool fallback = false;
  std::uint32_t* bitmap = nullptr;  // kWordsPerRow words per row
  SelectState* states = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return chunks.parts; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const Row row = row_at(chunks, index);
    SelectState& state = states[row.chunk];
    // The fallback launch does not modify `found`, so all warps see the same value.
    if (fallback && !(state.counted != 0 && state.min_bits != 0 && state.found < state.keep)) return;
    const std::uint32_t min_bits = fallback ? 0 : state.min_bits;
    typename Warp::template PerLane<Float8> values;
    typename Warp::template PerLane<std::uint32_t> words, largest;
    warp.each([&](unsigned lane) { largest[lane] = 0; });
    std::uint64_t found = 0;
    for (unsigned first = 0; first < kWordsPerRow; first += 8) {
      warp.each([&](unsigned lane) {
        GOSSAMER_UNROLL
        for (unsigned w = 0; w < 8; ++w) {
          const std::uint64_t i = (first + w) * kLanes + lane;
          values[lane].v[w] = i < row.count ? v[row.first + i] : 0.0f;
        }
      });
      GOSSAMER_UNROLL
      for (unsigned w = 0; w < 8; ++w) {
        const std::uint32_t bits = warp.ballot([&](unsigned lane) {
          const std::uint32_t m = magnitude_bits(values[lane].v[w]);
          largest[lane] = larger(largest[lane], m);
          return m >= min_bits && (first + w) * kLanes + lane < row.count;
        });
        found += count_bits(bits);
        warp.each([&](unsigned lane) {
          if (lane == (first + w) % kLanes) words[lane] = bits;
        });
      }
      if (first % kLanes == kLanes - 8)
        warp.each(
            [&](unsigned lane) { bitmap[index * kWordsPerRow + first - (kLanes - 8) + lane] = words[lane]; });
    }
    if (fallback) return;
    const std::uint32_t max_bits = warp.max([&](unsigned lane) { return largest[lane]; });
    warp.once([&] {
      Warp::atomic_max(&state.max_bits, max_bits);
      Warp::add(&state.found, found);
    });
  }
};

// Initializes the radix select, resetting the threshold of chunks that have too few candidates.
struct PrepareDigits {
  SelectState* states = nullptr;
  std::uint32_t count = 0;

  GOSSAMER_HD std::uint64_t warps() const { return ceil_div(count, kLanes); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    warp.each([&](unsigned lane) {
      const std::uint64_t c = index * kLanes + lane;
      if (c >= count) return;
      SelectState& state = states[c];
      if (state.counted != 0 && state.found < state.keep) state.min_bits = 0;
      state.rank = state.keep;
    });
  }
};

// Bit range [shift, upper) of one radix digit of (magnitude - min_bits). Digits are 11 bits wide, starting at
// the most significant bit in use.
struct Digit {
  std::uint32_t upper = 0;
  std::uint32_t shift = 0;
};
GOSSAMER_HD inline Digit digit_of(const SelectState& state, unsigned round) {
  std::uint32_t width = 0;
  for (std::uint32_t range = state.max_bits - state.min_bits; range != 0; range >>= 1) ++width;
  Digit digit{32, width};
  for (unsigned r = 0; r <= round; ++r) digit = {digit.shift, digit.shift > 11 ? digit.shift - 11 : 0};
  if (round == 0) digit.upper = 32;
  return digit;
}
GOSSAMER_HD inline std::uint32_t shifted(std::uint32_t value, std::uint32_t by) {
  return by >= 32 ? 0 : value >> by;
}

// Calls visit(i) for each set bit i in this lane's words of a row bitmap.
template <class Visit>
GOSSAMER_HD void for_bits(const std::uint32_t* words, unsigned lane, Visit visit) {
  for (unsigned word = lane; word < kWordsPerRow; word += kLanes)
    for (std::uint32_t bits = words[word]; bits != 0; bits &= bits - 1) visit(word * 32 + lowest_bit(bits));
}

// Builds a histogram of the next digit of all candidates that match `prefix`.
struct CountDigits {
  Vector v;
  Chunks chunks;
  unsigned round = 0;
  const std::uint32_t* bitmap = nullptr;
  const SelectState* states = nullptr;
  std::uint64_t* bins = nullptr;  // kDigitBins for each chunk

  GOSSAMER_HD std::uint64_t warps() const { return chunks.parts; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const Row row = row_at(chunks, index);
    const SelectState& state = states[row.chunk];
    if (state.counted == 0) return;
    const Digit digit = digit_of(state, round);
    std::uint64_t* const local = bins + std::uint64_t{row.chunk} * kDigitBins;
    warp.each([&](unsigned lane) {
      // Batch runs of equal digits into one atomic add, to limit contention when many elements are equal.
      std::uint32_t last = 0;
      std::uint64_t run = 0;
      for_bits(bitmap + index * kWordsPerRow, lane, [&](unsigned i) {
        const std::uint32_t d = magnitude_bits(v[row.first + i]) - state.min_bits;
        if (shifted(d, digit.upper) != state.prefix) return;
        const std::uint32_t bin = shifted(d, digit.shift) & (kDigitBins - 1);
        if (bin != last && run > 0) {
          Warp::add(local + last, run);
          run = 0;
        }
        last = bin;
        ++run;
      });
      if (run > 0) Warp::add(local + last, run);
    });
  }
};

// Appends the next digit of the k-th magnitude to `prefix`.
struct PickDigit {
  unsigned round = 0;
  const std::uint64_t* bins = nullptr;
  SelectState* states = nullptr;
  std::uint32_t count = 0;

  GOSSAMER_HD std::uint64_t warps() const { return count; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    SelectState& state = states[index];
    if (state.counted == 0) return;
    const Digit digit = digit_of(state, round);
    std::uint64_t rank = state.rank;
    const std::uint32_t bin = bin_of_rank(warp, bins + index * kDigitBins, kDigitBins, &rank);
    warp.once([&] {
      const std::uint32_t prefix = round == 0 ? bin : state.prefix << (digit.upper - digit.shift) | bin;
      state.prefix = prefix;
      state.rank = rank;
      if (round == 2) {
        state.cutoff = state.min_bits + prefix;
        state.equal = rank;
      }
    });
  }
};

// Counts the elements in each row that are above the cutoff (Counts::a) or equal to it (Counts::b).
struct CountRows {
  Vector v;
  Chunks chunks;
  const std::uint32_t* bitmap = nullptr;
  const SelectState* states = nullptr;
  Counts* rows = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return chunks.parts; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const Row row = row_at(chunks, index);
    const std::uint32_t cutoff = states[row.chunk].cutoff;
    typename Warp::template PerLane<std::uint32_t> equal;
    const std::uint32_t above = warp.sum([&](unsigned lane) {
      std::uint32_t more = 0, same = 0;
      for_bits(bitmap + index * kWordsPerRow, lane, [&](unsigned i) {
        const std::uint32_t m = magnitude_bits(v[row.first + i]);
        more += m > cutoff ? 1 : 0;
        same += m == cutoff ? 1 : 0;
      });
      equal[lane] = same;
      return more;
    });
    const std::uint32_t on = warp.sum([&](unsigned lane) { return equal[lane]; });
    warp.once([&] { rows[index] = {above, on}; });
  }
};

// Writes the selected indices and values, concatenated over all chunks.
struct WriteKept {
  Vector v;
  Chunks chunks;
  Rows rows;
  const std::uint32_t* bitmap = nullptr;
  const SelectState* states = nullptr;
  const Chunk* selections = nullptr;  // each chunk's range in the output arrays
  std::uint64_t* indices = nullptr;   // relative to the chunk
  float* values = nullptr;
  Status* status = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return chunks.parts; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const Row row = row_at(chunks, index);
    const SelectState& state = states[row.chunk];
    const Counts before = counts_between(warp, rows, chunks.table[row.chunk].first_part, index);
    std::uint64_t ties = before.b < state.equal ? before.b : state.equal;  // ties kept by earlier rows
    std::uint64_t at = selections[row.chunk].first + before.a + ties;
    for (unsigned first = 0; first < kWordsPerRow; first += kLanes) {
      // Each lane handles one 32-element bitmap word, in index order.
      typename Warp::template PerLane<std::uint32_t> above, equal;
      warp.each([&](unsigned lane) {
        above[lane] = 0;
        equal[lane] = 0;
        for (std::uint32_t bits = bitmap[index * kWordsPerRow + first + lane]; bits != 0; bits &= bits - 1) {
          const unsigned i = lowest_bit(bits);
          const std::uint32_t m = magnitude_bits(v[row.first + (first + lane) * 32 + i]);
          if (m > state.cutoff) above[lane] |= 1u << i;
          if (m == state.cutoff) equal[lane] |= 1u << i;
        }
      });
      std::uint32_t all_equal = 0, all_kept = 0;
      auto equal_before =
          warp.exclusive_scan([&](unsigned lane) { return count_bits(equal[lane]); }, &all_equal);
      warp.each([&](unsigned lane) {
        // Keep the lowest-indexed ties, up to the chunk's remaining quota.
        const std::uint64_t earlier_ties = ties + equal_before[lane];
        const std::uint64_t left = earlier_ties < state.equal ? state.equal - earlier_ties : 0;
        std::uint32_t bits = equal[lane];
        for (std::uint64_t taken = 0; bits != 0; bits &= bits - 1, ++taken)
          if (taken < left) above[lane] |= bits & (~bits + 1);
      });
      auto kept_before =
          warp.exclusive_scan([&](unsigned lane) { return count_bits(above[lane]); }, &all_kept);
      warp.each([&](unsigned lane) {
        std::uint64_t to = at + kept_before[lane];
        for (std::uint32_t bits = above[lane]; bits != 0; bits &= bits - 1, ++to) {
          const std::uint64_t i = (first + lane) * 32 + lowest_bit(bits);
          const float value = v[row.first + i];
          indices[to] = row.at + i;
          values[to] = value;
          if (magnitude_bits(value) >= kInfinityBits) set_flag(&status->rejected);
        }
      });
      at += all_kept;
      ties += all_equal;
    }
  }
};

}  // namespace gossamer::device
