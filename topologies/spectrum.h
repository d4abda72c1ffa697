// Computes extreme eigenvalues of large sparse matrices, with residuals as error bounds.
//
// No single method suits every graph. Lanczos converges in tens of steps for an expander, but stalls on a
// large ring, whose gap is tiny (1.3e-9 for 100,000 peers). Shift-invert with a sparse Cholesky factor solves
// a ring quickly, but the factor of an expander does not fit in memory.
//
// Small matrices therefore use a dense solver and large ones use Lanczos, falling back to shift-invert if the
// factor is sparse enough. If neither converges, the Lanczos estimate is returned with its residual.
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
  double largest = 0;  // excluding the known eigenvalue
  double smallest = 0;
  double largest_residual = 0;  // ||A x - lambda x||: an eigenvalue lies within this distance
  double smallest_residual = 0;
  std::string method;
};

// Returns the extreme eigenvalues of the symmetric n x n matrix `entries` (both triangles), excluding the
// eigenvalue `known` with unit eigenvector `vector`. REQUIRES: n >= 2, and `known` is the largest eigenvalue.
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
// Estimates the extreme eigenvalues of `apply` with at most `max_steps` Lanczos iterations. `converged` is
// checked every 20 steps; by default it requires small relative residuals.
RitzValues lanczos(std::size_t n, const Operator& apply, std::size_t max_steps,
                   const std::function<bool(const RitzValues&)>& converged = {});

// The largest peer count for which dense methods are used.
inline constexpr std::size_t kMaxDensePeers = 320;

// Returns the largest eigenvalue modulus of a dense n x n matrix, excluding one eigenvalue 1. Costs O(n^3).
double second_modulus_dense(std::size_t n, const std::vector<double>& row_major);
// Returns ||P - J||_2 for a dense matrix P, where all entries of J are 1/n. Costs O(n^3).
double beta_dense(std::size_t n, const std::vector<double>& row_major);

Result<LaplacianExtremes> laplacian_extremes(const GraphRule& graph);

}  // namespace gossamer
