// The quadratic task: peer i minimises f_i(x) = 1/2 (x - c_i)^T A (x - c_i).
//
// A = H D H. D holds the eigenvalues, from 1/condition to 1, evenly spaced in log scale. H is a seeded
// Householder reflection, which couples the coordinates. c_i = z + heterogeneity * u_i, where z and u_i are
// standard normal. All peers have the same A, so the average function has its minimum at the average of the
// c_i.
#include <fmt/format.h>
#include <cmath>
#include <limits>

#include "base/check.h"
#include "base/random.h"
#include "trainer/tasks.h"

namespace gossamer {
namespace {

constexpr std::uint64_t kStepsPerEpoch = 100;  // nominal, because the task has no data

// Selects an independent random stream.
enum class Draw : std::uint64_t { reflection = 1, shared_centre = 2, local_centre = 3, noise = 4 };

Random draws(std::uint64_t seed, Draw draw, std::uint64_t a = 0, std::uint64_t b = 0) {
  return Random(mix_seed(seed, static_cast<std::uint64_t>(draw)), Purpose::synthetic_data, a, b);
}

std::vector<double> centre_of(const TaskOptions& options, std::uint64_t seed, std::size_t peer) {
  Random shared = draws(seed, Draw::shared_centre), local = draws(seed, Draw::local_centre, peer);
  std::vector<double> centre(options.dimension);
  for (double& value : centre) value = shared.normal() + options.heterogeneity * local.normal();
  return centre;
}

// What the tasks of all peers have in common.
struct QuadraticProblem {
  QuadraticProblem(const TaskOptions& task_options, std::size_t peers, std::uint64_t problem_seed)
      : options(task_options),
        seed(problem_seed),
        eigenvalues(options.dimension),
        reflection(options.dimension),
        mean(options.dimension) {
    const std::size_t n = options.dimension;
    for (std::size_t t = 0; t < options.tensors; ++t)
      layout.add(options.tensors == 1 ? "x" : fmt::format("x.{}", t),
                 {n * (t + 1) / options.tensors - n * t / options.tensors});
    for (std::size_t k = 0; k < n; ++k)
      eigenvalues[k] =
          n == 1 ? 1 : std::pow(options.condition, static_cast<double>(k) / static_cast<double>(n - 1) - 1);
    Random random = draws(seed, Draw::reflection);
    double square = 0;
    for (double& v : reflection) {
      v = random.normal();
      square += v * v;
    }
    for (double& v : reflection) v /= std::sqrt(square);

    for (std::size_t peer = 0; peer < peers; ++peer) {
      const std::vector<double> centre = centre_of(options, seed, peer);
      for (std::size_t k = 0; k < n; ++k) mean[k] += centre[k] / static_cast<double>(peers);
    }
    mean_rounded.assign(mean.begin(), mean.end());
  }

  TaskOptions options;
  std::uint64_t seed;
  Layout layout;
  std::vector<double> eigenvalues, reflection, mean;
  std::vector<float> mean_rounded;
};

class Quadratic final : public QuadraticTask {
 public:
  Quadratic(std::shared_ptr<const QuadraticProblem> problem, std::size_t batch_size, PeerId peer)
      : problem_(std::move(problem)),
        batch_size_(batch_size),
        noise_(problem_->options.noise / std::sqrt(static_cast<double>(batch_size))),
        peer_(peer),
        local_(centre_of(problem_->options, problem_->seed, peer)),
        scratch_(local_.size()),
        local_rounded_(local_.begin(), local_.end()) {}

  std::unique_ptr<QuadraticTask> for_peer(PeerId peer) const override {
    return std::make_unique<Quadratic>(problem_, batch_size_, peer);
  }

  std::string_view name() const override { return "quadratic"; }
  const Layout& layout() const override { return problem_->layout; }
  std::size_t batch_size() const override { return batch_size_; }
  std::uint64_t steps_per_epoch() const override { return kStepsPerEpoch; }
  std::uint64_t samples() const override { return batch_size_ * kStepsPerEpoch; }
  std::span<const float> optimum() const override { return problem_->mean_rounded; }
  std::span<const float> local_optimum() const override { return local_rounded_; }

