// Device kernels that write and apply sparse payloads.
//
// The selected indices (relative to their chunk) and values are concatenated over all chunks. A second chunk
// table, called the selections, describes these arrays: each entry holds the start and length of a chunk's
// selection and the payload offsets of its scales and codes. This lets the dense tile kernels encode and
// decode the values.
#pragma once

#include <cstddef>
#include <cstdint>

#include "kernels/codec_header.h"
#include "kernels/device/memory_access.h"
#include "kernels/device/rows.h"
#include "kernels/device/select_kernels.h"
#include "kernels/positions.h"
#include "kernels/strata.h"

namespace gossamer::device {

// Per-chunk metadata that accompanies a selection.
struct SparseChunk {
  std::uint64_t first = 0;      // offset of the chunk in the vector
  std::uint64_t count = 0;      // number of elements in the chunk
  std::uint64_t head = 0;       // byte offset of its payload block
  std::uint64_t positions = 0;  // size of its index data in bytes
  std::uint32_t form = 0;       // PositionForm
};

// Returns the position of the first entry >= `key` in the sorted range indices[0, end). Searches only the
// last `window` entries.
GOSSAMER_HD inline std::uint64_t lower_bound(const std::uint64_t* indices, std::uint64_t end,
                                             std::uint64_t window, std::uint64_t key) {
  std::uint64_t low = end > window ? end - window : 0, high = end;
  while (low < high) {
    const std::uint64_t middle = low + (high - low) / 2;
    if (indices[middle] < key)
      low = middle + 1;
    else
      high = middle;
  }
  return low;
}

// Returns whether entry j of k is the last one in a 256-element block that has exactly 255 entries. Such an
// entry is followed by a zero padding byte (kernels/positions.h).
GOSSAMER_HD inline bool ends_255(const std::uint64_t* indices, std::uint64_t j, std::uint64_t k) {
  const std::uint64_t block = indices[j] / 256;
  if (j < 254 || (j + 1 < k && indices[j + 1] / 256 == block) || indices[j - 254] / 256 != block)
    return false;
  return j == 254 || indices[j - 255] / 256 != block;
}

// Counts the zero padding bytes (see ends_255()) in each row of a selection.
struct CountExtraZeros {
  Chunks chunks;  // each chunk's range of selected elements
  const SparseChunk* sparse = nullptr;
  const std::uint64_t* indices = nullptr;
  Counts* rows = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return chunks.parts; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const Row row = row_at(chunks, index);
    const bool bytes = sparse[row.chunk].form == static_cast<std::uint32_t>(PositionForm::bytes);
    const std::uint32_t extras = warp.sum([&](unsigned lane) {
      std::uint32_t found = 0;
      for (std::uint64_t i = lane; bytes && i < row.count; i += kLanes)
        found += ends_255(indices + row.first - row.at, row.at + i, chunks.table[row.chunk].count) ? 1 : 0;
      return found;
    });
    warp.once([&] { rows[index] = {extras, 0}; });
  }
};

// Writes each chunk's block header: k and the size of the index data.
struct WriteBlockHeaders {
  Chunks chunks;  // each chunk's range of selected elements
  const SparseChunk* sparse = nullptr;
  std::byte* payload = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return ceil_div(chunks.count, kLanes); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    warp.each([&](unsigned lane) {
      const std::uint64_t c = index * kLanes + lane;
      if (c >= chunks.count) return;
      store_any(std::uint64_t{chunks.table[c].count}, payload + sparse[c].head);
      store_any(sparse[c].positions, payload + sparse[c].head + 8);
    });
  }
};

