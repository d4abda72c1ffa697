#include "trainer/optimizer.h"
#include "tests/base/saved_state.h"

#include <cmath>

#include "tests/trainer/testing.h"

namespace gossamer::optimizer_test {
namespace {

OptimizerOptions sgd(double momentum = 0, bool nesterov = false, double decay = 0) {
  OptimizerOptions options;
  options.momentum = momentum;
  options.nesterov = nesterov;
  options.weight_decay = decay;
  return options;
}

OptimizerOptions adamw(double decay = 0) {
  OptimizerOptions options;
  options.name = "adamw";
  options.weight_decay = decay;
  return options;
}

// Returns the trajectory of a single parameter under the given gradients.
std::vector<float> sequence(const OptimizerOptions& options, double rate, float start,
                            std::vector<float> gradients) {
  auto optimizer = make_optimizer(options, 1);
  EXPECT_TRUE(optimizer);
  Stream stream;
  std::vector<float> model = {start}, seen;
  for (const float g : gradients) {
    (*optimizer)->begin(rate);
    (*optimizer)->apply(stream, 0, std::vector<float>{g}, model);
    seen.push_back(model[0]);
  }
  return seen;
}

// All values are exactly representable, so results can be compared exactly with hand calculations.
TEST(Sgd, AppliesPlainUpdate) {
  EXPECT_EQ(sequence(sgd(), 0.5, 4, {2, -1, 0}), (std::vector<float>{3, 3.5, 3.5}));
}

TEST(Sgd, MomentumAccumulatesGradients) {
  // Momentum buffer after each step: 2, 0.5 * 2 - 1 = 0, 0.5 * 0 + 4 = 4.
  EXPECT_EQ(sequence(sgd(0.5), 0.5, 4, {2, -1, 4}), (std::vector<float>{3, 3, 1}));
}

TEST(Sgd, NesterovLooksAhead) {
  // The momentum buffer v is 2, 0, 4, so the Nesterov updates g + v/2 are 3, -1, 6.
  EXPECT_EQ(sequence(sgd(0.5, true), 0.5, 4, {2, -1, 4}), (std::vector<float>{2.5, 3, 0}));
}

TEST(Sgd, WeightDecayIsPartOfTheGradient) {
  // Gradients with weight decay, g + x/4: 2 + 4/4 = 3, then 2 + 2.5/4 = 2.625.
  EXPECT_EQ(sequence(sgd(0, false, 0.25), 0.5, 4, {2, 2}), (std::vector<float>{2.5, 1.1875}));
  // With momentum, the buffer is 3, then 0.5 * 3 + 2.625 = 4.125.
  EXPECT_EQ(sequence(sgd(0.5, false, 0.25), 0.5, 4, {2, 2}), (std::vector<float>{2.5, 0.4375}));
}

TEST(AdamW, MatchesPublishedRecurrence) {
  // fp64 reference from the paper: moments, bias correction and decoupled weight decay.
  const auto options = adamw(0.1);
  const std::vector<float> gradients = {0.5f, -2, 0.25f, 1, 1, -3};
  double x = 1.5, m = 0, v = 0;
  std::vector<double> expected;
  for (std::size_t t = 1; t <= gradients.size(); ++t) {
    const double g = gradients[t - 1];
    x -= 0.01 * 0.1 * x;
    m = 0.9 * m + 0.1 * g;
    v = 0.999 * v + 0.001 * g * g;
    x -= 0.01 * (m / (1 - std::pow(0.9, t))) / (std::sqrt(v / (1 - std::pow(0.999, t))) + 1e-8);
    expected.push_back(x);
  }
  const auto seen = sequence(options, 0.01, 1.5f, gradients);
  for (std::size_t i = 0; i < seen.size(); ++i) EXPECT_NEAR(seen[i], expected[i], 1e-6) << i;
}

TEST(AdamW, FirstStepEqualsLearningRate) {
  for (const float g : {1e-4f, 1.0f, 1e4f}) EXPECT_NEAR(sequence(adamw(), 0.125, 1, {g})[0], 0.875, 1e-4);
}

class Checkpoint : public testing::TestWithParam<OptimizerOptions> {};

TEST_P(Checkpoint, RangeUpdatesMatchFullUpdate) {
  constexpr std::size_t kCount = 100;
  Stream stream;
  Random random(4, Purpose::test);
  auto whole = make_optimizer(GetParam(), kCount), parts = make_optimizer(GetParam(), kCount);
  ASSERT_TRUE(whole && parts);
  std::vector<float> one(kCount, 1.0f), other = one, gradient(kCount);
  for (int step = 0; step < 5; ++step) {
    for (float& g : gradient) g = static_cast<float>(random.normal());
    (*whole)->begin(0.01);
    (*whole)->apply(stream, 0, gradient, one);
    (*parts)->begin(0.01);
    for (const auto& [begin, end] : {std::pair<std::size_t, std::size_t>{70, 100}, {0, 33}, {33, 70}})
      (*parts)->apply(stream, begin, std::span(gradient).subspan(begin, end - begin),
                      std::span(other).subspan(begin, end - begin));
  }
  EXPECT_EQ(one, other);
}

TEST_P(Checkpoint, ResumesBitwiseIdentically) {
  constexpr std::size_t kCount = 1000;
  Stream stream;
  Random random(3, Purpose::test);
  const auto step = [&](Optimizer& optimizer, std::vector<float>& model, Random& from) {
    std::vector<float> gradient(kCount);
    for (float& g : gradient) g = static_cast<float>(from.normal());
    optimizer.begin(0.01);
    optimizer.apply(stream, 0, gradient, model);
  };
  auto straight = make_optimizer(GetParam(), kCount), resumed = make_optimizer(GetParam(), kCount);
  ASSERT_TRUE(straight && resumed);
  std::vector<float> model(kCount, 1.0f);
  for (int i = 0; i < 5; ++i) step(**straight, model, random);
  const SavedState saved(**straight);
  const StateReader reader = saved.reader();
  ASSERT_TRUE((*resumed)->load(reader));
  std::vector<float> copy = model;
  Random fork = random;
  for (int i = 0; i < 5; ++i) {
    step(**straight, model, random);
    step(**resumed, copy, fork);
  }
  EXPECT_EQ(model, copy);
}

TEST_P(Checkpoint, TruncatedStateIsRejected) {
  auto optimizer = make_optimizer(GetParam(), 4);
  const SavedState saved(**optimizer);
  for (const StateReader& reader : saved.truncated()) EXPECT_FALSE((*optimizer)->load(reader));
}

INSTANTIATE_TEST_SUITE_P(Optimizer, Checkpoint,
                         testing::Values(sgd(), sgd(0.9), sgd(0.9, true, 1e-4), adamw(), adamw(0.1)));

TEST(Optimizer, RejectsIncompatibleState) {
  const SavedState saved(**make_optimizer(sgd(0.9), 4));
  const StateReader reader = saved.reader();
  expect_failure((*make_optimizer(adamw(), 4))->load(reader), Errc::invalid_argument,
                 {"different optimizer"});
  expect_failure((*make_optimizer(sgd(0.9), 5))->load(reader), Errc::invalid_argument, {"4 parameters", "5"});
  expect_failure((*make_optimizer(sgd(), 4))->load(reader), Errc::invalid_argument, {"momentum"});
}

TEST(Optimizer, BadOptionsAreRejected) {
  const auto with = [](auto change) {
    OptimizerOptions options;
    change(options);
    return make_optimizer(options, 1);
  };
  expect_failure(with([](auto& o) { o.name = "adam"; }), Errc::invalid_argument, {"'adam'", "sgd, adamw"});
  expect_failure(with([](auto& o) { o.learning_rate = 0; }), Errc::invalid_argument, {"learning_rate is 0"});
  expect_failure(with([](auto& o) { o.learning_rate = NAN; }), Errc::invalid_argument,
                 {"learning_rate is nan"});
  expect_failure(with([](auto& o) { o.momentum = 1; }), Errc::invalid_argument, {"momentum is 1", "[0, 1)"});
  expect_failure(with([](auto& o) { o.nesterov = true; }), Errc::invalid_argument, {"requires momentum"});
  expect_failure(with([](auto& o) { o.weight_decay = -1; }), Errc::invalid_argument, {"weight_decay is -1"});
  expect_failure(with([](auto& o) { o.name = "adamw", o.momentum = 0.9; }), Errc::invalid_argument,
                 {"only to sgd"});
}

TEST(Schedule, ConstantIsThePeak) {
  for (const double epoch : {0.0, 1.5, 10.0}) EXPECT_EQ(learning_rate_at({}, 0.4, epoch, 10), 0.4);
}

TEST(Schedule, DecaysAtMilestones) {
  ScheduleOptions schedule;
  schedule.kind = "step";
  schedule.milestones = {3, 6};
  schedule.factor = 0.5;
  EXPECT_DOUBLE_EQ(learning_rate_at(schedule, 1, 2.99, 10), 1);
  EXPECT_DOUBLE_EQ(learning_rate_at(schedule, 1, 3, 10), 0.5);
  EXPECT_DOUBLE_EQ(learning_rate_at(schedule, 1, 9, 10), 0.25);
}

TEST(Schedule, CosineDecaysToZero) {
  const ScheduleOptions schedule{.kind = "cosine"};
  EXPECT_DOUBLE_EQ(learning_rate_at(schedule, 1, 0, 8), 1);
  EXPECT_DOUBLE_EQ(learning_rate_at(schedule, 1, 2, 8), 0.5 * (1 + std::sqrt(0.5)));
  EXPECT_DOUBLE_EQ(learning_rate_at(schedule, 1, 4, 8), 0.5);
  EXPECT_DOUBLE_EQ(learning_rate_at(schedule, 1, 8, 8), 0);
  EXPECT_DOUBLE_EQ(learning_rate_at(schedule, 1, 9, 8), 0) << "must stay constant after the last epoch";
}

TEST(Schedule, BadOptionsAreRejected) {
  const auto with = [](auto change) {
    ScheduleOptions schedule;
    change(schedule);
    return validate(schedule);
  };
  expect_failure(with([](auto& s) { s.kind = "cyclic"; }), Errc::invalid_argument,
                 {"'cyclic'", "constant, step, linear, cosine"});
  expect_failure(with([](auto& s) { s.kind = "step"; }), Errc::invalid_argument, {"requires milestones"});
  expect_failure(with([](auto& s) {
                   s.milestones = {3, 3};
                 }),
                 Errc::invalid_argument, {"milestone 2 is 3", "increasing"});
  expect_failure(with([](auto& s) { s.factor = 2; }), Errc::invalid_argument, {"factor is 2"});
}

}  // namespace
}  // namespace gossamer::optimizer_test
