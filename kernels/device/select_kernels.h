// Selects the k largest elements of each chunk, or those above a threshold, on a device (kernels/select.h).
//
// A warp handles a row, which is kSumChunk elements of a chunk.  The kernels run in this order:
//
//    Sample, SetThreshold     take a threshold from a sample; slightly more than k elements should reach it
//    MakeBitmap               marks the elements that reach it, in one pass over the vector
//    PrepareDigits            goes on with all elements of a chunk if its sample misled
//    CountDigits, PickDigit   find the k-th magnitude among the marked elements, in three rounds
//    CountRows, SumRows       count the elements of each row and each chunk that may be kept
//    WriteKept                writes these elements; the counts of the rows before say where
//
// After MakeBitmap, the vector is read only where a bit is set.  Indices ascend, and of equal magnitudes the
// first ones are kept, in whatever order warps run.  If the sample misled or the chunk is too small for one,
// every bit is set.
#pragma once

#include <bit>
#include <cstddef>
#include <cstdint>

#include "kernels/codes.h"
#include "kernels/device/memory_access.h"
#include "kernels/device/rows.h"
#include "kernels/device/tile_kernels.h"

namespace gossamer::device {

inline constexpr unsigned kSampleBins = 4096;  // for the upper 12 bits of a magnitude
inline constexpr unsigned kDigitBins = 2048;
inline constexpr std::uint64_t kRun = 8;  // neighbours that are sampled together: a sector of memory
inline constexpr unsigned kWordsOfRow = kSumChunk / 32;

// The state of the selection in one chunk.
struct Choice {
  std::uint64_t keep = 0;         // how many elements are wanted
  std::uint64_t sampled = 0;      // runs in the sample; 0 if there is none
  std::uint64_t stride = 0;       // from one run to the next
  std::uint64_t sample_rank = 0;  // rank of the sample's element that becomes the threshold
  std::uint32_t sample = 0;       // which histogram of samples belongs to the chunk
  std::uint32_t counted = 0;      // 1: the k-th magnitude is searched; 0: all that reach `least` are kept
  std::uint32_t least = 0;        // the threshold: only elements of this magnitude or more are candidates
  std::uint32_t most = 0;         // the largest magnitude
  std::uint64_t found = 0;        // how many elements reach `least`
  std::uint64_t rank = 0;         // of the k-th magnitude among those that begin with `prefix`
  std::uint32_t prefix = 0;       // the known upper digits of the k-th magnitude - least
  std::uint32_t cut = 0;          // elements above this magnitude are kept
  std::uint64_t equal = 0;        // and so many of those that are equal to it
};

// Makes histograms of the samples.  Every 8 lanes read one run of neighbours.
struct Sample {
  Vector v;
  Chunks chunks;
  const Choice* choices = nullptr;
  std::uint64_t runs = 0;                  // the most runs of any chunk
  std::uint64_t* bins = nullptr;           // kSampleBins for each sampled chunk
  const std::uint32_t* sampled = nullptr;  // which chunks are sampled
  std::uint32_t sampled_count = 0;

  GOSSAMER_HD std::uint64_t warps_of_chunk() const { return ceil_div(runs, kLanes / kRun); }
  GOSSAMER_HD std::uint64_t warps() const { return sampled_count * warps_of_chunk(); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const std::uint32_t c = sampled[index / warps_of_chunk()];
    const Choice& choice = choices[c];
    const std::uint64_t first_run = index % warps_of_chunk() * (kLanes / kRun);
    warp.each([&](unsigned lane) {
      const std::uint64_t run = first_run + lane / kRun;
      if (run >= choice.sampled) return;
      // The place within the stride varies, so that no periodic pattern of the vector distorts the sample.
      const std::uint64_t at =
          run * choice.stride + ((run * 0x9E3779B97F4A7C15u >> 32) * (choice.stride - kRun + 1) >> 32);
      const std::uint32_t m = magnitude_bits(v[chunks.table[c].first + at + lane % kRun]);
      Warp::add(bins + std::uint64_t{choice.sample} * kSampleBins + (m >> 19), std::uint64_t{1});
    });
  }
};

// Finds the bin that holds the element of rank `*rank`, counted from the top and from 1.  `*rank` becomes the
// rank within that bin.
// REQUIRES: `count` is a multiple of 32.
template <class Warp>
GOSSAMER_HD std::uint32_t bin_of_rank(Warp& warp, const std::uint64_t* bins, std::uint32_t count,
                                      std::uint64_t* rank) {
  typename Warp::template PerLane<std::uint64_t> sums;
  const std::uint32_t each = count / kLanes;
  warp.each([&](unsigned lane) {  // lane 0 has the topmost bins
    std::uint64_t sum = 0;
    GOSSAMER_UNROLL_BY(8)
    for (std::uint32_t b = 0; b < each; ++b) sum += bins[count - 1 - lane * each - b];
    sums[lane] = sum;
  });
  std::uint64_t left = *rank;
  std::uint32_t top = count - 1;
  for (unsigned lane = 0; lane + 1 < kLanes; ++lane) {
    const std::uint64_t sum = warp.pick(sums, lane);
    if (sum >= left) break;
    left -= sum;
    top -= each;
  }
  while (top > 0 && bins[top] < left) left -= bins[top--];
  *rank = left;
  return top;
}

// Sets the threshold of each sampled chunk to the lower end of the bin that holds `sample_rank`.
struct SetThreshold {
  const std::uint64_t* bins = nullptr;
  const std::uint32_t* sampled = nullptr;
  std::uint32_t sampled_count = 0;
  Choice* choices = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return sampled_count; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    Choice& choice = choices[sampled[index]];
    std::uint64_t rank = choice.sample_rank;
    const std::uint32_t bin = bin_of_rank(warp, bins + index * kSampleBins, kSampleBins, &rank);
    warp.once([&] { choice.least = bin << 19; });
  }
};

