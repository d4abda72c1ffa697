// Compares published methods that are expressed as configurations with their equations in fp64, over 60 steps
// on quadratics.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <functional>
#include <string>
#include <utility>
#include <vector>

#include "simulator/simulation.h"
#include "tests/simulator/runs.h"
#include "tests/simulator/wrong_mixer.h"
#include "topologies/topology_spec.h"

namespace gossamer::methods_test {
namespace {

using testing_support::describe;
using testing_support::must_simulate;
using testing_support::small_run;
using Vector64 = std::vector<double>;
using Models64 = std::vector<Vector64>;  // by peer

constexpr std::size_t kPeers = 8;
constexpr std::uint64_t kSteps = 60;
constexpr double kRate = 0.1;

RunConfig run_of(const std::string& family) {
  RunConfig run = small_run("d-psgd", family, kPeers, kSteps);
  run.trainer.task.noise = 0;
  run.trainer.optimizer.learning_rate = kRate;
  return run;
}

// a x + b y
Vector64 sum(double a, const Vector64& x, double b, const Vector64& y) {
  Vector64 z = x;
  for (std::size_t i = 0; i < x.size(); ++i) z[i] = a * x[i] + b * y[i];
  return z;
}

// fp64 reference of the peers' objectives and mixing matrices.
class Reference {
 public:
  explicit Reference(const RunConfig& run) : topology_(make_topology(run.topology).value()) {
    Stream stream;
    for (PeerId p = 0; p < kPeers; ++p) {
      const auto task = make_quadratic(run.trainer.task, 1, p, kPeers, run.seeds.batches).value();
      const std::size_t d = task->layout().size();
      centres_.emplace_back(task->local_optimum().begin(), task->local_optimum().end());
      if (p > 0) continue;
      std::vector<float> x(d), at_zero(d), g(d);
      task->loss_and_gradient(stream, x, 0, at_zero, nullptr);
      for (std::size_t i = 0; i < d; ++i) {  // recover the shared Hessian column by column
        std::fill(x.begin(), x.end(), 0.f);
        x[i] = 1;
        task->loss_and_gradient(stream, x, 0, g, nullptr);
        matrix_.emplace_back();
        for (std::size_t k = 0; k < d; ++k) matrix_[i].push_back(static_cast<double>(g[k]) - at_zero[k]);
      }
    }
  }

  Models64 start() const { return Models64(kPeers, Vector64(matrix_.size())); }

  void local_step(Models64& x) const {
    for (PeerId p = 0; p < kPeers; ++p) {
      const Vector64 off = sum(1, x[p], -1, centres_[p]);
      for (std::size_t i = 0; i < off.size(); ++i) x[p] = sum(1, x[p], -kRate * off[i], matrix_[i]);
    }
  }

  double mean_loss(const Models64& x) const {
    double loss = 0;
    for (PeerId p = 0; p < kPeers; ++p) {
      const Vector64 off = sum(1, x[p], -1, centres_[p]);
      for (std::size_t i = 0; i < off.size(); ++i)
        for (std::size_t k = 0; k < off.size(); ++k)
          loss += 0.5 * off[i] * matrix_[i][k] * off[k] / static_cast<double>(kPeers);
    }
    return loss;
  }

  Models64 mix(const Models64& x, Round round) const {
    Models64 y;
    for (PeerId p = 0; p < kPeers; ++p) {
      const Neighbourhood edges = topology_->at(round, p);
      y.push_back(sum(edges.self_weight, x[p], 0, x[p]));
      for (const Edge& edge : edges.in) y[p] = sum(1, y[p], edge.weight, x[edge.peer]);
    }
    return y;
  }

  static Vector64 mean(const Models64& x) {
    Vector64 all(x[0].size());
    for (const Vector64& one : x) all = sum(1, all, 1. / kPeers, one);
    return all;
  }

