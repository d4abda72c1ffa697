#include "trainer/losses.h"

#include "kernels/device/training_kernels.h"

namespace gossamer {
namespace {

// Sums row(r) over the rows.
template <class Row>
BatchLoss sum_of_rows(std::size_t rows, const Row& row) {
  BatchLoss total;
  for (std::size_t r = 0; r < rows; ++r) {
    const device::RowLoss one = row(r);
    total.loss += one.loss;
    total.correct += one.correct;
  }
  return total;
}

}  // namespace

BatchLoss softmax_loss(std::size_t rows, std::size_t classes, const float* scores, const std::int32_t* labels,
                       float scale, float* grad) {
  return sum_of_rows(rows, [=](std::size_t r) {
    return device::softmax_row(classes, scores + r * classes, labels[r], scale,
                               grad ? grad + r * classes : nullptr);
  });
}

BatchLoss logistic_loss(std::size_t rows, const float* scores, const std::int32_t* labels, float scale,
                        float* grad) {
  return sum_of_rows(rows, [=](std::size_t r) {
    return device::logistic_row(scores[r], labels[r], scale, grad ? grad + r : nullptr);
  });
}

BatchLoss squared_loss(std::size_t rows, const float* scores, const float* targets, float scale,
                       float* grad) {
  return sum_of_rows(rows, [=](std::size_t r) {
    return device::squared_row(scores[r], targets[r], scale, grad ? grad + r : nullptr);
  });
}

}  // namespace gossamer