// Makes the bitmap of elements that reach the threshold.  With `again` it handles only chunks whose sample
// misled, and sets all their bits.
struct MakeBitmap {
  Vector v;
  Chunks chunks;
  bool again = false;
  std::uint32_t* bitmap = nullptr;  // kWordsOfRow for each row
  Choice* choices = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return chunks.parts; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const Row row = row_at(chunks, index);
    Choice& choice = choices[row.chunk];
    // All warps see the same `found`, because a launch with `again` does not change it.
    if (again && !(choice.counted != 0 && choice.least != 0 && choice.found < choice.keep)) return;
    const std::uint32_t least = again ? 0 : choice.least;
    typename Warp::template PerLane<Eight> values;
    typename Warp::template PerLane<std::uint32_t> words, largest;
    warp.each([&](unsigned lane) { largest[lane] = 0; });
    std::uint64_t found = 0;
    for (unsigned first = 0; first < kWordsOfRow; first += 8) {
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
          return m >= least && (first + w) * kLanes + lane < row.count;
        });
        found += count_bits(bits);
        warp.each([&](unsigned lane) {
          if (lane == (first + w) % kLanes) words[lane] = bits;
        });
      }
      if (first % kLanes == kLanes - 8)
        warp.each(
            [&](unsigned lane) { bitmap[index * kWordsOfRow + first - (kLanes - 8) + lane] = words[lane]; });
    }
    if (again) return;
    const std::uint32_t most = warp.max([&](unsigned lane) { return largest[lane]; });
    warp.once([&] {
      Warp::raise(&choice.most, most);
      Warp::add(&choice.found, found);
    });
  }
};

// Prepares the search for the k-th magnitude.  Chunks whose sample misled go on with all elements.
struct PrepareDigits {
  Choice* choices = nullptr;
  std::uint32_t count = 0;

  GOSSAMER_HD std::uint64_t warps() const { return ceil_div(count, kLanes); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    warp.each([&](unsigned lane) {
      const std::uint64_t c = index * kLanes + lane;
      if (c >= count) return;
      Choice& choice = choices[c];
      if (choice.counted != 0 && choice.found < choice.keep) choice.least = 0;
      choice.rank = choice.keep;
    });
  }
};

// The digits of magnitude - least have 11 bits each, from the highest bit that is used.
struct Digit {
  std::uint32_t upper = 0;  // the lowest bit above the digit
  std::uint32_t shift = 0;  // the lowest bit of the digit
};
GOSSAMER_HD inline Digit digit_of(const Choice& choice, unsigned round) {
  std::uint32_t width = 0;
  for (std::uint32_t range = choice.most - choice.least; range != 0; range >>= 1) ++width;
  Digit digit{32, width};
  for (unsigned r = 0; r <= round; ++r) digit = {digit.shift, digit.shift > 11 ? digit.shift - 11 : 0};
  if (round == 0) digit.upper = 32;
  return digit;
}
GOSSAMER_HD inline std::uint32_t shifted(std::uint32_t value, std::uint32_t by) {
  return by >= 32 ? 0 : value >> by;
}

// Calls visit(i) for each set bit of a row's bitmap; i is the position of the element in the row.  Each lane
// has its own words.
template <class Visit>
GOSSAMER_HD void for_bits(const std::uint32_t* words, unsigned lane, Visit visit) {
  for (unsigned word = lane; word < kWordsOfRow; word += kLanes)
    for (std::uint32_t bits = words[word]; bits != 0; bits &= bits - 1) visit(word * 32 + lowest_bit(bits));
}

// Counts the next digit of all candidates that begin with `prefix`.
struct CountDigits {
  Vector v;
  Chunks chunks;
  unsigned round = 0;
  const std::uint32_t* bitmap = nullptr;
  const Choice* choices = nullptr;
  std::uint64_t* bins = nullptr;  // kDigitBins for each chunk