 private:
  std::unique_ptr<Topology> topology_;
  Models64 matrix_, centres_;
};

std::vector<std::vector<float>> trained(const RunConfig& run) {
  const auto outcome = must_simulate({.run = run});
  EXPECT_TRUE(outcome.good()) << describe(outcome);
  return outcome.models;
}

void expect_equal(const RunConfig& run, const Models64& wanted) {
  const auto models = trained(run);
  ASSERT_EQ(models.size(), wanted.size());
  double gap = 0, size = 0;
  for (std::size_t p = 0; p < wanted.size(); ++p)
    for (std::size_t i = 0; i < wanted[p].size(); ++i) {
      gap = std::max(gap, std::abs(models[p][i] - wanted[p][i]));
      size = std::max(size, std::abs(wanted[p][i]));
    }
  EXPECT_LT(gap, 1e-5);
  EXPECT_GT(size, 0.1) << "the test would be vacuous";
}

// Douillard et al. 2023: the outer optimizer is SGD with Nesterov momentum, as PyTorch computes it.
TEST(Methods, DiLoCo) {
  RunConfig run = run_of("complete");
  run.synchronization.local_steps = 5;
  run.outer = {.lr = 0.7, .momentum = 0.9, .nesterov = true};
  const Reference reference(run);
  Models64 x = reference.start();
  Vector64 global = x[0], buffer = x[0];
  for (std::uint64_t t = 1; t <= kSteps; ++t) {
    reference.local_step(x);
    if (t % 5 != 0) continue;
    const Vector64 gradient = sum(1, global, -1, Reference::mean(x));
    buffer = sum(0.9, buffer, 1, gradient);
    global = sum(1, global, -0.7, sum(1, gradient, 0.9, buffer));
    x.assign(kPeers, global);
  }
  expect_equal(run, x);
  run.topology = family_spec("ring", kPeers);  // the same method through all-reduce
  run.synchronization.average_every = 1;
  expect_equal(run, x);
}

// Kolehmainen et al. 2025: pairs exchange displacements and slow models.
TEST(Methods, NoLoCo) {
  RunConfig run = run_of("one-peer-hypercube");
  run.synchronization.local_steps = 4;
  run.outer = {.lr = 0.7, .momentum = 0.5, .pull = 0.7};
  const Reference reference(run);
  Models64 x = reference.start(), slow = x, buffer = x;
  for (std::uint64_t t = 1; t <= kSteps; ++t) {
    reference.local_step(x);
    if (t % 4 != 0) continue;
    Models64 moved;
    for (PeerId p = 0; p < kPeers; ++p) moved.push_back(sum(1, slow[p], -1, x[p]));
    const Models64 mean_moved = reference.mix(moved, t / 4 - 1), mean_slow = reference.mix(slow, t / 4 - 1);
    for (PeerId p = 0; p < kPeers; ++p) {
      buffer[p] = sum(0.5, buffer[p], -0.7, mean_moved[p]);
      buffer[p] = sum(1, buffer[p], 0.7, sum(1, mean_slow[p], -1, slow[p]));
      slow[p] = sum(1, slow[p], 1, buffer[p]);
    }
    x = slow;
  }
  expect_equal(run, x);
}

// p = phi - eta (phi - theta);  q = W p;  phi' = q + mu (q - q of the previous round)
TEST(Methods, GASLoC) {
  RunConfig run = run_of("random-regular");
  run.synchronization.local_steps = 3;
  run.outer = {.lr = 0.8, .momentum = 0.6, .nesterov = true};
  const Reference reference(run);
  Models64 x = reference.start(), slow = x, before = x;
  for (std::uint64_t t = 1; t <= kSteps; ++t) {
    reference.local_step(x);
    if (t % 3 != 0) continue;
    for (PeerId p = 0; p < kPeers; ++p) x[p] = sum(0.2, slow[p], 0.8, x[p]);
    const Models64 mixed = reference.mix(x, t / 3 - 1);
    for (PeerId p = 0; p < kPeers; ++p) slow[p] = sum(1.6, mixed[p], -0.6, before[p]);
    before = mixed;
    x = slow;
  }
  expect_equal(run, x);
}

// Wang et al., ICLR 2020, over D-PSGD: u = beta u + (x_0 - mean x_tau) / eta;  x_0 = x_0 - alpha eta u.
TEST(Methods, SlowMoOverGossip) {
  RunConfig run = run_of("random-regular");
  run.synchronization.average_every = 6;
  run.outer = {.lr = 0.9, .momentum = 0.5};
  const Reference reference(run);
  Models64 x = reference.start();
  Vector64 first = x[0], u = x[0];
  for (std::uint64_t t = 1; t <= kSteps; ++t) {
    reference.local_step(x);
    if (t % 6 != 0) {
      x = reference.mix(x, t - 1);
      continue;
    }
    u = sum(0.5, u, 1 / kRate, sum(1, first, -1, Reference::mean(x)));
    first = sum(1, first, -0.9 * kRate, u);
    x.assign(kPeers, first);
  }
  expect_equal(run, x);
}

// Chen et al., ICML 2021.
TEST(Methods, GossipPGA) {
  RunConfig run = run_of("random-regular");
  run.synchronization.average_every = 4;
  const Reference reference(run);
  Models64 x = reference.start();
  for (std::uint64_t t = 1; t <= kSteps; ++t) {
    reference.local_step(x);
    if (t % 4 == 0)
      x.assign(kPeers, Reference::mean(x));
    else
      x = reference.mix(x, t - 1);
  }
  expect_equal(run, x);
  run.synchronization.average_every = 1;  // after an average, all are bitwise identical
  const auto models = trained(run);
  for (PeerId p = 1; p < kPeers; ++p) EXPECT_EQ(models[p], models[0]);
}

// Li et al. 2019: I1 = 3 local steps, then I2 = 2 steps with an exchange each.
TEST(Methods, PdSgd) {
  RunConfig run = run_of("random-regular");
  run.synchronization.local_steps = 4;
  run.synchronization.mixing_steps = 2;
  const Reference reference(run);
  Models64 x = reference.start();
  Round round = 0;
  for (std::uint64_t t = 0; t < kSteps; ++t) {
    reference.local_step(x);
    if (t % 5 >= 3) x = reference.mix(x, round++);
  }
  expect_equal(run, x);
}

// Lin et al., ICLR 2020: large batches first, then local SGD.
TEST(Methods, PostLocalSgd) {
  RunConfig run = run_of("complete");
  run.synchronization.local_steps = 7;
  run.synchronization.local_sgd_start_step = 15;
  const Reference reference(run);
  Models64 x = reference.start();
  for (std::uint64_t t = 1; t <= kSteps; ++t) {
    reference.local_step(x);
    if (t <= 15 || (t - 15) % 7 == 0) x.assign(kPeers, Reference::mean(x));
  }
  expect_equal(run, x);
}

// Wang and Joshi, MLSys 2019: tau = ceil(tau_0 sqrt(F / F_0)).
TEST(Methods, AdaComm) {
  RunConfig run = run_of("complete");
  run.synchronization.local_steps = 6;
  run.trainer.adapt_every = 8;
  const Reference reference(run);
  Models64 x = reference.start();
  double first = 0, losses = 0;
  std::uint64_t since = 0, local = 6, exchanges = 0;
  for (std::uint64_t t = 1; t <= kSteps; ++t) {
    losses += reference.mean_loss(x);
    reference.local_step(x);
    if (++since == local) {
      x.assign(kPeers, Reference::mean(x));
      since = 0;
      ++exchanges;
    }
    if (t % 8 != 0) continue;
    if (first == 0) first = losses;
    const auto adapted = static_cast<std::uint64_t>(std::ceil(6 * std::sqrt(losses / first)));
    losses = 0;
    if (std::exchange(local, adapted) != adapted) since = 0;
  }
  EXPECT_LT(local, 6u);
  EXPECT_GT(exchanges, kSteps / 6);
  expect_equal(run, x);
}

TEST(Methods, BlockingAndDelayedHops) {
  constexpr Round kHops = 3;
  for (const char* family : {"one-peer-exponential", "ring"})
    for (const std::uint32_t blocking : {0u, 1u, 2u}) {
      RunConfig run = run_of(family);
      run.overlap = Overlap::delayed;
      run.mixing.options["hops"] = static_cast<double>(kHops);
      run.mixing.blocking_hops = blocking;
      const Reference reference(run);
      Models64 x = reference.start(), sent = x, mixed = x;
      const auto apply_delayed = [&] {
        for (PeerId p = 0; p < kPeers; ++p) x[p] = sum(1, x[p], 1, sum(1, mixed[p], -1, sent[p]));
      };
      for (Round t = 0; t < kSteps; ++t) {
        reference.local_step(x);
        apply_delayed();
        for (Round hop = 0; hop < blocking; ++hop) x = reference.mix(x, t * kHops + hop);
        sent = mixed = x;
        for (Round hop = blocking; hop < kHops; ++hop) mixed = reference.mix(mixed, t * kHops + hop);
      }
      apply_delayed();
      expect_equal(run, x);
    }
}

// The senders whose payloads were mixed.
using Received = std::vector<std::vector<std::vector<PeerId>>>;  // by peer and round
class RecordingMixer final : public testing_support::ForwardingMixer {
 public:
  RecordingMixer(std::unique_ptr<Mixer> inner, std::vector<std::vector<PeerId>>& received)
      : ForwardingMixer(std::move(inner)), received_(received) {}
  Result<Plan> mix(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals,
                   std::span<float> vector) override {
    received_.emplace_back();
    for (const Arrival& arrival : arrivals) received_.back().push_back(arrival.from);
    return inner_->mix(stream, info, arrivals, vector);
  }

