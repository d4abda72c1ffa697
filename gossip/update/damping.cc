#include "gossip/update/damping.h"

#include <algorithm>
#include <functional>
#include <numeric>

#include "gossip/update/update_state.pb.h"
#include "gossip/vector_io.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

// Keeps the damping off where the updates are only noise, or the curvature is harmless.
constexpr float kCorrelationMargin = 0.06f;
// In the first steps of a run, the curvature grows faster than an oscillation shows through the momentum, and
// the damage of an overshoot lasts. The threshold is then raised in proportion, to 1 for a momentum of 0.9.
constexpr float kEarlyCorrelationFactor = 1.18f;

// The correlation of successive updates if the gradients are independent noise. Curvature lowers it, and a
// steady descent raises it.
float noise_correlation(const TensorUpdate& update) {
  const float m = update.momentum;
  if (!update.nesterov) return m;
  // The update weighs the gradients by 1 + m, m^2, m^3, ...
  const float first = (1 + m) * (1 - m * m);
  const float tail = m * m * m * m;
  return (first * m * m + tail * m) / (first * (1 + m) + tail);
}

// Returns the rows and columns of a tensor with at least two dimensions.
std::pair<std::size_t, std::size_t> matrix_sides(std::span<const std::size_t> shape) {
  while (shape.size() > 2 && shape.front() == 1) shape = shape.subspan(1);  // as in a table of positions
  return {shape.front(), std::accumulate(shape.begin() + 1, shape.end(), std::size_t{1}, std::multiplies())};
}

}  // namespace

std::vector<std::size_t> damped_columns(const std::vector<std::vector<std::size_t>>& shapes) {
  std::vector<std::size_t> result(shapes.size());
  std::size_t longest_side = 0;
  for (std::size_t i = 0; i < shapes.size(); ++i) {
    if (shapes[i].size() < 2) continue;
    const auto [rows, columns] = matrix_sides(shapes[i]);
    result[i] = columns;
    longest_side = std::max({longest_side, rows, columns});
  }
  for (std::size_t i = 0; i < shapes.size(); ++i)
    if (shapes[i].size() == 1 && shapes[i].front() <= longest_side) result[i] = 1;
  return result;
}

std::vector<TensorUpdate> slice_updates(std::span<const TensorUpdate> updates, std::size_t first,
                                        std::size_t size) {
  std::vector<TensorUpdate> parts;
  for (const TensorUpdate& update : updates) {
    const std::size_t end = std::min(update.offset + update.count, first + size);
    for (std::size_t begin = std::max(update.offset, first); begin < end; begin += parts.back().count) {
      TensorUpdate& part = parts.emplace_back(update);
      part.offset = begin - first;
      part.count = end - begin;
      if (update.columns == 0) continue;
      const std::size_t rest_of_row = update.columns - (begin - update.offset) % update.columns;
      part.columns = std::min(rest_of_row, part.count);
      if (part.columns < update.columns)
        part.count = part.columns;
      else
        part.count -= part.count % part.columns;
    }
  }
  return parts;
}

void UpdateAdjuster::adjust(Stream& stream, std::span<const TensorUpdate> updates, VectorView before,
                            VectorView model, std::uint64_t rounding) {
  std::vector<DampedMatrix> matrices;
  for (const TensorUpdate& update : updates) {
    if (update.count == 0 || !adjusted_.insert(update.offset).second) continue;
    DampedMatrix matrix{.offset = update.offset,
                        .rows = 1,
                        .columns = update.count,
                        .scale = update.scale,
                        .kept = 1 - update.decay,
                        .share = 1 - update.outer,
                        .displacement = update.displacement};
    if (damps_ && update.columns > 0) {
      matrix.rows = update.count / update.columns;
      matrix.columns = update.columns;
      const float factor = update.is_early ? kEarlyCorrelationFactor : 1;
      matrix.threshold = std::min(factor * noise_correlation(update) - kCorrelationMargin, 1.f);
      Buffer<float>& state = states_[update.offset];
      // The first projections are onto a random direction, so the next ones look like an overshoot. The
      // damping therefore starts before the peers have moved apart, which is worth more than it costs.
      if (state.size() != matrix.state_size()) state = initial_damping_state(stream, matrix);
      matrix.state = state.span().data();
    }
    if (matrix.state != nullptr || matrix.scale != 1 || matrix.displacement != nullptr)
      matrices.push_back(matrix);
  }
  adjust_matrices(stream, matrices, before, model, rounding, workspace_);
}

void UpdateAdjuster::save(Stream& stream, const StateWriter& to) const {
  stored::DampingState saved;
  for (const auto& [offset, state] : states_) {
    saved.add_offsets(offset);
    write_tensor(&stream, to.scope("matrix", offset), "damping_state", state.span());
  }
  to.message("damping", saved);
}

Result<> UpdateAdjuster::load(Stream& stream, const StateReader& from) {
  GOSSAMER_TRY_ASSIGN(const auto saved, from.message<stored::DampingState>("damping"));
  states_.clear();
  for (const std::uint64_t offset : saved.offsets()) {
    // The shapes are not known yet. adjust() replaces a state that does not fit its matrix.
    const StateReader matrix = from.scope("matrix", offset);
    GOSSAMER_TRY_ASSIGN(const std::span<const std::byte> bytes, matrix.bytes("damping_state"));
    Buffer<float>& state = states_[offset];
    state = Buffer<float>(&stream, bytes.size() / sizeof(float));
    GOSSAMER_TRY(read_tensor(&stream, matrix, "damping_state", state.span()));
  }
  return {};
}

}  // namespace gossamer
