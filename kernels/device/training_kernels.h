// Optimizer, activation and loss kernels, shared by the host and the device.
//
// Optimizer results are bitwise identical on both. Losses agree only up to rounding, because exp() and log()
// are platform-specific.
#pragma once

#include <cmath>
#include <cstddef>
#include <cstdint>

#include "kernels/device/vector_kernels.h"

namespace gossamer::device {

// Calls step(i) for all i < count.
template <class Step>
struct Each {
  Step step;
  std::uint64_t count = 0;

  GOSSAMER_HD std::uint64_t warps() const { return elementwise_warps(count); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    elementwise(warp, index, count, step);
  }
};

// SGD update: d = g + decay x; v = momentum v + d; x -= lr v, or x -= lr (d + momentum v) with `nesterov`.
// Without momentum, v is null and x -= lr d.
struct SgdStep {
  float lr = 0, decay = 0, momentum = 0;
  bool nesterov = false;
  const float* g = nullptr;
  float* x = nullptr;
  float* v = nullptr;

  GOSSAMER_HD void operator()(std::uint64_t i) const {
    float update = g[i] + decay * x[i];
    if (v != nullptr) {
      v[i] = momentum * v[i] + update;
      update = nesterov ? update + momentum * v[i] : v[i];
    }
    x[i] -= lr * update;
  }
};

// AdamW update. m and v are exponential moving averages of g and g^2.
struct AdamwStep {
  float beta1 = 0, beta2 = 0, epsilon = 0;
  float decay_factor = 1, lr = 0, bias_correction = 1;  // recomputed every step
  const float* g = nullptr;
  float* x = nullptr;
  float* m = nullptr;
  float* v = nullptr;

  GOSSAMER_HD void operator()(std::uint64_t i) const {
    m[i] = beta1 * m[i] + (1 - beta1) * g[i];
    v[i] = beta2 * v[i] + (1 - beta2) * g[i] * g[i];
    x[i] = decay_factor * x[i] - lr * m[i] / (std::sqrt(v[i]) * bias_correction + epsilon);
  }
};

// Adds `bias` to each row of `width` elements and optionally applies ReLU. Propagates NaN.
struct AddBias {
  const float* bias = nullptr;
  std::uint64_t width = 1;
  bool relu = false;
  float* y = nullptr;

  GOSSAMER_HD void operator()(std::uint64_t i) const {
    const float sum = y[i] + bias[i % width];
    y[i] = relu && sum < 0 ? 0 : sum;
  }
};

// Zeroes the gradient wherever the ReLU output is not positive.
struct ReluBackward {
  const float* output = nullptr;
  float* grad = nullptr;

  GOSSAMER_HD void operator()(std::uint64_t i) const { grad[i] = output[i] > 0 ? grad[i] : 0; }
};

// Gathers samples of a dense or sparse dataset into the rows of a dense matrix.
struct GatherRows {
  const std::uint32_t* samples = nullptr;  // sample index of each row
  std::uint64_t rows = 0, features = 0;
  const float* x = nullptr;  // dense data [samples, features], or null if sparse
  const std::uint64_t* row_begin = nullptr;
  const std::uint32_t* column = nullptr;
  const float* value = nullptr;
  float* to = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return rows; }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    const std::uint64_t sample = samples[index];
    float* const row = to + index * features;
    warp.each([&](unsigned lane) {
      for (std::uint64_t i = lane; i < features; i += kLanes)
        row[i] = x == nullptr ? 0 : x[sample * features + i];
    });
    if (x != nullptr) return;
    warp.each([&](unsigned lane) {
      for (std::uint64_t e = row_begin[sample] + lane; e < row_begin[sample + 1]; e += kLanes)
        row[column[e]] = value[e];
    });
  }
};

struct RowLoss {
  double loss = 0;
  std::uint32_t correct = 0;  // 1 if the predicted class equals the label
};

// The following functions compute the loss of one row and write scale * d loss / d score to `grad`, which may
// alias the scores or be null.

// Softmax cross-entropy.
GOSSAMER_HD inline RowLoss softmax_row(std::size_t classes, const float* scores, std::int32_t label,
                                       float scale, float* grad) {
  std::size_t best = 0;
  for (std::size_t c = 1; c < classes; ++c)
    if (scores[c] > scores[best]) best = c;
  const float top = scores[best], label_score = scores[label];
  double sum = 0;
  for (std::size_t c = 0; c < classes; ++c) {
    const float e = std::exp(scores[c] - top);
    if (grad != nullptr) grad[c] = e;
    sum += static_cast<double>(e);
  }
  if (grad != nullptr) {
    const float factor = static_cast<float>(static_cast<double>(scale) / sum);
    for (std::size_t c = 0; c < classes; ++c) grad[c] *= factor;
    grad[label] -= scale;
  }
  return {std::log(sum) + static_cast<double>(top) - static_cast<double>(label_score),
          best == static_cast<std::size_t>(label)};
}

// Binary logistic loss. A positive score predicts label 1, and a negative score label 0.
GOSSAMER_HD inline RowLoss logistic_row(float score, std::int32_t label, float scale, float* grad) {
  const double sign = label == 1 ? 1 : -1, margin = sign * static_cast<double>(score);
  const double e = std::exp(-std::fabs(margin));  // never overflows
  if (grad != nullptr) *grad = scale * static_cast<float>(-sign * (margin < 0 ? 1 : e) / (1 + e));
  return {std::log1p(e) + (margin < 0 ? -margin : 0), margin > 0};
}

// Half the squared error of one score.
GOSSAMER_HD inline RowLoss squared_row(float score, float target, float scale, float* grad) {
  const float residual = score - target;
  if (grad != nullptr) *grad = scale * residual;
  return {0.5 * static_cast<double>(residual) * static_cast<double>(residual), 0};
}

enum class LossKind : std::uint8_t { softmax, logistic, squared };

// Computes the loss and its gradient for each row of a batch.
struct ComputeLoss {
  LossKind kind = LossKind::softmax;
  std::uint64_t rows = 0, outputs = 1;
  const float* scores = nullptr;
  const std::uint32_t* samples = nullptr;  // sample index of each row
  const std::int32_t* labels = nullptr;    // indexed by sample; null for squared loss
  const float* targets = nullptr;          // indexed by sample; squared loss only
  float scale = 1;
  float* grad = nullptr;  // may be null
  RowLoss* losses = nullptr;

  GOSSAMER_HD std::uint64_t warps() const { return ceil_div(rows, kLanes); }

  template <class Warp>
  GOSSAMER_HD void operator()(Warp& warp, std::uint64_t index) const {
    warp.each([&](unsigned lane) {
      const std::uint64_t row = index * kLanes + lane;
      if (row >= rows) return;
      const float* const from = scores + row * outputs;
      float* const to = grad == nullptr ? nullptr : grad + row * outputs;
      const std::uint32_t sample = samples[row];
      switch (kind) {
        case LossKind::softmax: losses[row] = softmax_row(outputs, from, labels[sample], scale, to); break;
        case LossKind::logistic: losses[row] = logistic_row(*from, labels[sample], scale, to); break;
        case LossKind::squared: losses[row] = squared_row(*from, targets[sample], scale, to); break;
      }
    });
  }
};

}  // namespace gossamer::device
