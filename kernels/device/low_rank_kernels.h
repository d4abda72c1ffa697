// Device kernels for low-rank factorization, using the summation order defined in kernels/factors.h.
//
// Each launch processes all matrices of a model. A *body* is an aligned copy of the floats that follow the
// payload header. The encoder computes the factors in a body and copies it to the payload; the decoder
// validates the payload while copying it into a body.
#pragma once

#include <cstddef>
#include <cstdint>

#include "kernels/codec_header.h"
#include "kernels/device/decode_kernels.h"
#include "kernels/device/tile_kernels.h"
#include "kernels/factors.h"
#include "kernels/reduce.h"

namespace gossamer::device {

inline constexpr unsigned kMaxDeviceRank = 4;
// Number of distinct entries in a symmetric Gram matrix.
inline constexpr unsigned kPairs = kMaxDeviceRank * (kMaxDeviceRank + 1) / 2;
inline constexpr std::uint64_t kFloatsPerWarp = 4 * kTile;

// One matrix of a batched multiplication. The first_* indices are global across the batch.
struct DeviceMatrix : LowRankChunk {
  std::uint64_t first_row = 0;
  std::uint64_t first_tile = 0;   // in tiles of kFactorRows rows by 32 columns
  std::uint64_t first_group = 0;  // in groups of 32 columns
  std::uint64_t sums = 0;         // offset of its partial sums, with shape [row blocks, rank, columns]
};
struct Matrices {
  const DeviceMatrix* table = nullptr;
  std::uint32_t count = 0;
  std::uint64_t rows = 0, tiles = 0, groups = 0;
};

// One factor of a batched orthonormalization.
struct DeviceFactor {
  std::uint64_t at = 0, height = 0;
  std::uint64_t first_part = 0;  // global index of its first block of kSumChunk rows
  std::uint32_t number = 0;      // tensor index in the layout
};
struct Factors {
  const DeviceFactor* table = nullptr;
  std::uint32_t count = 0;
  std::uint64_t parts = 0;
};

// Device-side tables of a body's ranges (Parts) and tensors (Slices).
struct Parts {
  const LowRankPart* table = nullptr;
  std::uint32_t count = 0;
  std::uint64_t floats = 0;
};
struct Slices {
  const LowRankChunk* table = nullptr;
  std::uint32_t count = 0;
  std::uint64_t elements = 0;
};

// Fills factors with the random starting point of the power iteration.
struct InitFactors {
  Factors factors;
  unsigned rank = 0;
  std::uint64_t key = 0;
  float* body = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return factors.parts; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const DeviceFactor& factor =
        factors.table[entry_at(factors.table, factors.count, index, &DeviceFactor::first_part)];
    const std::uint64_t begin = (index - factor.first_part) * kSumChunk,
                        end = smaller(begin + kSumChunk, factor.height);
    const CodecDraws draws(CodecDraws::Key{key});
    warp.each([&](unsigned lane) {
      for (unsigned k = 0; k < rank; ++k)
        for (std::uint64_t e = k * factor.height + begin + lane; e < k * factor.height + end; e += kLanes)
          body[factor.at + e] = initial_value(initial_words(draws, factor.number, e), e);
    });
  }
};

// Computes left = M right, one row per warp.
struct MatMul {
  Matrices matrices;
  unsigned rank = 0;
  Vector v;
  float* body = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return matrices.rows; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const DeviceMatrix& m =
        matrices.table[entry_at(matrices.table, matrices.count, index, &DeviceMatrix::first_row)];
    const std::uint64_t row = index - m.first_row, first = m.first + row * m.columns;
    const float* const right = body + m.right;
    float total[kMaxDeviceRank] = {};
    for (std::uint64_t begin = 0; begin < m.columns; begin += kSumChunk) {
      const std::uint64_t end = smaller(begin + kSumChunk, m.columns);
      typename Warp::template PerLane<Float4> sums;
      warp.each([&](unsigned lane) {
        Float4 local{};
        GOSSAMER_UNROLL_BY(4)
        for (std::uint64_t j = begin + lane; j < end; j += kLanes) {
          const float element = v[first + j];
          GOSSAMER_UNROLL
          for (unsigned k = 0; k < kMaxDeviceRank; ++k)
            if (k < rank) local.v[k] += element * right[k * m.columns + j];
        }
        sums[lane] = local;
      });
      GOSSAMER_UNROLL
      for (unsigned k = 0; k < kMaxDeviceRank; ++k)
        if (k < rank) total[k] += warp.sum([&](unsigned lane) { return sums[lane].v[k]; });
    }
    warp.once([&] {
      GOSSAMER_UNROLL
      for (unsigned k = 0; k < kMaxDeviceRank; ++k)
        if (k < rank) body[m.at + k * m.rows + row] = total[k];
    });
  }
};