  GOSSAMER_HD std::uint64_t warps() const { return chunks.parts; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const Row row = row_at(chunks, index);
    const Choice& choice = choices[row.chunk];
    if (choice.counted == 0) return;
    const Digit digit = digit_of(choice, round);
    std::uint64_t* const local = bins + std::uint64_t{row.chunk} * kDigitBins;
    warp.each([&](unsigned lane) {
      // Equal digits that follow each other are added at once.  Otherwise lanes would queue for one bin if
      // all elements are equal.
      std::uint32_t last = 0;
      std::uint64_t run = 0;
      for_bits(bitmap + index * kWordsOfRow, lane, [&](unsigned i) {
        const std::uint32_t d = magnitude_bits(v[row.first + i]) - choice.least;
        if (shifted(d, digit.upper) != choice.prefix) return;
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
  Choice* choices = nullptr;
  std::uint32_t count = 0;

  GOSSAMER_HD std::uint64_t warps() const { return count; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    Choice& choice = choices[index];
    if (choice.counted == 0) return;
    const Digit digit = digit_of(choice, round);
    std::uint64_t rank = choice.rank;
    const std::uint32_t bin = bin_of_rank(warp, bins + index * kDigitBins, kDigitBins, &rank);
    const std::uint32_t prefix = round == 0 ? bin : choice.prefix << (digit.upper - digit.shift) | bin;
    warp.once([&] {
      choice.prefix = prefix;
      choice.rank = rank;
      if (round == 2) {
        choice.cut = choice.least + prefix;
        choice.equal = rank;
      }
    });
  }
};

// Counts the elements of each row that are above the cut (Counts::a) or equal to it (Counts::b).
struct CountRows {
  Vector v;
  Chunks chunks;
  const std::uint32_t* bitmap = nullptr;
  const Choice* choices = nullptr;
  Counts* rows = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return chunks.parts; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const Row row = row_at(chunks, index);
    const std::uint32_t cut = choices[row.chunk].cut;
    typename Warp::template PerLane<std::uint32_t> equal;
    const std::uint32_t above = warp.sum([&](unsigned lane) {
      std::uint32_t more = 0, same = 0;
      for_bits(bitmap + index * kWordsOfRow, lane, [&](unsigned i) {
        const std::uint32_t m = magnitude_bits(v[row.first + i]);
        more += m > cut ? 1 : 0;
        same += m == cut ? 1 : 0;
      });
      equal[lane] = same;
      return more;
    });
    const std::uint32_t on = warp.sum([&](unsigned lane) { return equal[lane]; });
    warp.once([&] { rows[index] = {above, on}; });
  }
};

// Writes the elements that are kept.  The selections of all chunks follow each other.
struct WriteKept {
  Vector v;
  Chunks chunks;
  Rows rows;
  const std::uint32_t* bitmap = nullptr;
  const Choice* choices = nullptr;
  const Chunk* selections = nullptr;  // of each chunk: where it begins in the arrays below
  std::uint64_t* indices = nullptr;   // within the chunk
  float* values = nullptr;
  Status* status = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return chunks.parts; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const Row row = row_at(chunks, index);
    const Choice& choice = choices[row.chunk];
    const Counts before = counts_between(warp, rows, chunks.table[row.chunk].first_part, index);
    std::uint64_t ties = before.b < choice.equal ? before.b : choice.equal;  // kept by the rows before
    std::uint64_t at = selections[row.chunk].first + before.a + ties;
    for (unsigned first = 0; first < kWordsOfRow; first += kLanes) {
      // Each lane has a word of 32 elements; lanes and bits ascend.
      typename Warp::template PerLane<std::uint32_t> above, equal;
      warp.each([&](unsigned lane) {
        above[lane] = 0;
        equal[lane] = 0;
        for (std::uint32_t bits = bitmap[index * kWordsOfRow + first + lane]; bits != 0; bits &= bits - 1) {
          const unsigned i = lowest_bit(bits);
          const std::uint32_t m = magnitude_bits(v[row.first + (first + lane) * 32 + i]);
          if (m > choice.cut) above[lane] |= 1u << i;
          if (m == choice.cut) equal[lane] |= 1u << i;
        }
      });
      std::uint32_t all_equal = 0, all_kept = 0;
      auto equal_before = warp.before([&](unsigned lane) { return count_bits(equal[lane]); }, &all_equal);
      warp.each([&](unsigned lane) {
        // Keeps the first of the word's equal elements, as many as the chunk may still keep.
        const std::uint64_t gone = ties + equal_before[lane];
        const std::uint64_t left = gone < choice.equal ? choice.equal - gone : 0;
        std::uint32_t bits = equal[lane];
        for (std::uint64_t taken = 0; bits != 0; bits &= bits - 1, ++taken)
          if (taken < left) above[lane] |= bits & (~bits + 1);
      });
      auto kept_before = warp.before([&](unsigned lane) { return count_bits(above[lane]); }, &all_kept);
      warp.each([&](unsigned lane) {
        std::uint64_t to = at + kept_before[lane];
        for (std::uint32_t bits = above[lane]; bits != 0; bits &= bits - 1, ++to) {
          const std::uint64_t i = (first + lane) * 32 + lowest_bit(bits);
          const float value = v[row.first + i];
          indices[to] = row.at + i;
          values[to] = value;
          if (magnitude_bits(value) >= kInfinityBits) status->rejected = 1;
        }
      });
      at += all_kept;
      ties += all_equal;
    }
  }
};

}  // namespace gossamer::device