// Encodes the indices of each chunk.
// REQUIRES: the destination is zero-filled.
struct WritePositions {
  Chunks chunks;  // each chunk's range of selected elements
  const SparseChunk* sparse = nullptr;
  Rows extras;
  const std::uint64_t* indices = nullptr;
  std::byte* payload = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return chunks.parts; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const Row row = row_at(chunks, index);
    const SparseChunk& chunk = sparse[row.chunk];
    const std::uint64_t k = chunks.table[row.chunk].count, n = chunk.count;
    const std::uint64_t* const chosen = indices + row.first - row.at;
    std::byte* const to = payload + chunk.head + 16;
    if (chunk.form == static_cast<std::uint32_t>(PositionForm::bitmap)) {
      warp.each([&](unsigned lane) {
        for (std::uint64_t i = lane; i < row.count; i += kLanes) {
          // Atomics need an aligned word; the OR leaves its other bytes unchanged.
          std::byte* const byte = to + chosen[row.at + i] / 8;
          const auto off = static_cast<unsigned>(reinterpret_cast<std::uintptr_t>(byte) & 3u);
          Warp::atomic_or(reinterpret_cast<std::uint32_t*>(byte - off),
                          1u << (8 * off + chosen[row.at + i] % 8));
        }
      });
      return;
    }
    const bool bytes = chunk.form == static_cast<std::uint32_t>(PositionForm::bytes);
    const std::uint64_t block = bytes ? 256 : 65536;
    std::byte* const offsets = to + (bytes ? 1 : 4) * ceil_div(n, block);
    std::uint64_t more =
        bytes ? counts_between(warp, extras, chunks.table[row.chunk].first_part, index).a : 0;
    for (std::uint64_t first = 0; first < row.count; first += kLanes) {
      std::uint32_t more_here = 0;
      typename Warp::template PerLane<std::uint32_t> ends;
      warp.each([&](unsigned lane) {
        ends[lane] = bytes && first + lane < row.count && ends_255(chosen, row.at + first + lane, k) ? 1 : 0;
      });
      auto more_before = warp.exclusive_scan([&](unsigned lane) { return ends[lane]; }, &more_here);
      warp.each([&](unsigned lane) {
        const std::uint64_t j = row.at + first + lane;
        if (first + lane >= row.count) return;
        const std::uint64_t at = chosen[j], of = at / block;
        if (bytes) {
          std::byte* const offset = offsets + j + more + more_before[lane];
          *offset = static_cast<std::byte>(at);
          if (ends[lane] != 0) offset[1] = std::byte{0};
        } else {
          store_any(static_cast<std::uint16_t>(at), offsets + 2 * j);
        }
        if (j + 1 < k && chosen[j + 1] / block == of) return;
        const std::uint64_t count = j + 1 - lower_bound(chosen, j + 1, block, of * block);
        if (bytes)
          to[of] = static_cast<std::byte>(count < 255 ? count : 255);
        else
          store_any(static_cast<std::uint32_t>(count), to + 4 * of);
      });
      more += more_here;
    }
  }
};

// Sampling parameters of random-k for one chunk.
struct RandomKParams {
  Strata strata;
  std::uint64_t group = 1;  // elements per group
  float factor = 1;         // multiplier for the values
};

// Generates the random-k indices and, unless `v.x` is null, gathers their values.
struct Draw {
  Vector v;
  Chunks chunks;  // each chunk's range of selected elements
  const SparseChunk* sparse = nullptr;
  const RandomKParams* random_k_params = nullptr;
  std::uint64_t* indices = nullptr;
  float* values = nullptr;
  Status* status = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return chunks.parts; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const Row row = row_at(chunks, index);
    const SparseChunk& chunk = sparse[row.chunk];
    const RandomKParams& params = random_k_params[row.chunk];
    warp.each([&](unsigned lane) {
      GOSSAMER_UNROLL_BY(2)
      for (std::uint64_t i = lane; i < row.count; i += kLanes) {
        const std::uint64_t j = (row.at + i) / params.group;
        const std::uint64_t at = params.strata.index(j, params.strata.words(j / 4)[j % 4]) * params.group +
                                 (row.at + i) % params.group;
        indices[row.first + i] = at;
        if (v.x == nullptr) continue;
        const float value = at >= chunk.count ? 0.0f : v[chunk.first + at] * params.factor;
        values[row.first + i] = value;
        if (magnitude_bits(value) >= kInfinityBits) set_flag(&status->rejected);
      }
    });
  }
};

// Operation that Scatter applies for a value q: out += weight q, out = q, or wide += wide_weight q.
enum class ScatterTo : std::uint8_t { add, put, wide };

struct Scatter {
  ScatterTo target = ScatterTo::add;
  float weight = 1;
  double wide_weight = 1;
  Chunks chunks;  // each chunk's range of selected elements
  const SparseChunk* sparse = nullptr;
  const std::uint64_t* indices = nullptr;
  const float* values = nullptr;
  float* out = nullptr;
  double* wide = nullptr;
  const Status* status = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return chunks.parts; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    if (warp.ballot([&](unsigned) { return is_flag_set(&status->rejected); }) != 0) return;
    const Row row = row_at(chunks, index);
    const SparseChunk& chunk = sparse[row.chunk];
    warp.each([&](unsigned lane) {
      GOSSAMER_UNROLL_BY(4)
      for (std::uint64_t i = lane; i < row.count; i += kLanes) {
        const std::uint64_t at = indices[row.first + i], e = chunk.first + at;
        if (at >= chunk.count) continue;  // padding in the last random-k group
        const float q = values[row.first + i];
        if (target == ScatterTo::add)
          out[e] += weight * q;
        else if (target == ScatterTo::put)
          out[e] = q;
        else
          wide[e] += wide_weight * static_cast<double>(q);
      }
    });
  }
};

// sum += weight * (x - local): the second step of the replica and difference targets.
struct AddDistance {
  float* sum = nullptr;
  const float* x = nullptr;
  const float* local = nullptr;
  float weight = 1;
  std::uint64_t count = 0;

  static constexpr std::uint64_t kPerWarp = 1024;
  GOSSAMER_HD std::uint64_t warps() const { return ceil_div(count, kPerWarp); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    warp.each([&](unsigned lane) {
      GOSSAMER_UNROLL_BY(8)
      for (std::uint64_t i = index * kPerWarp + lane; i < (index + 1) * kPerWarp && i < count; i += kLanes)
        sum[i] += weight * (x[i] - local[i]);
    });
  }
};

}  // namespace gossamer::device
