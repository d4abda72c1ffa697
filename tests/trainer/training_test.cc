// Tests for Trainer, including convergence on real data.
#include "tests/base/saved_state.h"
#include "trainer/trainer.h"

#include <algorithm>
#include <cstdlib>
#include <cstring>

#include "tests/trainer/testing.h"
#include "trainer/partition.h"
#include "trainer/tasks.h"

namespace gossamer::training_test {
namespace {

struct Training {
  std::unique_ptr<Task> task;
  std::unique_ptr<Optimizer> optimizer;
  std::vector<float> model;
  std::unique_ptr<Trainer> trainer;
  Stream stream;

  Training(const TaskOptions& options, const Split& data, std::vector<std::uint32_t> shard, std::size_t batch,
           const OptimizerOptions& step, const ScheduleOptions& schedule, double epochs, std::uint64_t seed) {
    auto made = make_task(options, data, std::move(shard), batch, 0, 1, seed);
    if (!made) {
      ADD_FAILURE() << made.error().message;
      std::abort();
    }
    task = std::move(*made);
    optimizer = std::move(*make_optimizer(step, task->layout().size()));
    model.resize(task->layout().size());
    task->initialize(seed, model);
    trainer = std::make_unique<Trainer>(*task, *optimizer, step, schedule, epochs, stream, model);
  }
  void run(std::uint64_t steps) {
    for (std::uint64_t i = 0; i < steps; ++i) {
      trainer->compute_gradient();
      trainer->apply_gradient();
    }
  }
  Evaluation evaluate() { return task->evaluate(stream, model); }
};

OptimizerOptions momentum(double rate) {
  OptimizerOptions options;
  options.learning_rate = rate;
  options.momentum = 0.9;
  return options;
}

constexpr int kEpochs = 15;

Training digits_training(const Split& data, std::uint64_t seed) {
  ScheduleOptions cosine;
  cosine.kind = "cosine";
  return Training({}, data, all_indices(*data.train), 32, momentum(0.1), cosine, kEpochs, seed);
}

// Over seeds 1 to 10, the minimum accuracy was 96.4% and the median 97.8%.
TEST(Digits, MlpReachesTargetAccuracy) {
  for (const std::uint64_t seed : {1u, 2u, 3u}) {
    const auto data = load_data(digits(), seed);
    ASSERT_TRUE(data) << data.error().message;
    Training training = digits_training(*data, seed);
    EXPECT_LT(training.evaluate().accuracy, 0.4) << "accuracy before training";
    training.run(kEpochs * training.task->steps_per_epoch());
    const Evaluation result = training.evaluate();
    EXPECT_GE(result.accuracy, 0.965) << "seed " << seed;
    EXPECT_EQ(result.samples, data->test->samples);
  }
}

TEST(Digits, SoftmaxRegressionAndAdamWConverge) {
  const auto data = load_data(digits(), 1);
  ASSERT_TRUE(data) << data.error().message;
  TaskOptions logistic;
  logistic.kind = "logistic";
  Training linear(logistic, *data, all_indices(*data->train), 32, momentum(0.1), {}, 10, 1);
  linear.run(10 * linear.task->steps_per_epoch());
  EXPECT_GE(linear.evaluate().accuracy, 0.94);

  OptimizerOptions adamw;
  adamw.name = "adamw";
  adamw.learning_rate = 0.003;
  adamw.weight_decay = 0.01;
  ScheduleOptions cosine;
  cosine.kind = "cosine";
  Training adam({}, *data, all_indices(*data->train), 32, adamw, cosine, 10, 1);
  adam.run(10 * adam.task->steps_per_epoch());
  EXPECT_GE(adam.evaluate().accuracy, 0.965);
}

TEST(Digits, TrainingIsDeterminedBySeed) {
  const auto data = load_data(digits(), 1);
  ASSERT_TRUE(data) << data.error().message;
  Training one = digits_training(*data, 1), two = digits_training(*data, 1),
           other = digits_training(*data, 2);
  for (Training* training : {&one, &two, &other}) training->run(100);
  EXPECT_EQ(one.model, two.model);
  EXPECT_NE(one.model, other.model);
}

TEST(Trainer, ResumesBitwiseIdentically) {
  const Split data = synthetic_split(50, 6, 3);
  ScheduleOptions cosine;
  cosine.kind = "cosine";
  const auto make = [&] {
    return Training({}, data, all_indices(*data.train), 8, momentum(0.05), cosine, 10, 1);
  };
  Training straight = make(), resumed = make();
  straight.run(20);
  const SavedState saved(*straight.trainer);
  std::copy(straight.model.begin(), straight.model.end(), resumed.model.begin());
  const StateReader reader = saved.reader();
  ASSERT_TRUE(resumed.trainer->load(reader));
  EXPECT_EQ(resumed.trainer->steps(), 20u);
  EXPECT_EQ(resumed.trainer->learning_rate(), straight.trainer->learning_rate());
  straight.run(20);
  resumed.run(20);
  EXPECT_EQ(straight.model, resumed.model);

  for (const StateReader& cut : saved.truncated()) EXPECT_FALSE(resumed.trainer->load(cut));
}

TEST(Trainer, AppliesModifiedGradient) {
  const Split data = synthetic_split(50, 6, 3);
  OptimizerOptions plain;
  plain.learning_rate = 0.5;
  Training training({}, data, all_indices(*data.train), 8, plain, {}, 10, 1);
  const auto before = training.model;
  training.trainer->compute_gradient();
  std::fill(training.trainer->gradient().begin(), training.trainer->gradient().end(), 2.0f);
  training.trainer->apply_gradient();
  for (std::size_t i = 0; i < before.size(); ++i) ASSERT_EQ(training.model[i], before[i] - 1);
  EXPECT_EQ(training.trainer->steps(), 1u);
}

TEST(Trainer, UsesModifiedModel) {
  const Split data = synthetic_split(50, 6, 3);
  Training one({}, data, all_indices(*data.train), 8, momentum(0.1), {}, 10, 1),
      two({}, data, all_indices(*data.train), 8, momentum(0.1), {}, 10, 1);
  std::fill(one.model.begin(), one.model.end(), 0.0f);
  EXPECT_NE(one.trainer->compute_gradient(), two.trainer->compute_gradient());
}

TEST(Trainer, FollowsScheduleWithinEpoch) {
  const Split data = synthetic_split(40, 6, 3);  // 5 batches of 8 per epoch
  const ScheduleOptions schedule{.kind = "step", .milestones = {1.5}, .factor = 0.25};
  Training training({}, data, all_indices(*data.train), 8, momentum(1), schedule, 10, 1);
  for (int step = 0; step < 12; ++step) {
    EXPECT_DOUBLE_EQ(training.trainer->learning_rate(), step < 8 ? 1 : 0.25);
    training.run(1);
  }
}

TEST(TrainerDeathTest, RejectsApplyingGradientTwice) {
  const Split data = synthetic_split(40, 6, 3);
  Training training({}, data, all_indices(*data.train), 8, momentum(0.1), {}, 10, 1);
  training.run(1);
  EXPECT_DEATH(training.trainer->apply_gradient(), "must be called first");
}

// UCI Statlog heart dataset in LIBSVM format: 270 samples, 13 features, labels -1 and +1.
TEST(HeartScale, LogisticRegressionConverges) {
  const char* directory = std::getenv("GOSSAMER_DATA");
  if (directory == nullptr)
    GTEST_SKIP() << "set GOSSAMER_DATA to a directory that contains LIBSVM's heart_scale";
  DataOptions options;
  options.format = "libsvm";
  options.file = std::string(directory) + "/heart_scale";
  const auto data = load_data(options, 1);
  ASSERT_TRUE(data) << data.error().message;
  EXPECT_EQ(data->train->samples + data->test->samples, 270u);
  EXPECT_EQ(data->train->features, 13u);
  EXPECT_EQ(data->train->label_values, (std::vector<double>{-1, 1}));
  TaskOptions logistic;
  logistic.kind = "logistic";
  OptimizerOptions plain;
  plain.learning_rate = 0.1;
  Training training(logistic, *data, all_indices(*data->train), 16, plain, {}, 50, 1);
  training.run(50 * training.task->steps_per_epoch());
  EXPECT_GE(training.evaluate().accuracy, 0.77);
}

TEST(Trainers, ShareScheduleWithUnevenShards) {
  const auto data = load_data(digits(), 1);
  ASSERT_TRUE(data) << data.error().message;
  PartitionOptions skewed;
  skewed.scheme = "dirichlet";
  skewed.alpha = 0.1;
  skewed.min_samples = 20;
  constexpr std::size_t kPeers = 4, kBatch = 16;
  const auto shards = partition(*data->train, skewed, kPeers, 1);
  ASSERT_TRUE(shards) << shards.error().message;
  const double per_epoch = static_cast<double>(data->train->samples) / (kPeers * kBatch);
  ScheduleOptions cosine;
  cosine.kind = "cosine";
  const OptimizerOptions step = momentum(0.1);
  const double epochs = 2;
  const auto steps = static_cast<std::uint64_t>(epochs * per_epoch);

  std::vector<std::uint64_t> local;
  std::vector<std::vector<double>> rates(kPeers);
  for (PeerId peer = 0; peer < kPeers; ++peer) {
    auto task = make_task({}, *data, (*shards)[peer], kBatch, peer, kPeers, 1);
    ASSERT_TRUE(task) << task.error().message;
    local.push_back((*task)->steps_per_epoch());
    auto optimizer = make_optimizer(step, (*task)->layout().size());
    std::vector<float> model((*task)->layout().size());
    (*task)->initialize(1, model);
    Stream stream;
    Trainer trainer(**task, **optimizer, step, cosine, epochs, stream, model, per_epoch);
    for (std::uint64_t i = 0; i < steps; ++i) {
      rates[peer].push_back(trainer.learning_rate());
      trainer.compute_gradient();
      trainer.apply_gradient();
    }
  }
  EXPECT_NE(*std::min_element(local.begin(), local.end()), *std::max_element(local.begin(), local.end()))
      << "the partition must be uneven";
  for (PeerId peer = 1; peer < kPeers; ++peer) EXPECT_EQ(rates[peer], rates[0]);
  EXPECT_EQ(rates[0].front(), 0.1);
  EXPECT_LT(rates[0].back(), 0.001) << "the schedule must end with the run";
}

}  // namespace
}  // namespace gossamer::training_test