  void initialize(std::uint64_t, std::span<float> model) const override {
    GOSSAMER_CHECK(model.size() == layout().size(), "the model size must match the layout");
    std::fill(model.begin(), model.end(), 0.0f);
  }

  // Gradient noise is modelled as a random linear term in f_i, so the gradient is consistent with the loss.
  double loss_and_gradient(Stream& stream, std::span<const float> model, std::uint64_t step,
                           std::span<float> gradient, StepObserver* observer) override {
    check_call(stream, model);
    if (observer != nullptr)
      for (const Tensor& tensor : layout().tensors()) observer->needs(tensor.offset, tensor.count);
    GOSSAMER_CHECK(gradient.size() == layout().size(), "the gradient size must match the layout");
    double loss = value(model, local_);  // leaves A (x - c) in scratch_
    if (noise_ == 0) {
      for (std::size_t k = 0; k < gradient.size(); ++k) gradient[k] = static_cast<float>(scratch_[k]);
    } else {
      Random random = draws(problem_->seed, Draw::noise, peer_, step);
      for (std::size_t k = 0; k < gradient.size(); ++k) {
        const double perturbation = noise_ * random.normal();
        gradient[k] = static_cast<float>(scratch_[k] + perturbation);
        loss += perturbation * (static_cast<double>(model[k]) - local_[k]);
      }
    }
    if (observer != nullptr)
      for (std::size_t t = layout().tensors().size(); t-- > 0;)
        observer->ready(layout().tensors()[t].offset, layout().tensors()[t].count);
    return loss;
  }

  // Reports the suboptimality of the global objective. There is no test set, so `samples` is 0.
  Evaluation evaluate(Stream& stream, std::span<const float> model, std::uint64_t) override {
    check_call(stream, model);
    return {value(model, problem_->mean), std::numeric_limits<double>::quiet_NaN(), 0};
  }

 private:
  void check_call(const Stream& stream, std::span<const float> model) const {
    GOSSAMER_CHECK(stream.kind() == MemoryKind::host, "the quadratic task requires a host stream");
    GOSSAMER_CHECK(model.size() == layout().size(), "the model size must match the layout");
  }

  void reflect() {
    const std::vector<double>& reflection = problem_->reflection;
    double along = 0;
    for (std::size_t k = 0; k < scratch_.size(); ++k) along += reflection[k] * scratch_[k];
    for (std::size_t k = 0; k < scratch_.size(); ++k) scratch_[k] -= 2 * along * reflection[k];
  }

  // Returns 1/2 (x - c)^T A (x - c) and stores A (x - c) in scratch_.
  double value(std::span<const float> x, const std::vector<double>& centre) {
    for (std::size_t k = 0; k < x.size(); ++k) scratch_[k] = static_cast<double>(x[k]) - centre[k];
    reflect();
    double sum = 0;
    for (std::size_t k = 0; k < x.size(); ++k) {
      sum += problem_->eigenvalues[k] * scratch_[k] * scratch_[k];
      scratch_[k] *= problem_->eigenvalues[k];
    }
    reflect();
    return 0.5 * sum;
  }

  std::shared_ptr<const QuadraticProblem> problem_;
  std::size_t batch_size_;
  double noise_;  // standard deviation per batch
  PeerId peer_;
  std::vector<double> local_, scratch_;
  std::vector<float> local_rounded_;
};

}  // namespace

Result<std::unique_ptr<QuadraticTask>> make_quadratic(const TaskOptions& options, std::size_t batch_size,
                                                      PeerId peer, std::size_t peers, std::uint64_t seed) {
  GOSSAMER_TRY(validate(options));
  if (batch_size == 0) return fail(Errc::invalid_argument, "batch_size is 0; it must be at least 1");
  GOSSAMER_CHECK(peer < peers, "rank out of range");
  return std::make_unique<Quadratic>(std::make_shared<const QuadraticProblem>(options, peers, seed),
                                     batch_size, peer);
}

}  // namespace gossamer