// Computes the partial sums of right = M^T left for each block of kFactorRows rows, one column per lane.
struct TransposedMatMul {
  Matrices matrices;
  unsigned rank = 0;
  Vector v;
  const float* body = nullptr;
  float* sums = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return matrices.tiles; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const DeviceMatrix& m =
        matrices.table[entry_at(matrices.table, matrices.count, index, &DeviceMatrix::first_tile)];
    const std::uint64_t groups = ceil_div(m.columns, kLanes), tile = index - m.first_tile;
    const std::uint64_t block = tile / groups, column = tile % groups * kLanes;
    const std::uint64_t begin = block * kFactorRows, end = smaller(begin + kFactorRows, m.rows);
    const float* const left = body + m.at;
    warp.each([&](unsigned lane) {
      const std::uint64_t j = column + lane;
      if (j >= m.columns) return;
      float total[kMaxDeviceRank] = {};
      GOSSAMER_UNROLL_BY(8)
      for (std::uint64_t row = begin; row < end; ++row) {
        const float element = v[m.first + row * m.columns + j];
        GOSSAMER_UNROLL
        for (unsigned k = 0; k < kMaxDeviceRank; ++k)
          if (k < rank) total[k] += element * left[k * m.rows + row];
      }
      GOSSAMER_UNROLL
      for (unsigned k = 0; k < kMaxDeviceRank; ++k)
        if (k < rank) sums[m.sums + (block * rank + k) * m.columns + j] = total[k];
    });
  }
};

// Reduces the partial sums from TransposedMatMul, one column per lane.
struct FoldBlocks {
  Matrices matrices;
  unsigned rank = 0;
  const float* sums = nullptr;
  float* body = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return matrices.groups; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const DeviceMatrix& m =
        matrices.table[entry_at(matrices.table, matrices.count, index, &DeviceMatrix::first_group)];
    const std::uint64_t blocks = ceil_div(m.rows, kFactorRows);
    warp.each([&](unsigned lane) {
      const std::uint64_t j = (index - m.first_group) * kLanes + lane;
      if (j >= m.columns) return;
      for (unsigned k = 0; k < rank; ++k) {
        float total = 0;
        GOSSAMER_UNROLL_BY(8)
        for (std::uint64_t block = 0; block < blocks; ++block)
          total += sums[m.sums + (block * rank + k) * m.columns + j];
        body[m.right + k * m.columns + j] = total;
      }
    });
  }
};

// Computes partial Gram matrices for each block of kSumChunk rows.
struct Gram {
  Factors factors;
  unsigned rank = 0;
  const float* body = nullptr;
  double* parts = nullptr;  // kPairs values per block

  GOSSAMER_HD std::uint64_t warps() const { return factors.parts; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const DeviceFactor& factor =
        factors.table[entry_at(factors.table, factors.count, index, &DeviceFactor::first_part)];
    const std::uint64_t begin = (index - factor.first_part) * kSumChunk,
                        count = smaller(factor.height - begin, kSumChunk);
    unsigned pair = 0;
    for (unsigned a = 0; a < rank; ++a)
      for (unsigned b = a; b < rank; ++b, ++pair) {
        const float* const u = body + factor.at + a * factor.height + begin;
        const float* const v = body + factor.at + b * factor.height + begin;
        const double sum = warp.sum([&](unsigned lane) {
          double total = 0;
          GOSSAMER_UNROLL_BY(8)
          for (std::uint64_t i = lane; i < count; i += kLanes)
            total += static_cast<double>(u[i]) * static_cast<double>(v[i]);
          return total;
        });
        warp.once([&] { parts[index * kPairs + pair] = sum; });
      }
  }
};

// Computes the inverse Cholesky factor of each Gram matrix.
struct Whiten {
  Factors factors;
  unsigned rank = 0;
  const double* parts = nullptr;
  double* inverses = nullptr;  // kMaxDeviceRank^2 values per factor
  Status* status = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return factors.count; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const DeviceFactor& factor = factors.table[index];
    const std::uint64_t count = ceil_div(factor.height, kSumChunk);
    double gram[kMaxDeviceRank * kMaxDeviceRank] = {};
    unsigned pair = 0;
    for (unsigned a = 0; a < rank; ++a)
      for (unsigned b = a; b < rank; ++b, ++pair)
        gram[a * rank + b] = warp.sum([&](unsigned lane) {
          double total = 0;
          for (std::uint64_t p = lane; p < count; p += kLanes)
            total += parts[(factor.first_part + p) * kPairs + pair];
          return total;
        });
    warp.once([&] {
      if (!whiten(gram, rank, inverses + index * kMaxDeviceRank * kMaxDeviceRank))
        set_flag(&status->rejected);
    });
  }
};