 private:
  std::vector<std::vector<PeerId>>& received_;
};

// Luo et al., ASPLOS 2019: a peer averages its model with those that arrive in time.
TEST(Methods, Hop) {
  RunConfig run = run_of("complete");
  run.synchronization.backup_workers = 2;
  run.synchronization.max_lag = 3;
  Received received(kPeers);
  sim::SimulationSetup setup{.run = run};
  setup.network.compute = {.kind = sim::Delay::Kind::exponential,
                           .base = std::chrono::milliseconds(5),
                           .spread = std::chrono::milliseconds(10)};
  setup.wrap = [&](PeerId peer, std::unique_ptr<Mixer> mixer) -> std::unique_ptr<Mixer> {
    return std::make_unique<RecordingMixer>(std::move(mixer), received[peer]);
  };
  const auto outcome = must_simulate(setup);
  EXPECT_TRUE(outcome.good()) << describe(outcome);
  const Reference reference(run);
  Models64 x = reference.start();
  std::uint64_t missed = 0, dropped = 0;
  for (std::uint64_t t = 0; t < kSteps; ++t) {
    reference.local_step(x);
    const Models64 sent = x;
    for (PeerId p = 0; p < kPeers; ++p) {
      ASSERT_EQ(received[p].size(), kSteps);
      const auto& others = received[p][t];
      EXPECT_GE(others.size(), kPeers - 3);
      missed += kPeers - 1 - others.size();
      for (const PeerId other : others) x[p] = sum(1, x[p], 1, sent[other]);
      x[p] = sum(1 / static_cast<double>(others.size() + 1), x[p], 0, x[p]);
    }
  }
  for (PeerId p = 0; p < kPeers; ++p) {
    dropped += outcome.peers[p].dropped;
    for (std::size_t i = 0; i < x[p].size(); ++i) EXPECT_NEAR(outcome.models[p][i], x[p][i], 1e-5);
  }
  EXPECT_GT(missed, kSteps);
  EXPECT_EQ(dropped, missed) << "each missing payload came later";
}

// Dropping payloads from equally fast peers would bias the model towards those that are served first.
TEST(Methods, HopDropsNothingAtEqualSpeed) {
  RunConfig run = run_of("ring");
  run.synchronization.backup_workers = 1;
  run.trainer.task.dimension = 200'000;
  run.trainer.steps = 8;
  sim::SimulationSetup setup{.run = run};
  setup.network.compute = {.base = std::chrono::milliseconds(10)};
  setup.network.nic_bandwidth = 1e7;
  const auto outcome = must_simulate(setup);
  EXPECT_TRUE(outcome.good()) << describe(outcome);
  for (const auto& peer : outcome.peers) EXPECT_EQ(peer.dropped, 0u);
}

// Chen et al. 2016: the server averages the gradients that arrive in time, and all models stay identical.
TEST(Methods, ParameterServerBackupWorkers) {
  RunConfig run = run_of("star");
  run.algorithm = "parameter-server";
  run.synchronization.backup_workers = 2;
  sim::SimulationSetup setup{.run = run};
  setup.network.compute = {.kind = sim::Delay::Kind::exponential, .spread = std::chrono::milliseconds(10)};
  const auto waiting = [&](std::uint32_t backup) {
    setup.run.synchronization.backup_workers = backup;
    return must_simulate(setup);
  };
  const auto all = waiting(0), backup = waiting(2);
  EXPECT_TRUE(backup.good()) << describe(backup);
  for (PeerId p = 1; p < kPeers; ++p) EXPECT_EQ(backup.models[p], backup.models[0]);
  EXPECT_GT(backup.peers[0].dropped, kSteps / 2);
  EXPECT_LT(backup.seconds, 0.8 * all.seconds);
  EXPECT_LT(backup.loss, 1.1 * all.loss);
}

// Lin et al., ICLR 2018: momentum correction, factor masking, local clipping and sparsity warm-up.
TEST(Methods, DeepGradientCompression) {
  RunConfig run = run_of("complete");
  run.algorithm = "all-gather";
  run.compression = {.codec = CodecId::top_k, .ratio = 1. / 12};
  run.ratio_warmup = 40;
  run.mixing.options["momentum"] = 0.5;
  run.trainer.optimizer.clip = 3;
  const Reference reference(run);
  Models64 x = reference.start(), u = x, v = x;
  for (std::uint64_t t = 0; t < kSteps; ++t) {
    Models64 stepped = x, sent = reference.start();
    reference.local_step(stepped);
    for (PeerId p = 0; p < kPeers; ++p) {
      Vector64 gradient = sum(1 / kRate, x[p], -1 / kRate, stepped[p]);
      double square = 0;
      for (const double g : gradient) square += g * g;
      const double shorter = std::min(1., 3 / std::sqrt(kPeers * square));
      u[p] = sum(0.5, u[p], shorter, gradient);
      v[p] = sum(1, v[p], 1, u[p]);
      for (int kept = t < 10 ? 3 : 1; kept > 0; --kept) {
        const auto largest = std::max_element(v[p].begin(), v[p].end(),
                                              [](double a, double b) { return std::abs(a) < std::abs(b); });
        const auto i = static_cast<std::size_t>(largest - v[p].begin());
        sent[p][i] = std::exchange(v[p][i], 0.);
        u[p][i] = 0;
      }
    }
    x.assign(kPeers, sum(1, x[0], -kRate, Reference::mean(sent)));
  }
  expect_equal(run, x);
  const auto models = trained(run);
  for (PeerId p = 1; p < kPeers; ++p) EXPECT_EQ(models[p], models[0]);
}

TEST(OuterOptimizer, DefaultsAreIdentity) {
  RunConfig run = run_of("random-regular");
  run.synchronization.local_steps = 3;
  const auto plain = trained(run);
  run.outer = {.lr = 1, .momentum = 0};
  EXPECT_EQ(trained(run), plain);
  run.outer.lr = 0.5;
  EXPECT_NE(trained(run), plain);
}

// Layerwise overlap is bitwise identical, and delayed overlap converges to about the same model.
TEST(OuterOptimizer, SupportsOverlap) {
  RunConfig run = run_of("random-regular");
  run.trainer.task.tensors = 4;
  run.synchronization.local_steps = 4;
  run.outer = {.lr = 0.7, .momentum = 0.5};
  const auto plain = trained(run);
  run.bucket_mib = 1e-6;
  run.overlap = Overlap::layerwise;
  EXPECT_EQ(trained(run), plain);
  run.trainer.steps = 600;
  run.synchronization.average_every = 5;
  const auto there = trained(run);
  run.overlap = Overlap::delayed;
  const auto late = trained(run);
  for (std::size_t i = 0; i < there[0].size(); ++i) EXPECT_NEAR(late[0][i], there[0][i], 0.3) << i;
}

TEST(Methods, OptionsRoundTrip) {
  RunConfig run = run_of("ring");
  run.synchronization = {.backup_workers = 1,
                         .max_lag = 9,
                         .local_steps = 7,
                         .mixing_steps = 3,
                         .local_sgd_start_step = 11,
                         .average_every = 5};
  run.outer = {.lr = 0.7, .momentum = 0.5, .nesterov = true, .pull = 0.3};
  run.compression = {.codec = CodecId::top_k, .ratio = 0.1};
  run.ratio_warmup = 90;
  run.trainer.adapt_every = 13;
  run.trainer.time = std::chrono::minutes(90);
  run.trainer.optimizer.clip = 2.5;
  const auto back = parse_run_config(to_yaml(run), "run.yaml", {.environment = Environment{}});
  ASSERT_TRUE(back) << back.error().message;
  EXPECT_EQ(back->synchronization.backup_workers, 1u);
  EXPECT_EQ(back->synchronization.max_lag, 9u);
  EXPECT_EQ(back->synchronization.local_steps, 7u);
  EXPECT_EQ(back->synchronization.mixing_steps, 3u);
  EXPECT_EQ(back->synchronization.local_sgd_start_step, 11u);
  EXPECT_EQ(back->synchronization.average_every, 5u);
  EXPECT_EQ(back->outer.lr, 0.7);
  EXPECT_EQ(back->outer.momentum, 0.5);
  EXPECT_TRUE(back->outer.nesterov);
  EXPECT_EQ(back->outer.pull, 0.3);
  EXPECT_EQ(back->ratio_warmup, 90u);
  EXPECT_EQ(back->trainer.adapt_every, 13u);
  EXPECT_EQ(back->trainer.time, std::chrono::minutes(90));
  EXPECT_EQ(back->trainer.optimizer.clip, 2.5);
}

TEST(Synchronization, StepsAndExchangesAgree) {
  for (const std::uint64_t from : {0, 1, 7})
    for (const std::uint32_t local : {1u, 2u, 5u})
      for (const std::uint32_t mixing : {1u, 3u}) {
        const SynchronizationOptions synchronization{
            .local_steps = local, .mixing_steps = mixing, .local_sgd_start_step = from};
        std::uint64_t exchanges = 0;
        for (std::uint64_t step = 1; step < 60; ++step) {
          const bool wanted = step <= from || (step - from - 1) % (local - 1 + mixing) >= local - 1;
          ASSERT_EQ(synchronization.exchanges_after(step), wanted)
              << "step " << step << ": " << from << ", " << local << ", " << mixing;
          exchanges += wanted;
          EXPECT_EQ(synchronization.exchanges_in(step), exchanges);
          if (wanted) {
            EXPECT_EQ(synchronization.step_of(exchanges), step);
          }
        }
      }
}

}  // namespace
}  // namespace gossamer::methods_test
