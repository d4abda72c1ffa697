// Extreme eigenvalues of large sparse matrices, with residuals that bound the errors.
//
// No method suits every graph. Plain Lanczos converges in tens of steps for an expander, but never for a
// large ring, because the gap of a ring is tiny (1.3e-9 for 100,000 peers). Shift-invert with a sparse
// Cholesky factor finds the gap of a ring at once, but the factor of an expander would fill the memory.
//
// So small matrices are solved densely, and large ones by Lanczos. If Lanczos does not converge, shift-invert
// follows, provided that its factor stays sparse. If neither works, the result is the value of Lanczos with
// its residual.
#pragma once

#include <cstddef>
#include <functional>
#include <span>
#include <string>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "topologies/graph_rule.h"

namespace gossamer {

struct SparseEntry {
  PeerId row = 0;
  PeerId column = 0;
  double value = 0;
};

struct ExtremeValues {
  double largest = 0;  // without the known one
  double smallest = 0;
  double largest_residual = 0;  // ||A x - lambda x||: an eigenvalue lies within this distance
  double smallest_residual = 0;
  std::string method;
};

// The largest and the smallest eigenvalue of the symmetric n x n matrix `entries` (both triangles), without
// the eigenvalue `known`, whose unit eigenvector is `vector`. REQUIRES: n >= 2; known is the largest
// eigenvalue.
Result<ExtremeValues> extreme_values(std::size_t n, const std::vector<SparseEntry>& entries, double known,
                                     std::span<const double> vector);

// A symmetric matrix A as a function: y = A x.
using Operator = std::function<void(std::span<const double> x, std::span<double> y)>;
struct RitzValues {
  double largest = 0;
  double smallest = 0;
  double largest_residual = 0;
  double smallest_residual = 0;
  std::size_t steps = 0;
};
// The largest and the smallest eigenvalue of `apply`, by Lanczos. Stops after `steps_max` steps, or as soon
// as `enough` returns true, which is called every 20 steps. Without `enough`, both residuals must be small
// against the values.
RitzValues lanczos(std::size_t n, const Operator& apply, std::size_t steps_max,
                   const std::function<bool(const RitzValues&)>& enough = {});

// Up to so many peers matrices are dense.
inline constexpr std::size_t kMaxDensePeers = 320;

// The largest |eigenvalue| of an n x n matrix, without one eigenvalue 1. Dense, so for small n only.
double second_modulus_dense(std::size_t n, const std::vector<double>& row_major);
// ||P - J||_2, where P is the matrix and J the matrix of all 1/n. Dense, so for small n only.
double beta_dense(std::size_t n, const std::vector<double>& row_major);

Result<LaplacianEnds> laplacian_ends(const GraphRule& graph);

}  // namespace gossamer
