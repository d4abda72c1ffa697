// Tests for the Task contract and for each built-in task.
#include "trainer/tasks.h"

#include <cmath>
#include <limits>

#include "tests/trainer/testing.h"
#include "trainer/trainer.h"

namespace gossamer::tasks_test {
namespace {

struct Case {
  std::string name;
  TaskOptions options;
  std::uint32_t classes;
};

void PrintTo(const Case& which, std::ostream* out) { *out << which.name; }

std::vector<Case> cases() {
  std::vector<Case> all;
  const auto add = [&](std::string name, std::string kind, std::uint32_t classes) -> TaskOptions& {
    all.push_back({std::move(name), {}, classes});
    all.back().options.kind = std::move(kind);
    return all.back().options;
  };
  add("quadratic", "quadratic", 0).dimension = 20;
  TaskOptions& noisy = add("noisy_quadratic", "quadratic", 0);
  noisy.dimension = 20;
  noisy.noise = 0.5;
  add("linear", "linear", 0);
  add("logistic_binary", "logistic", 2);
  add("logistic_multinomial", "logistic", 4);
  add("mlp_one_layer", "mlp", 3).hidden = {};
  add("mlp", "mlp", 3).hidden = {9, 5};
  return all;
}

constexpr std::size_t kSamples = 50, kFeatures = 7, kBatch = 8;

std::unique_ptr<Task> make(const Case& which, std::uint64_t seed = 1, PeerId peer = 0,
                           std::size_t batch = kBatch) {
  const Split data = synthetic_split(kSamples, kFeatures, which.classes);
  auto task = make_task(which.options, data, all_indices(*data.train), batch, peer, 2, seed);
  if (!task) ADD_FAILURE() << task.error().message;
  return task ? std::move(*task) : nullptr;
}

std::vector<float> random_model(const Task& task, std::uint64_t seed = 3) {
  std::vector<float> model(task.layout().size());
  Random random(seed, Purpose::test);
  for (float& w : model) w = static_cast<float>(0.5 * random.normal());
  return model;
}

struct RecordingObserver final : StepObserver {
  // Fills in each tensor only when it is requested, to detect early reads.
  void needs(std::size_t offset, std::size_t count) override {
    needed.emplace_back(offset, count);
    std::copy_n(source.data() + offset, count, model.data() + offset);
  }
  void ready(std::size_t offset, std::size_t count) override {
    ranges.emplace_back(offset, count);
    copies.emplace_back(gradient.begin() + static_cast<std::ptrdiff_t>(offset),
                        gradient.begin() + static_cast<std::ptrdiff_t>(offset + count));
  }
  std::span<const float> source, gradient;
  std::span<float> model;
  std::vector<std::pair<std::size_t, std::size_t>> needed, ranges;
  std::vector<std::vector<float>> copies;
};

class EveryTask : public testing::TestWithParam<Case> {};

TEST_P(EveryTask, GradientMatchesFiniteDifferences) {
  const auto task = make(GetParam());
  Stream stream;
  auto model = random_model(*task);
  std::vector<float> gradient(model.size()), scratch(model.size());
  for (const std::uint64_t step : {0u, 7u}) {
    task->loss_and_gradient(stream, model, step, gradient, nullptr);
    for (std::size_t i = 0; i < model.size(); ++i) {
      constexpr float kEpsilon = 2e-3f;
      const float at = model[i];
      model[i] = at + kEpsilon;
      const double up = task->loss_and_gradient(stream, model, step, scratch, nullptr);
      const double epsilon = static_cast<double>(model[i]) - static_cast<double>(at);
      model[i] = at - kEpsilon;
      const double down = task->loss_and_gradient(stream, model, step, scratch, nullptr);
      model[i] = at;
      EXPECT_NEAR(gradient[i], (up - down) / (2 * epsilon), 1e-3 + 1e-3 * std::fabs(gradient[i]))
          << "step " << step << ", element " << i;
    }
  }
}

TEST_P(EveryTask, NotifiesObserverOncePerTensor) {
  const auto task = make(GetParam());
  Stream stream;
  const auto source = random_model(*task);
  std::vector<float> expected(source.size());
  const double loss = task->loss_and_gradient(stream, source, 3, expected, nullptr);
  std::vector<float> model(source.size(), std::numeric_limits<float>::quiet_NaN()),
      gradient(source.size(), 99.0f);
  RecordingObserver sink;
  sink.source = source;
  sink.model = model;
  sink.gradient = gradient;
  EXPECT_EQ(task->loss_and_gradient(stream, model, 3, gradient, &sink), loss);
  EXPECT_EQ(gradient, expected) << "a tensor was read before needs()";
  const auto& tensors = task->layout().tensors();
  ASSERT_EQ(sink.needed.size(), tensors.size());
  ASSERT_EQ(sink.ranges.size(), tensors.size());
  for (std::size_t i = 0; i < tensors.size(); ++i) {
    EXPECT_EQ(sink.needed[i], std::pair(tensors[i].offset, tensors[i].count))
        << "needs() must follow layer order";
    const Tensor& tensor = tensors[tensors.size() - 1 - i];
    EXPECT_EQ(sink.ranges[i], std::pair(tensor.offset, tensor.count)) << tensor.name;
    EXPECT_TRUE(std::equal(sink.copies[i].begin(), sink.copies[i].end(),
                           gradient.begin() + static_cast<std::ptrdiff_t>(tensor.offset)))
        << tensor.name << " changed after ready()";
  }
}

TEST_P(EveryTask, IsIndependentOfCallOrder) {
  const auto one = make(GetParam()), two = make(GetParam());
  Stream stream;
  const auto model = random_model(*one);
  std::vector<float> a(model.size()), b(model.size(), 7.0f);
  // The second task runs the steps in a different order, interleaved with evaluations.
  std::vector<double> losses;
  std::vector<std::vector<float>> gradients;
  for (const std::uint64_t step : {0u, 5u, 20u}) {
    losses.push_back(one->loss_and_gradient(stream, model, step, a, nullptr));
    gradients.push_back(a);
  }
  for (const std::size_t k : {2u, 0u, 1u}) {
    two->evaluate(stream, model);
    const std::uint64_t step = k == 0 ? 0 : k == 1 ? 5 : 20;
    EXPECT_EQ(two->loss_and_gradient(stream, model, step, b, nullptr), losses[k]);
    EXPECT_EQ(b, gradients[k]) << "step " << step;
  }
}

TEST_P(EveryTask, InitializationDependsOnlyOnSeed) {
  const auto one = make(GetParam(), 1, 0), two = make(GetParam(), 2, 1);
  std::vector<float> a(one->layout().size(), 5.0f), b(a.size(), -5.0f);
  one->initialize(11, a);
  two->initialize(11, b);
  EXPECT_EQ(a, b);
}

TEST_P(EveryTask, GradientDescentLowersTheLoss) {
  const auto task = make(GetParam(), 1, 0, kSamples);  // full batches
  Stream stream;
  std::vector<float> model(task->layout().size()), gradient(model.size());
  task->initialize(1, model);
  const double before = task->evaluate(stream, model).loss;
  const double first = task->loss_and_gradient(stream, model, 0, gradient, nullptr);
  double last = first;
  for (std::uint64_t step = 1; step <= 50; ++step) {
    for (std::size_t i = 0; i < model.size(); ++i) model[i] -= 0.1f * gradient[i];
    last = task->loss_and_gradient(stream, model, step, gradient, nullptr);
  }
  EXPECT_LT(last, 0.95 * first);
  // The regression targets are random, so the linear model cannot generalize to the test set.
  if (GetParam().options.kind != "linear") {
    EXPECT_LT(task->evaluate(stream, model).loss, before);
  }
}

TEST_P(EveryTask, CountsAreConsistent) {
  const auto task = make(GetParam());
  EXPECT_EQ(task->batch_size(), kBatch);
  EXPECT_GE(task->samples(), task->batch_size() * task->steps_per_epoch());
  EXPECT_EQ(task->name(), GetParam().options.kind);
}

INSTANTIATE_TEST_SUITE_P(Task, EveryTask, testing::ValuesIn(cases()),
                         [](const auto& each) { return each.param.name; });

// ---- Quadratic task ----

TaskOptions quadratic(double condition = 10, double heterogeneity = 1, double noise = 0) {
  TaskOptions options;
  options.kind = "quadratic";
  options.dimension = 30;
  options.condition = condition;
  options.heterogeneity = heterogeneity;
  options.noise = noise;
  return options;
}

TEST(Quadratic, MeanGradientVanishesAtOptimum) {
  constexpr std::size_t kPeers = 5;
  Stream stream;
  std::vector<double> sum(30);
  std::vector<float> gradient(30);
  for (PeerId peer = 0; peer < kPeers; ++peer) {
    const auto task = make_quadratic(quadratic(), 1, peer, kPeers, 4);
    ASSERT_TRUE(task) << task.error().message;
    (*task)->loss_and_gradient(stream, (*task)->optimum(), 0, gradient, nullptr);
    for (std::size_t k = 0; k < 30; ++k) sum[k] += static_cast<double>(gradient[k]);
    EXPECT_NEAR((*task)->evaluate(stream, (*task)->optimum()).loss, 0, 1e-12);
    EXPECT_GT((*task)->evaluate(stream, (*task)->local_optimum()).loss, 0.1)
        << "local and global optima must differ";
    EXPECT_NEAR((*task)->loss_and_gradient(stream, (*task)->local_optimum(), 0, gradient, nullptr), 0, 1e-12);
  }
  for (const double s : sum) EXPECT_NEAR(s, 0, 1e-5);
}

TEST(Quadratic, PeersShareOneProblem) {
  const TaskOptions options = quadratic(10, 1, 0.5);
  const auto first = make_quadratic(options, 2, 0, 5, 4).value();
  const auto shared = first->for_peer(3), separate = make_quadratic(options, 2, 3, 5, 4).value();
  EXPECT_EQ(shared->optimum().data(), first->optimum().data());

  Stream stream;
  std::vector<float> model(30, 1), actual(30), expected(30);
  EXPECT_EQ(shared->loss_and_gradient(stream, model, 7, actual, nullptr),
            separate->loss_and_gradient(stream, model, 7, expected, nullptr));
  EXPECT_EQ(actual, expected);
}

TEST(Quadratic, OptimaCoincideWithoutHeterogeneity) {
  const auto a = make_quadratic(quadratic(10, 0), 1, 0, 3, 4),
             b = make_quadratic(quadratic(10, 0), 1, 2, 3, 4);
  EXPECT_TRUE(
      std::equal((*a)->local_optimum().begin(), (*a)->local_optimum().end(), (*b)->local_optimum().begin()));
  for (std::size_t k = 0; k < 30; ++k) EXPECT_NEAR((*a)->local_optimum()[k], (*a)->optimum()[k], 1e-6);
}

TEST(Quadratic, HasRequestedConditionNumber) {
  const auto task = make_quadratic(quadratic(100), 1, 0, 1, 4);
  Stream stream;
  Random random(1, Purpose::test);
  double smallest = 1e9, largest = 0;
  const auto rayleigh = [&](const std::vector<double>& direction) {
    std::vector<float> x(30), g(30);
    double square = 0, curve = 0;
    for (std::size_t k = 0; k < 30; ++k)
      x[k] = (*task)->local_optimum()[k] + static_cast<float>(direction[k]);
    (*task)->loss_and_gradient(stream, x, 0, g, nullptr);
    for (std::size_t k = 0; k < 30; ++k) {
      square += direction[k] * direction[k];
      curve += direction[k] * static_cast<double>(g[k]);
    }
    return curve / square;
  };
  // Power iteration on A finds the largest eigenvalue; on (1.01 I - A), the smallest.
  for (const bool bottom : {false, true}) {
    std::vector<double> v(30);
    for (double& x : v) x = random.normal();
    for (int i = 0; i < 3000; ++i) {
      std::vector<float> x(30), g(30);
      double norm = 0;
      for (std::size_t k = 0; k < 30; ++k) x[k] = (*task)->local_optimum()[k] + static_cast<float>(v[k]);
      (*task)->loss_and_gradient(stream, x, 0, g, nullptr);
      for (std::size_t k = 0; k < 30; ++k)
        v[k] = bottom ? 1.01 * v[k] - static_cast<double>(g[k]) : static_cast<double>(g[k]);
      for (const double x2 : v) norm += x2 * x2;
      for (double& x2 : v) x2 *= 10 / std::sqrt(norm);
    }
    (bottom ? smallest : largest) = rayleigh(v);
  }
  EXPECT_NEAR(largest, 1, 1e-3);
  EXPECT_NEAR(smallest, 0.01, 1e-3);
}

TEST(Quadratic, NoiseHasRequestedMoments) {
  constexpr std::size_t kBatchSize = 4;
  const auto task = make_quadratic(quadratic(1, 1, 2), kBatchSize, 0, 1, 4);
  Stream stream;
  std::vector<float> gradient(30);
  double sum = 0, square = 0, count = 0;
  for (std::uint64_t step = 0; step < 400; ++step) {
    (*task)->loss_and_gradient(stream, (*task)->local_optimum(), step, gradient, nullptr);
    for (const float g : gradient) {
      sum += static_cast<double>(g);
      square += static_cast<double>(g) * static_cast<double>(g);
      ++count;
    }
  }
  EXPECT_NEAR(sum / count, 0, 0.04);  // 4 standard errors of 1 / sqrt(12000)
  EXPECT_NEAR(std::sqrt(square / count), 1, 0.03) << "2 / sqrt(batch of 4)";
}

// ---- Dataset-based tasks ----

TEST(Linear, FindsTheLeastSquaresSolution) {
  // Targets that are linear in the features have residual 0 at the solution.
  Dataset set = synthetic_dataset(60, 4, 0);
  for (std::size_t i = 0; i < set.samples; ++i)
    set.targets[i] = 2 * set.x[4 * i] - set.x[4 * i + 1] + 0.5f * set.x[4 * i + 3] + 3;
  const auto shared = std::make_shared<const Dataset>(std::move(set));
  TaskOptions options;
  options.kind = "linear";
  auto task = make_task(options, {shared, shared}, all_indices(*shared), 60, 0, 1, 1);
  ASSERT_TRUE(task) << task.error().message;
  Stream stream;
  std::vector<float> model(5), gradient(5);
  for (std::uint64_t step = 0; step < 400; ++step) {
    (*task)->loss_and_gradient(stream, model, step, gradient, nullptr);
    for (std::size_t i = 0; i < 5; ++i) model[i] -= 0.3f * gradient[i];
  }
  const float expected[] = {2, -1, 0, 0.5, 3};
  for (std::size_t i = 0; i < 5; ++i) EXPECT_NEAR(model[i], expected[i], 1e-3);
  const Evaluation result = (*task)->evaluate(stream, model);
  EXPECT_NEAR(result.loss, 0, 1e-6);
  EXPECT_TRUE(std::isnan(result.accuracy));
}

TEST(Logistic, SparseMatchesDenseBitwise) {
  for (const std::uint32_t classes : {2u, 3u}) {
    Dataset dense = synthetic_dataset(40, 6, classes), sparse = dense;
    sparse.x.clear();
    sparse.row_begin.push_back(0);
    for (std::size_t i = 0; i < dense.samples; ++i) {
      for (std::uint32_t f = 0; f < 6; ++f) {
        float& x = dense.x[6 * i + f];
        if ((i + f) % 3 == 0) {
          x = 0;
          continue;
        }
        sparse.column.push_back(f);
        sparse.value.push_back(x);
      }
      sparse.row_begin.push_back(sparse.column.size());
    }
    const auto a = std::make_shared<const Dataset>(dense), b = std::make_shared<const Dataset>(sparse);
    for (const char* kind : {"logistic", "mlp"}) {
      TaskOptions options;
      options.kind = kind;
      options.hidden = {5};
      auto from_dense = make_task(options, {a, a}, all_indices(*a), 8, 0, 1, 1);
      auto from_sparse = make_task(options, {b, b}, all_indices(*b), 8, 0, 1, 1);
      ASSERT_TRUE(from_dense && from_sparse);
      Stream stream;
      const auto model = random_model(**from_dense);
      std::vector<float> g(model.size()), h(model.size());
      EXPECT_EQ((*from_dense)->loss_and_gradient(stream, model, 2, g, nullptr),
                (*from_sparse)->loss_and_gradient(stream, model, 2, h, nullptr));
      EXPECT_EQ(g, h) << kind << ", " << classes << " classes";
      EXPECT_EQ((*from_dense)->evaluate(stream, model).loss, (*from_sparse)->evaluate(stream, model).loss);
    }
  }
}

TEST(Logistic, HugeScoresStayFinite) {
  const Split data = synthetic_split(20, 3, 2);
  TaskOptions options;
  options.kind = "logistic";
  auto task = make_task(options, data, all_indices(*data.train), 20, 0, 1, 1);
  Stream stream;
  std::vector<float> model(4, 1e6f), gradient(4);
  EXPECT_TRUE(std::isfinite((*task)->loss_and_gradient(stream, model, 0, gradient, nullptr)));
  for (const float g : gradient) EXPECT_TRUE(std::isfinite(g));
}

TEST(Mlp, HasExpectedLayout) {
  const auto task = make({"mlp", {}, 3});
  const auto& tensors = task->layout().tensors();
  ASSERT_EQ(tensors.size(), 6u);
  EXPECT_EQ(tensors[0].name, "layers.0.weight");
  EXPECT_EQ(tensors[0].shape, (std::vector<std::size_t>{128, kFeatures}));
  EXPECT_EQ(tensors[1].name, "layers.0.bias");
  EXPECT_EQ(tensors[4].name, "layers.2.weight");
  EXPECT_EQ(tensors[4].shape, (std::vector<std::size_t>{3, 64}));
  EXPECT_EQ(tensors[5].shape, (std::vector<std::size_t>{3}));
}

TEST(Mlp, PropagatesNaNToLoss) {
  const auto task = make({"mlp", {}, 3});
  auto model = random_model(*task);
  model[0] = std::numeric_limits<float>::quiet_NaN();
  Stream stream;
  std::vector<float> gradient(model.size());
  EXPECT_TRUE(std::isnan(task->loss_and_gradient(stream, model, 0, gradient, nullptr)));
  EXPECT_TRUE(std::isnan(task->evaluate(stream, model).loss));
}

TEST(Evaluate, SubsamplesEvenly) {
  // The test set is sorted by class, and the model always predicts class 1.
  Dataset set = synthetic_dataset(600, 2, 2);
  for (std::size_t i = 0; i < 600; ++i) set.labels[i] = i < 300 ? 0 : 1;
  const auto shared = std::make_shared<const Dataset>(std::move(set));
  TaskOptions options;
  options.kind = "logistic";
  auto task = make_task(options, {shared, shared}, all_indices(*shared), 8, 0, 1, 1);
  Stream stream;
  const std::vector<float> model = {0, 0, 1};
  const Evaluation all = (*task)->evaluate(stream, model), some = (*task)->evaluate(stream, model, 100);
  EXPECT_EQ(all.samples, 600u);
  EXPECT_EQ(some.samples, 100u);
  EXPECT_EQ(all.accuracy, 0.5);
  EXPECT_EQ(some.accuracy, 0.5);
  EXPECT_EQ((*task)->evaluate(stream, model, 10000).samples, 600u);
}

TEST(MakeTask, RejectsIncompatibleData) {
  const Split classes = synthetic_split(20, 3, 2), values = synthetic_split(20, 3, 0);
  const auto with = [](const char* kind, const Split& data, std::vector<std::uint32_t> shard = {0, 1},
                       std::size_t batch = 4) {
    TaskOptions options;
    options.kind = kind;
    return make_task(options, data, std::move(shard), batch, 0, 1, 1);
  };
  expect_failure(with("linear", classes), Errc::invalid_argument, {"regression: true"});
  expect_failure(with("mlp", values), Errc::invalid_argument, {"use linear"});
  expect_failure(with("mlp", {}), Errc::invalid_argument, {"data.format"});
  expect_failure(with("mlp", {classes.train, synthetic_split(20, 4, 2).test}), Errc::invalid_argument,
                 {"same features"});
  expect_failure(with("mlp", classes, {}), Errc::invalid_argument, {"no samples"});
  expect_failure(with("mlp", classes, {0}, 0), Errc::invalid_argument, {"batch_size is 0"});
  expect_failure(with("cnn", classes), Errc::invalid_argument, {"'cnn'", "quadratic, linear, logistic, mlp"});
  EXPECT_TRUE(with("quadratic", {}));
}

TEST(TaskOptions, RejectsInvalidValues) {
  const auto with = [](auto change) {
    TaskOptions options;
    change(options);
    return validate(options);
  };
  expect_failure(with([](auto& o) { o.hidden = {8, 0}; }), Errc::invalid_argument, {"width 0"});
  expect_failure(with([](auto& o) { o.condition = 0.5; }), Errc::invalid_argument, {"condition is 0.5"});
  expect_failure(with([](auto& o) { o.noise = NAN; }), Errc::invalid_argument, {"noise is nan"});
  expect_failure(with([](auto& o) { o.dimension = 0; }), Errc::invalid_argument, {"dimension is 0"});
}

}  // namespace
}  // namespace gossamer::tasks_test
