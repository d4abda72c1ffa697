// The state and the element-wise arithmetic of kernels/damping.h, shared by all implementations.
#pragma once

#include <cfloat>
#include <cmath>
#include <cstddef>
#include <cstdint>

#include "kernels/host_device.h"

namespace gossamer {

// Returns the optimizer's update of a weight, without its decay. It is 0 for a weight that must not move:
// one that the optimizer has left unchanged, or has set to zero.
GOSSAMER_HD inline float update_of(float x, float before, float kept) {
  return x == before || x == 0 ? 0 : x - kept * before;
}

// The damping moves a weight by at most this many times its own update. A weight without a gradient has a
// tiny one from coupled decay or from rounding, and nothing would bring it back.
inline constexpr float kMaxDampingPerUpdate = 16;

GOSSAMER_HD inline float adjusted_weight(float x, float update, float excess, float pull, float direction) {
  if (update == 0) return x;
  const float limit = kMaxDampingPerUpdate * (update < 0 ? -update : update);
  float damping = pull * direction;
  if (damping > limit) damping = limit;
  if (damping < -limit) damping = -limit;
  return x + (excess * update - damping);
}

// Multiplies the whole change of a weight, including its decay, by `share`. Adds what remains of it to
// `displacement`, and returns the new weight.
GOSSAMER_HD inline float shortened_weight(float x, float before, float share, float& displacement) {
  if (x == before) return x;
  if (x != 0) x += (share - 1) * (x - before);
  displacement += x - before;
  return x;
}

// The arguments of Kernels::project_row and Kernels::adjust_row: at most kSumChunk weights of one row.
struct DampedRow {
  float* x = nullptr;
  const float* before = nullptr;
  const float* direction = nullptr;  // may be null in adjust_row(), which then only scales
  std::size_t count = 0;
  float kept = 1;  // of a weight, by its decay

  // Only for adjust_row(), which also adds `projection` times the update to `sums`.
  float excess = 0;  // the multiplier minus 1
  float pull = 0;    // the multiple of `direction` to subtract
  float projection = 0;
  float* sums = nullptr;
  float share = 1;  // see DampedMatrix
  float* displacement = nullptr;
};

// One matrix and its state, in the stream's memory.
struct DampedMatrix {
  // The sum of a column is first taken over each block of rows, so that blocks can run in parallel.
  static constexpr std::uint64_t kMinBlockRows = 256, kMaxBlocks = 64;
  // Indices in `state`, which continues with direction() and previous(). It starts as zeros.
  enum : unsigned { kRemoved, kPower, kScalars };

  std::uint64_t offset = 0, rows = 0, columns = 0;  // in elements of the vector
  float scale = 1, kept = 1;
  float threshold = 0;       // the damping grows while successive projections have a lower correlation
  float* state = nullptr;    // null if the matrix is only scaled
  float* scratch = nullptr;  // for projections() and sums()
  // Unless `displacement` is null, shortened_weight() follows the damping. It has one element per weight.
  float share = 1;
  float* displacement = nullptr;

  GOSSAMER_HD std::uint64_t block_rows() const {
    const std::uint64_t even = (rows + kMaxBlocks - 1) / kMaxBlocks;
    return even > kMinBlockRows ? even : kMinBlockRows;
  }
  GOSSAMER_HD std::uint64_t blocks() const { return (rows + block_rows() - 1) / block_rows(); }
  GOSSAMER_HD std::uint64_t block_end(std::uint64_t block) const {
    const std::uint64_t end = (block + 1) * block_rows();
    return end < rows ? end : rows;
  }
  GOSSAMER_HD std::uint64_t state_size() const { return kScalars + columns + rows; }
  GOSSAMER_HD std::uint64_t scratch_size() const { return rows + blocks() * columns; }

  GOSSAMER_HD float* direction() const { return state + kScalars; }
  GOSSAMER_HD float* previous() const { return direction() + columns; }  // the last step's projections
  GOSSAMER_HD float* projections() const { return scratch; }
  GOSSAMER_HD float* sums(std::uint64_t block) const { return scratch + rows + block * columns; }
  GOSSAMER_HD float pull(float projection) const { return scale * state[kRemoved] * projection; }

  // These two independent functions update the state from the scratch memory. `loops` has once(body),
  // fill(count, out, value) and sum(count, term), which adds doubles in the order of chunk_sum() (reduce.h).
  template <class Loops>
  GOSSAMER_HD void learn_factor(const Loops& loops) const {
    constexpr double kMinFactor = 0.15, kPowerDecay = 0.8;
    const float* const z = projections();
    const double now = loops.sum(rows, [&](std::uint64_t r) { return square(z[r]); });
    const double before = loops.sum(rows, [&](std::uint64_t r) { return square(previous()[r]); });
    const double product = loops.sum(rows, [&](std::uint64_t r) { return double{z[r]} * previous()[r]; });
    loops.fill(rows, previous(), [&](std::uint64_t r) { return z[r]; });
    const double power = now + before;
    if (!(now > 0 && before > 0 && power <= FLT_MAX)) return;
    loops.once([&] {
      // With few rows, a quotient by this step's power alone would underestimate the correlation.
      const double usual = kPowerDecay * state[kPower] + (1 - kPowerDecay) * power;
      const double excess = (2 * product - threshold * power) / (usual > power ? usual : power);
      // This stands in for exp(excess), whose last bits differ between processors.
      const double factor = (1 - state[kRemoved]) * square(square(1 + excess / 4));
      state[kRemoved] = static_cast<float>(1 - (factor < kMinFactor ? kMinFactor : factor > 1 ? 1 : factor));
      state[kPower] = static_cast<float>(usual);
    });
  }

  // One step of power iteration, which is smoothed over several updates.
  template <class Loops>
  GOSSAMER_HD void learn_direction(const Loops& loops) const {
    constexpr double kInertia = 4;
    float* const grown = sums(0);
    for (std::uint64_t block = 1, count = blocks(); block < count; ++block)
      loops.fill(columns, grown, [&](std::uint64_t c) { return grown[c] + sums(block)[c]; });
    const double power = loops.sum(columns, [&](std::uint64_t c) { return square(grown[c]); });
    if (!(power > 0 && power <= DBL_MAX)) return;
    const double weight = 1 / std::sqrt(power);
    const auto blend = [&](std::uint64_t c) { return kInertia * direction()[c] + weight * grown[c]; };
    const double unit = 1 / std::sqrt(loops.sum(columns, [&](std::uint64_t c) { return square(blend(c)); }));
    loops.fill(columns, direction(), [&](std::uint64_t c) { return static_cast<float>(unit * blend(c)); });
  }

 private:
  GOSSAMER_HD static double square(double value) { return value * value; }
};

}  // namespace gossamer
