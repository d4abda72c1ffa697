#include "topologies/spectrum.h"

#include <fmt/format.h>
#include <Eigen/Dense>
#include <Eigen/SparseCholesky>
#include <algorithm>
#include <cmath>
#include <exception>
#include <optional>

#include "base/random.h"

namespace gossamer {
namespace {

using Sparse = Eigen::SparseMatrix<double>;
using Vector = Eigen::VectorXd;

constexpr std::size_t kLanczosSteps = 240;
// The threshold on residual / gap. The error of the eigenvalue is about its square.
constexpr double kConvergenceRatio = 0.02;
constexpr std::size_t kFillPerRow = 60;  // maximum mean non-zeros per row of the Cholesky factor

Eigen::Map<const Vector> view(std::span<const double> x) {
  return {x.data(), static_cast<Eigen::Index>(x.size())};
}
Eigen::Map<Vector> view(std::span<double> x) { return {x.data(), static_cast<Eigen::Index>(x.size())}; }

// Exposes the factor's fill-in after symbolic analysis, before numeric factorization.
class Cholesky : public Eigen::SimplicialLDLT<Sparse> {
 public:
  Eigen::Index fill() const { return m_matrix.nonZeros(); }
};

// Runs Lanczos on (shift - A)^-1 with the known eigenvector projected out. The largest Ritz value corresponds
// to the eigenvalue of A nearest to `shift`. Returns nullopt if the factor would be too large.
std::optional<RitzValues> nearest_below(const Sparse& a, double shift, const Vector& v) {
  const auto n = a.rows();
  Sparse shifted = -a;
  for (Eigen::Index i = 0; i < n; ++i) shifted.coeffRef(i, i) += shift;
  shifted.makeCompressed();
  Cholesky factor;
  factor.analyzePattern(shifted);
  if (factor.fill() > static_cast<Eigen::Index>(kFillPerRow) * n) return std::nullopt;
  factor.factorize(shifted);
  if (factor.info() != Eigen::Success) return std::nullopt;
  Vector work(n);
  return lanczos(
      static_cast<std::size_t>(n),
      [&](std::span<const double> x, std::span<double> y) {
        work = view(x) - v * v.dot(view(x));
        work = factor.solve(work);
        view(y) = work - v * v.dot(work);
      },
      kLanczosSteps);
}

}  // namespace

RitzValues lanczos(std::size_t n, const Operator& apply, std::size_t max_steps,
                   const std::function<bool(const RitzValues&)>& converged) {
  // Three-term recurrence without reorthogonalization. Converged values may be duplicated, but the extreme
  // values and their residual estimates remain valid (Paige 1980).
  Vector q = Vector::Zero(static_cast<Eigen::Index>(n));
  Vector before = q;
  Vector next = q;
  Random random(0x6c616e63, Purpose::topology);
  for (auto& x : q) x = random.uniform() - 0.5;
  q.normalize();
  std::vector<double> diagonal;
  std::vector<double> off;
  RitzValues ritz;
  double beta = 0;
  double scale = 0;
  max_steps = std::min(max_steps, 2 * n);
  for (std::size_t step = 1; step <= max_steps; ++step) {
    apply({q.data(), n}, {next.data(), n});
    const double alpha = q.dot(next);
    next -= alpha * q + beta * before;
    diagonal.push_back(alpha);
    beta = next.norm();
    scale = std::max({scale, std::abs(alpha), beta});
    const bool exhausted = !(beta > 1e-14 * scale) || scale == 0;
    if (exhausted || step == max_steps || step % 20 == 0) {
      const auto size = static_cast<Eigen::Index>(step);
      Eigen::SelfAdjointEigenSolver<Eigen::MatrixXd> small;
      const Vector main_diagonal = Eigen::Map<const Vector>(diagonal.data(), size);
      Vector off_diagonal;
      if (step > 1) off_diagonal = Eigen::Map<const Vector>(off.data(), size - 1);
      small.computeFromTridiagonal(main_diagonal, off_diagonal);
      ritz.steps = step;
      ritz.smallest = small.eigenvalues()(0);
      ritz.largest = small.eigenvalues()(size - 1);
      ritz.smallest_residual = exhausted ? 0 : std::abs(beta * small.eigenvectors()(size - 1, 0));
      ritz.largest_residual = exhausted ? 0 : std::abs(beta * small.eigenvectors()(size - 1, size - 1));
      const bool small_residuals =
          ritz.largest_residual <= 1e-10 * std::abs(ritz.largest) && ritz.smallest_residual <= 1e-4 * scale;
      if (exhausted || (converged ? converged(ritz) : small_residuals)) return ritz;
    }
    off.push_back(beta);
    before = q;
    q = next / beta;
  }
  return ritz;
}

namespace {

// These two implement extreme_values(). `v` is the unit eigenvector of the eigenvalue `known`.
ExtremeValues dense_extreme_values(const std::vector<SparseEntry>& entries, double known, const Vector& v) {
  const Eigen::Index size = v.size();
  Eigen::MatrixXd a = Eigen::MatrixXd::Zero(size, size);
  for (const SparseEntry& entry : entries) a(entry.row, entry.column) += entry.value;
  // Shift the known eigenvalue below all others so that it can be skipped.
  const double bound = a.cwiseAbs().rowwise().sum().maxCoeff();
  a -= (known + 2 * bound + 1) * v * v.transpose();
  const Eigen::SelfAdjointEigenSolver<Eigen::MatrixXd> solver(a);
  const auto residual = [&](Eigen::Index k) {
    const Vector x = solver.eigenvectors().col(k);
    return (a * x - solver.eigenvalues()(k) * x).norm();
  };
  return {.largest = solver.eigenvalues()(size - 1),
          .smallest = solver.eigenvalues()(1),
          .largest_residual = residual(size - 1),
          .smallest_residual = residual(1),
          .method = "dense symmetric eigenvalues"};
}

ExtremeValues sparse_extreme_values(const std::vector<SparseEntry>& entries, double known, const Vector& v) {
  std::vector<Eigen::Triplet<double>> triplets;
  triplets.reserve(entries.size());
  for (const SparseEntry& entry : entries)
    triplets.emplace_back(static_cast<int>(entry.row), static_cast<int>(entry.column), entry.value);
  Sparse a(v.size(), v.size());
  a.setFromTriplets(triplets.begin(), triplets.end());
  triplets = {};

  // Deflate the known eigenvalue to 0, between the two extremes.
  const auto apply_deflated = [&](std::span<const double> x, std::span<double> y) {
    view(y).noalias() = a * view(x);
    view(y) -= known * v.dot(view(x)) * v;
  };
  const auto has_converged = [&](const RitzValues& ritz) {
    return ritz.largest_residual <= kConvergenceRatio / 4 * (known - ritz.largest) &&
           ritz.smallest_residual <= 1e-3 * std::max(std::abs(known), std::abs(ritz.smallest));
  };
  const RitzValues ritz =
      lanczos(static_cast<std::size_t>(v.size()), apply_deflated, kLanczosSteps, has_converged);
  ExtremeValues values{.largest = ritz.largest,
                       .smallest = ritz.smallest,
                       .largest_residual = ritz.largest_residual,
                       .smallest_residual = ritz.smallest_residual,
                       .method = fmt::format("Lanczos, {} steps", ritz.steps)};
  const double gap = known - ritz.largest;
  if (ritz.largest_residual <= kConvergenceRatio * gap) return values;

  // Shift just above the known eigenvalue: enough to make the matrix positive definite, but by less than any
  // gap.
  const double shift = known + 1e-9 * std::max(1.0, std::abs(known));
  const auto inverse = nearest_below(a, shift, v);
  if (!inverse) {
    values.method += " (not converged; the Cholesky factor is too large for shift-invert)";
    return values;
  }
  values.largest = shift - 1 / inverse->largest;
  // Propagate the residual through lambda = shift - 1/nu, whose derivative is 1/nu^2.
  values.largest_residual = inverse->largest_residual / (inverse->largest * inverse->largest);
  values.method = fmt::format("shift-invert Lanczos on a sparse Cholesky factor, {} steps", inverse->steps);
  return values;
}

}  // namespace

Result<ExtremeValues> extreme_values(std::size_t n, const std::vector<SparseEntry>& entries, double known,
                                     std::span<const double> vector) {
  const Vector v = view(vector);
  try {
    if (n <= kMaxDensePeers) return dense_extreme_values(entries, known, v);
    return sparse_extreme_values(entries, known, v);
  } catch (const std::exception& error) {
    return fail(Errc::internal,
                fmt::format("cannot compute the eigenvalues of a matrix with {} rows: {}", n, error.what()));
  }
}

namespace {
Eigen::MatrixXd dense(std::size_t n, const std::vector<double>& row_major) {
  const auto size = static_cast<Eigen::Index>(n);
  return Eigen::Map<const Eigen::Matrix<double, Eigen::Dynamic, Eigen::Dynamic, Eigen::RowMajor>>(
      row_major.data(), size, size);
}
}  // namespace

double second_modulus_dense(std::size_t n, const std::vector<double>& row_major) {
  if (n < 2) return 0;
  const Eigen::EigenSolver<Eigen::MatrixXd> solver(dense(n, row_major), false);
  std::size_t first = 0;
  for (std::size_t i = 1; i < n; ++i)
    if (std::abs(solver.eigenvalues()(static_cast<Eigen::Index>(i)) - 1.0) <
        std::abs(solver.eigenvalues()(static_cast<Eigen::Index>(first)) - 1.0))
      first = i;
  double max_modulus = 0;
  for (std::size_t i = 0; i < n; ++i)
    if (i != first)
      max_modulus = std::max(max_modulus, std::abs(solver.eigenvalues()(static_cast<Eigen::Index>(i))));
  return max_modulus;
}

double beta_dense(std::size_t n, const std::vector<double>& row_major) {
  const auto size = static_cast<Eigen::Index>(n);
  const Eigen::MatrixXd deviation =
      dense(n, row_major) - Eigen::MatrixXd::Constant(size, size, 1.0 / static_cast<double>(n));
  const Eigen::SelfAdjointEigenSolver<Eigen::MatrixXd> solver(deviation.transpose() * deviation,
                                                              Eigen::EigenvaluesOnly);
  return std::sqrt(std::max(0.0, solver.eigenvalues()(size - 1)));
}

Result<LaplacianExtremes> laplacian_extremes(const GraphRule& graph) {
  const std::size_t n = graph.peer_count();
  // The matrix is -L, so that the known eigenvalue 0 is the largest.
  std::vector<SparseEntry> entries;
  std::vector<PeerId> peers;
  for (PeerId i = 0; i < n; ++i) {
    graph.senders(i, &peers);
    entries.push_back({i, i, -static_cast<double>(peers.size())});
    for (const PeerId j : peers) entries.push_back({i, j, 1});
  }
  const std::vector<double> ones(n, 1 / std::sqrt(static_cast<double>(n)));
  GOSSAMER_TRY_ASSIGN(const auto values, extreme_values(n, entries, 0, ones));
  const double residual = std::max(values.largest_residual, values.smallest_residual);
  if (residual > 1e-3 * std::abs(values.smallest))
    return fail(
        Errc::unsupported,
        fmt::format(
            "the Laplacian eigenvalues for best-constant weights did not converge (residual {:.1e}, {}); "
            "use weights: metropolis",
            residual, values.method));
  // A second eigenvalue within rounding error of 0 means that the graph is disconnected.
  const double second = -values.largest;
  return LaplacianExtremes{second > 1e-12 ? second : 0, -values.smallest};
}

}  // namespace gossamer
