// The scalar reference for products of low-rank factors (kernels/factors.h).
#pragma once

#include "kernels/factors.h"

namespace gossamer::scalar {

void matmul(const MatrixRows& m, FactorView right, std::size_t rank, FactorOut left);
void transposed_matmul(const MatrixRows& m, FactorView left, std::size_t rank, FactorOut right);
void outer(FactorView left, FactorView right, std::size_t rank, float* out, std::size_t count);

}  // namespace gossamer::scalar