// Orthonormalizes each factor by multiplying it with the result of Whiten.
struct Rotate {
  Factors factors;
  unsigned rank = 0;
  const double* inverses = nullptr;
  float* body = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return factors.parts; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const std::uint32_t f = entry_at(factors.table, factors.count, index, &DeviceFactor::first_part);
    const DeviceFactor& factor = factors.table[f];
    const std::uint64_t begin = (index - factor.first_part) * kSumChunk,
                        end = smaller(begin + kSumChunk, factor.height);
    warp.each([&](unsigned lane) {
      for (std::uint64_t i = begin + lane; i < end; i += kLanes)
        rotate_row(body + factor.at + i, factor.height, rank, inverses + f * kMaxDeviceRank * kMaxDeviceRank);
    });
  }
};

// Copies between a body and a payload, range-checking every value. When encoding, tensors that are not
// factorized are read from the input vector and written to both.
struct CopyBody {
  Parts parts;
  bool writes = false;  // true: body to payload; false: payload to body
  Vector v;
  float* body = nullptr;
  std::byte* payload = nullptr;
  Status* status = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return ceil_div(parts.floats, kFloatsPerWarp); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const std::uint64_t begin = index * kFloatsPerWarp, end = smaller(begin + kFloatsPerWarp, parts.floats);
    const std::uint32_t first = entry_at(parts.table, parts.count, begin, &LowRankPart::at);
    warp.each([&](unsigned lane) {
      std::uint32_t p = first;
      for (std::uint64_t i = begin + lane; i < end; i += kLanes) {
        while (p + 1 < parts.count && parts.table[p + 1].at <= i) ++p;
        const LowRankPart& part = parts.table[p];
        std::byte* const device_ptr = payload + kCodecHeaderSize + 4 * i;
        float value;
        if (!writes)
          value = load_any<float>(device_ptr);
        else
          value = part.factor ? body[i] : v[part.element + (i - part.at)];
        if (magnitude_bits(value) > part.largest) set_flag(&status->rejected);
        if (writes) store_any(value, device_ptr);
        body[i] = value;
      }
    });
  }
};

// Reconstructs vectors from bodies, either to decode them or to update the replica or residual after
// encoding. Writes nothing if validation failed.
struct Expand {
  Slices slices;
  unsigned rank = 0;
  bool updates_residual = false;  // one body only: v = local + out; out = v - decoded; sum = decoded
  DecodePass into;
  const float* from[kPayloadsPerPass] = {};  // one body per payload
  const Status* status = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return ceil_div(slices.elements, kFloatsPerWarp); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    if (warp.ballot([&](unsigned) { return is_flag_set(&status->rejected); }) != 0) return;
    const std::uint64_t begin = index * kFloatsPerWarp,
                        end = smaller(begin + kFloatsPerWarp, slices.elements);
    const std::uint32_t first = entry_at(slices.table, slices.count, begin, &LowRankChunk::first);
    warp.each([&](unsigned lane) {
      std::uint32_t s = first;
      for (std::uint64_t i = begin + lane; i < end; i += kLanes) {
        while (s + 1 < slices.count && slices.table[s + 1].first <= i) ++s;
        element(slices.table[s], i);
      }
    });
  }

 private:
  // Offsets of an element's factor entries in the body. For a tensor that is not factorized, `rows` is 0 and
  // `left` is the offset of the element itself.
  struct Location {
    std::uint64_t left, right, rows, columns;
  };
  GOSSAMER_HD static Location locate(const LowRankChunk& slice, std::uint64_t at) {
    if (slice.rows == 0) return {slice.at + at, 0, 0, 0};
    // Most matrices have fewer than 2^32 elements, and 64-bit divisions are slow.
    const std::uint64_t row = slice.count <= 0xffffffffu
                                  ? static_cast<std::uint32_t>(at) / static_cast<std::uint32_t>(slice.columns)
                                  : at / slice.columns;
    return {slice.at + row, slice.right + (at - row * slice.columns), slice.rows, slice.columns};
  }

  GOSSAMER_HD float decoded(const float* body, const Location& at) const {
    if (at.rows == 0) return body[at.left];
    float value = body[at.left] * body[at.right];
    GOSSAMER_UNROLL
    for (unsigned k = 1; k < kMaxDeviceRank; ++k)
      if (k < rank) value += body[at.left + k * at.rows] * body[at.right + k * at.columns];
    return value;
  }

  GOSSAMER_HD void element(const LowRankChunk& slice, std::uint64_t i) const {
    const Location at = locate(slice, i - slice.first);
    if (updates_residual) {
      const float q = decoded(from[0], at), v = into.local[i] + into.out[i];
      into.out[i] = v - q;
      into.sum[i] = q;
    } else if (into.target == DecodeTo::replica) {
      into.update_replica(decoded(from[0], at), into.local[i], into.out + i, into.sum + i);
    } else if (into.target == DecodeTo::wide) {
      into.widen(i, decoded(from[0], at));
    } else {
      float total = into.begins_with_out() ? into.out[i] : 0.0f;
      for (unsigned p = 0; p < into.payloads; ++p)
        total += into.term(p, decoded(from[p], at), into.uses_own() ? into.local[i] : 0.0f);
      into.out[i] = total;
    }
  }
};

}  // namespace gossamer::device
