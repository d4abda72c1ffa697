// Runs peers of libgossamer on threads. Each pulls its model towards a target that depends on its rank.
#include <gmock/gmock.h>
#include <gossamer/peer.h>
#include <gtest/gtest.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <cmath>
#include <csignal>
#include <cstdio>
#include <filesystem>
#include <latch>
#include <numeric>
#include <thread>

#include "base/random.h"
#include "base/reserved_port.h"
#include "gossip/algorithms.h"
#include "kernels/buffer.h"
#include "kernels/cuda/cuda.h"
#include "tests/base/timeout_scale.h"

namespace gossamer {
namespace {

using ::testing::HasSubstr;
using Settings = std::vector<std::pair<std::string, std::string>>;
using Floats = std::vector<float>;

constexpr std::size_t kWeights = 48, kBiases = 16, kSize = kWeights + kBiases;
constexpr float kLr = 0.125f;

float target(std::size_t rank, std::size_t i) { return static_cast<float>(rank * 2 + i % 7); }

enum class Storage { consecutive, separate, gpu };

// A model with two parameters, a buffer, a momentum and a counter.
class Program {
 public:
  explicit Program(const PeerOptions& options, Storage storage = Storage::separate)
      : stream_(storage == Storage::gpu ? make_cuda_stream(0).value() : nullptr),
        gap_(storage == Storage::consecutive ? 0 : 64),
        peer(options) {
    write(parameters_, Floats(kSize, 1 + static_cast<float>(peer.rank())));
    model.parameters = {{"weight", pointers(parameters_)[0], {6, 8}},
                        {"bias", pointers(parameters_)[1], {kBiases}}};
    model.buffers = {{"statistic", statistic_.span().data(), {}}};
    model.moments = {{"m.weight", pointers(moment_)[0], {6, 8}}, {"m.bias", pointers(moment_)[1], {kBiases}}};
    model.save_state = [this] { return std::to_string(counter); };
    model.load_state = [this](std::string_view state, bool own) {
      counter = std::stoul(std::string(state));
      loaded_own = own;
    };
    if (stream_) model.device = 0;
  }

  void step() {
    Floats x = parameters(), gradient(kSize), m = moment();
    for (std::size_t i = 0; i < kSize; ++i) gradient[i] = x[i] - target(peer.rank(), i);
    write(gradient_, gradient);
    for (const std::size_t index : {0, 1}) peer.gradient_ready(index, pointers(gradient_)[index], kLr);
    if (max_norm)
      norms.push_back(peer.clip_grad_norm(pointers(gradient_), kLr, *max_norm));
    else
      peer.reduce_gradients(pointers(gradient_), kLr);
    gradient = read(gradient_);
    if (scales) scales->push_back(peer.lr_scale(0.9));
    for (std::size_t i = 0; i < kSize; ++i) x[i] -= kLr * (m[i] = momentum * m[i] + gradient[i]);
    write(parameters_, x);
    write(moment_, m);
    const float statistic = static_cast<float>(peer.rank());
    from_host<float>(stream_.get(), {&statistic, 1}, statistic_.span());
    synchronize();
    peer.end_step(kLr, 1);
    ++counter;
  }

  Floats train(std::uint64_t steps) {
    peer.join(model);
    while (peer.next_step(steps)) step();
    peer.finish();
    return parameters();
  }

  Floats parameters() { return read(parameters_); }
  Floats moment() { return read(moment_); }
  float statistic() { return download(statistic_)[0]; }

 private:
  std::vector<void*> pointers(Buffer<float>& buffer) const {
    return {buffer.span().data(), buffer.span().data() + kWeights + gap_};
  }
  void synchronize() { EXPECT_TRUE(!stream_ || stream_->finish()); }
  Floats download(Buffer<float>& buffer) {
    if (stream_) stream_->wait_for_stream(nullptr);
    const OnHost<float> values(stream_.get(), buffer.span());
    return {values.span().begin(), values.span().end()};
  }
  Floats read(Buffer<float>& buffer) {
    Floats values = download(buffer);
    values.erase(values.begin() + kWeights, values.end() - kBiases);
    return values;
  }
  void write(Buffer<float>& buffer, Floats values) {
    values.insert(values.begin() + kWeights, gap_, NAN);
    from_host<float>(stream_.get(), values, buffer.span());
    synchronize();
  }

  const std::unique_ptr<DeviceStream> stream_;
  const std::size_t gap_;
  Buffer<float> parameters_{stream_.get(), kSize + gap_}, gradient_{stream_.get(), kSize + gap_},
      moment_{stream_.get(), kSize + gap_}, statistic_{stream_.get(), 1};

 public:
  Model model;
  Peer peer;
  float momentum = 0;
  std::optional<double> max_norm;
  std::vector<double> norms;                  // of each step that has clipped
  std::optional<std::vector<double>> scales;  // if set, receives the multiplier of each step
  std::uint64_t counter = 0;
  std::optional<bool> loaded_own;
};

void run_peers(std::size_t peers, const Settings& settings, const std::function<void(PeerOptions)>& body) {
  ::setenv("GOSSAMER_LOG", "error", 0);
  const ReservedPort port = reserve_port().value();
  std::vector<std::jthread> threads;
  for (std::size_t rank = 0; rank < peers; ++rank)
    threads.emplace_back([&, rank] {
      try {
        body({.settings = settings,
              .output_dir = std::nullopt,
              .rank = rank,
              .world_size = peers,
              .rendezvous = "127.0.0.1:" + std::to_string(port.number)});
      } catch (const std::exception& error) {
        ADD_FAILURE() << "peer " << rank << ": " << error.what();
      }
    });
}

// Returns the final model, which must be equal on all peers.
Floats train(const Settings& settings, Storage storage, std::size_t peers = 2, std::uint64_t steps = 8) {
  std::vector<Floats> results(peers);
  run_peers(peers, settings,
            [&](PeerOptions options) { results[*options.rank] = Program(options, storage).train(steps); });
  EXPECT_THAT(results, ::testing::Each(results[0]));
  return results[0];
}

// Gradient descent on the mean of the peers' losses, from rank 0's model.
auto is_gradient_descent(std::size_t peers, int steps) {
  Floats expected;
  for (std::size_t i = 0; i < kSize; ++i) {
    const double optimum = (target(0, i) + target(peers - 1, i)) / 2;
    expected.push_back(static_cast<float>(optimum + (1 - optimum) * std::pow(1 - kLr, steps)));
  }
  return ::testing::Pointwise(::testing::FloatNear(1e-4f), expected);
}

void expect_error(ErrorCode code, const std::string& text, const std::function<void()>& call) {
  try {
    call();
    ADD_FAILURE() << "no exception; expected: " << text;
  } catch (const Exception& error) {
    EXPECT_EQ(error.code(), code) << error.what();
    EXPECT_THAT(error.what(), HasSubstr(text));
  }
}

class PeerTest : public ::testing::Test {
 protected:
  ~PeerTest() override { std::filesystem::remove_all(directory_); }
  const std::string directory_ = ::testing::TempDir() + "gossamer-library-" + std::to_string(::getpid());
};

// Two nodes of two processes. On the emulated GPU, they use the fake NCCL of tests/runtime/node. Threads
// would share the default stream, so these tests fork, which must happen before the program has used the GPU.
class PeerInANode : public PeerTest, public ::testing::WithParamInterface<Storage> {
 protected:
  void run_nodes(const Settings& settings, const std::function<void(Program&)>& body,
                 const std::string& checkpoint_dir = {}) {
    ::setenv("GOSSAMER_LOG", "error", 0);
    const ReservedPort port = reserve_port().value();
    std::fflush(nullptr);
    std::array<pid_t, 4> processes;
    for (std::size_t rank = 0; rank < processes.size(); ++rank) {
      if ((processes[rank] = ::fork()) != 0) continue;
      ::alarm(static_cast<unsigned>(120 * kTimeoutScale));
      try {
        Program program({.settings = settings,
                         .output_dir = std::nullopt,
                         .checkpoint_dir = checkpoint_dir,
                         .rank = rank,
                         .world_size = processes.size(),
                         .rendezvous = "127.0.0.1:" + std::to_string(port.number),
                         .node_size = 2},
                        GetParam());
        body(program);
      } catch (const std::exception& error) {
        ADD_FAILURE() << "process " << rank << ": " << error.what();
      }
      std::fflush(nullptr);
      ::_exit(HasFailure() ? 1 : 0);
    }
    for (const pid_t process : processes) {
      int status = -1;
      ::waitpid(process, &status, 0);
      EXPECT_EQ(status, 0);
    }
  }
};
INSTANTIATE_TEST_SUITE_P(Storages, PeerInANode,
                         ::testing::Values(Storage::consecutive, Storage::separate, Storage::gpu));

TEST_P(PeerInANode, FollowsGradientDescentOverAllProcesses) {
  for (const char* algorithm : {"all-reduce", "d-psgd", "choco-sgd"})
    run_nodes({{"algorithm", algorithm}}, [&](Program& program) {
      EXPECT_THAT(program.train(8), is_gradient_descent(4, 8)) << algorithm;
      EXPECT_EQ(program.statistic(), algorithm == std::string("all-reduce") ? 0 : 1.5f) << algorithm;
    });
}

// The mean gradient points away from the mean target, so each clipped step covers the same distance. The
// nodes' own gradients are about a third shorter and longer than that mean.
TEST_P(PeerInANode, ClipsByTheNormOfTheMeanGradient) {
  constexpr int kSteps = 12;
  double distance = 0;
  for (std::size_t i = 0; i < kSize; ++i)
    distance = std::hypot(distance, (target(0, i) + target(3, i)) / 2 - 1);
  const std::pair<Settings, double> cases[] = {
      {{{"algorithm", "all-reduce"}}, 1e-5},
      {{{"algorithm", "d-psgd"}, {"exact_steps", "3"}}, 0.03},
      {{{"algorithm", "gradient-tracking"}, {"exact_steps", "3"}}, 0.03},
  };
  for (const auto& [settings, tolerance] : cases) {
    run_nodes(settings, [distance, relative = tolerance](Program& program) {
      program.max_norm = 1;
      double moved = 0;
      for (const float weight : program.train(kSteps)) moved = std::hypot(moved, weight - 1);
      EXPECT_NEAR(moved / (kSteps * kLr), 1, relative);
      for (int step = 0; step < kSteps; ++step)
        EXPECT_NEAR(program.norms.at(step) / (distance - step * kLr), 1, relative) << "step " << step;
    });
  }
}

// Between exchanges, a node descends on the mean of its own two losses.
TEST_P(PeerInANode, AveragesWithinTheNodeInLocalSteps) {
  run_nodes({{"algorithm", "d-psgd"}, {"synchronization.local_steps", "4"}}, [](Program& program) {
    program.peer.join(program.model);
    while (program.peer.next_step(1)) program.step();
    const std::size_t first = program.peer.rank() / 2 * 2;
    Floats expected;
    for (std::size_t i = 0; i < kSize; ++i)
      expected.push_back(1 - kLr * (1 - (target(first, i) + target(first + 1, i)) / 2));
    EXPECT_EQ(program.parameters(), expected);
    program.peer.finish();
  });
}

TEST_P(PeerInANode, AverageCountsProcesses) {
  run_nodes({{"algorithm", "d-psgd"}}, [](Program& program) {
    Peer& peer = program.peer;
    peer.join(program.model);
    EXPECT_EQ(peer.world_size(), 4u);
    float value = static_cast<float>(peer.rank());
    peer.average(&value, 1);
    EXPECT_EQ(value, 1.5f);
    peer.finish();
  });
}

TEST_P(PeerInANode, ResumesBitwise) {
  const Settings settings = {{"algorithm", "choco-sgd"}, {"checkpoint.every", "5 steps"}};
  using Models = std::array<std::array<float, kSize>, 4>;
  Models& straight = *static_cast<Models*>(
      ::mmap(nullptr, sizeof(Models), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0));
  run_nodes(
      settings,
      [&](Program& program) { std::ranges::copy(program.train(8), straight[program.peer.rank()].begin()); },
      directory_ + "/straight");
  run_nodes(
      settings, [&](Program& program) { program.train(5); }, directory_ + "/resumed");
  run_nodes(
      settings,
      [&](Program& program) {
        EXPECT_THAT(program.train(8), ::testing::ElementsAreArray(straight[program.peer.rank()]));
        EXPECT_EQ(program.loaded_own, true);
      },
      directory_ + "/resumed");
}

TEST_P(PeerInANode, AbortEndsAllProcesses) {
  run_nodes({{"algorithm", "d-psgd"}}, [](Program& program) {
    if (program.peer.rank() != 1) {
      EXPECT_THROW(program.train(8), Exception);
      return;
    }
    program.peer.join(program.model);
    while (program.peer.next_step(2)) program.step();
    program.peer.abort("out of data");
  });
}

TEST_F(PeerTest, RejectsUnusableNodes) {
  PeerOptions options{.rank = 0, .world_size = 3, .rendezvous = "127.0.0.1:1", .node_size = 2};
  expect_error(ErrorCode::invalid_argument, "cannot divide 3 processes", [&] { Peer peer(options); });
  options.world_size = 4;
  std::array<std::uint16_t, 8> weights{};
  expect_error(ErrorCode::invalid_argument, "a node requires float32", [&] {
    Peer(options).join({.parameters = {{"weight", weights.data(), {8}, DataType::bfloat16}}});
  });
  for (const Settings& settings :
       {Settings{{"membership", "elastic"}}, Settings{{"algorithm", "clipped-gossip"}},
        Settings{{"algorithm", "d-psgd"}, {"overlap", "layerwise"}}}) {
    options.settings = settings;
    expect_error(ErrorCode::invalid_argument, "with nodes as peers", [&] { Peer peer(options); });
  }
}

TEST_F(PeerTest, AverageFollowsGradientDescent) {
  for (const Settings& settings : std::vector<Settings>{
           {{"algorithm", "d-psgd"}, {"topology", "ring"}},
           {{"algorithm", "choco-sgd"}},
           {{"algorithm", "gradient-tracking"}},
           {{"algorithm", "choco-sgd"}, {"exact_steps", "4"}},
           {{"algorithm", "all-reduce"}},
           {{"algorithm", "all-reduce"}, {"overlap", "layerwise"}, {"bucket_mib", "0.00005"}}}) {
    SCOPED_TRACE(::testing::PrintToString(settings));
    EXPECT_THAT(train(settings, Storage::separate, 4), is_gradient_descent(4, 8));
  }
}

TEST_F(PeerTest, ExactStartAveragesGradients) {
  run_peers(2, {}, [](PeerOptions options) {
    Program program(options);
    program.peer.join(program.model);
    ASSERT_TRUE(program.peer.next_step(1));
    program.step();
    for (std::size_t i = 0; i < kSize; ++i)
      EXPECT_FLOAT_EQ(program.moment()[i], 1 - (target(0, i) + target(1, i)) / 2);
    program.peer.finish();
  });
}

TEST_F(PeerTest, ExactAveragesOverlapWithTheBackwardPass) {
  constexpr std::size_t kLayer = 600'000;
  for (const char* algorithm : {"auto", "all-reduce"})
    run_peers(2, {{"algorithm", algorithm}}, [](PeerOptions options) {
      Peer peer(options);
      std::vector<Floats> weights(2, Floats(kLayer));
      peer.join(
          {.parameters = {{"first", weights[0].data(), {kLayer}}, {"last", weights[1].data(), {kLayer}}}});
      while (peer.next_step(2)) {
        const auto rank = static_cast<float>(peer.rank());
        Floats first(kLayer, NAN), last(kLayer, 2 * rank);
        const std::uint64_t before = peer.metrics().bytes_sent;
        peer.gradient_ready(1, last.data(), kLr);
        while (peer.metrics().bytes_sent < before + kLayer) std::this_thread::yield();
        first.assign(kLayer, 4 * rank);
        peer.gradient_ready(0, first.data(), kLr);
        peer.reduce_gradients({first.data(), last.data()}, kLr);
        EXPECT_TRUE(first == Floats(kLayer, 2) && last == Floats(kLayer, 1));
        peer.end_step(kLr);
      }
      peer.finish();
    });
}

TEST_F(PeerTest, EveryAlgorithmTreatsSeparateTensorsAsOneVector) {
  for (const Algorithm& algorithm : algorithms()) {
    SCOPED_TRACE(algorithm.name);
    const Settings settings = {{"algorithm", std::string(algorithm.name)}};
    const Floats separate = train(settings, Storage::separate);
    EXPECT_NE(separate, Floats(kSize, 1));
    if (!algorithm.asynchronous) {
      EXPECT_EQ(separate, train(settings, Storage::consecutive));
    }
  }
}

TEST_F(PeerTest, GpuMatchesHost) {
  if (const auto devices = make_cuda_stream(0); !devices) GTEST_SKIP() << devices.error().message;
  for (const char* algorithm : {"d-psgd", "choco-sgd", "all-reduce"}) {
    const Floats expected = train({{"algorithm", algorithm}}, Storage::separate);
    run_peers(2, {{"algorithm", algorithm}, {"transport.gpu_memory", "staged"}}, [&](PeerOptions options) {
      options.checkpoint_dir = directory_ + "/" + algorithm;
      {
        Program first(options, Storage::gpu);
        first.peer.join(first.model);
        while (first.peer.next_step(3)) first.step();
        first.peer.save_checkpoint(options.checkpoint_dir);
        float value = static_cast<float>(*options.rank);
        first.peer.average(&value, 1);
        EXPECT_EQ(value, 0.5f);
        first.peer.finish();
      }
      Program second(options, Storage::gpu);
      EXPECT_EQ(second.train(8), expected) << algorithm;
      EXPECT_EQ(second.loaded_own, true);
    });
  }
}

TEST_F(PeerTest, MixesBfloat16InPlace) {
  run_peers(2, {{"algorithm", "d-psgd"}}, [](PeerOptions options) {
    constexpr std::uint16_t kOne = 0x3f80, kTwo = 0x4000, kThree = 0x4040;
    std::uint16_t value = kOne;
    Peer peer(options);
    peer.join({.parameters = {{"x", &value, {1}, DataType::bfloat16}}});
    while (peer.next_step(1)) {
      value = peer.rank() == 0 ? kOne : kThree;
      peer.end_step(kLr);
    }
    EXPECT_EQ(value, kTwo);
    peer.finish();
  });
}

// The mean of Adam's updates has the size that one process gets, for a clean and for a noisy tensor.
TEST_F(PeerTest, AdamMovesEachTensorAsFarAsWithAveragedGradients) {
  constexpr std::size_t kPeers = 4, kEach = 256, kSteps = 200;
  const auto train = [](Peer* peer) {
    constexpr double kRate = 1e-3, kBeta2 = 0.95;
    Floats x(2 * kEach), gradient(x.size()), v(x.size());
    Random random(1, Purpose::test);
    if (peer) peer->join({.parameters = {{"clean", &x[0], {kEach}}, {"noisy", &x[kEach], {kEach}}}});
    for (std::size_t step = 1; peer ? peer->next_step(kSteps) : step <= kSteps; ++step) {
      std::ranges::fill(gradient, 0.3f);
      for (std::size_t i = kEach; i < x.size(); ++i)
        for (std::size_t rank = 0; rank < kPeers; ++rank)
          gradient[i] += static_cast<float>(random.normal() * (peer ? rank == peer->rank() : 1. / kPeers));
      AdamSettings settings{1, kBeta2};
      if (peer) {
        peer->reduce_gradients({&gradient[0], &gradient[kEach]}, kRate);
        settings = peer->adam_settings(kBeta2, 0);
        peer->begin_update(0);
      }
      const double correction = 1 - std::pow(settings.beta2, static_cast<double>(step));
      for (std::size_t i = 0; i < x.size(); ++i) {
        v[i] += static_cast<float>(1 - settings.beta2) * (gradient[i] * gradient[i] - v[i]);
        x[i] -= static_cast<float>(settings.lr_scale * kRate * gradient[i] / std::sqrt(v[i] / correction));
      }
      if (peer) peer->end_step(kRate);
    }
    if (peer) peer->finish();
    const auto middle = x.begin() + kEach;
    return std::pair(std::accumulate(x.begin(), middle, 0.), std::accumulate(middle, x.end(), 0.));
  };
  const auto expected = train(nullptr);
  run_peers(kPeers, {{"algorithm", "auto"}}, [&](PeerOptions options) {
    Peer peer(options);
    const auto [clean, noisy] = train(&peer);
    EXPECT_NEAR(clean / expected.first, 1, 0.01);
    EXPECT_NEAR(noisy / expected.second, 1, 0.05);
  });
}

// The peers' gradients are 3 and -1. On its own, each Adam would make a step of the same size.
TEST_F(PeerTest, SharedSecondMomentsRepairSkewedGradients) {
  run_peers(2, {{"algorithm", "auto"}, {"exact_steps", "0"}}, [](PeerOptions options) {
    constexpr double kRate = 1e-3;
    Floats x(64 * 64);
    Floats v(x.size());
    Floats gradient(x.size());
    Peer peer(options);
    peer.join({.parameters = {{"matrix", x.data(), {64, 64}}}});
    Random random(peer.rank(), Purpose::test);
    while (peer.next_step(200)) {
      for (float& value : gradient)
        value = static_cast<float>((peer.rank() == 0 ? 3 : -1) * (1 + 0.1 * random.normal()));
      peer.reduce_gradients({gradient.data()}, kRate);
      const auto [scale, beta2] = peer.adam_settings(0.999, 0);
      const double correction = 1 - std::pow(beta2, static_cast<double>(peer.steps() + 1));
      for (std::size_t i = 0; i < x.size(); ++i) {
        v[i] += static_cast<float>(1 - beta2) * (gradient[i] * gradient[i] - v[i]);
        x[i] -= static_cast<float>(scale * kRate * gradient[i] / std::sqrt(v[i] / correction));
      }
      peer.share_second_moments({v.data()});
      peer.end_step(kRate);
    }
    peer.finish();
    EXPECT_LT(std::ranges::max(x), -30 * kRate);
  });
}

TEST_F(PeerTest, FragmentsDoNotMoveFrozenWeights) {
  const auto train = [](PeerOptions options) {
    constexpr std::size_t kEach = 512;
    constexpr std::uint64_t kFreezeStep = 60;  // for the first tensor
    constexpr std::uint64_t kStopStep = 70;    // the learning rate becomes 0
    Floats x(2 * kEach);
    Floats gradient(x.size(), 1);
    Peer peer(options);
    peer.join({.parameters = {{"first", &x[0], {kEach}}, {"second", &x[kEach], {kEach}}}});
    double buffer = 0;
    while (peer.next_step(80)) {
      const std::uint64_t step = peer.steps();
      const double lr = step < kStopStep ? 0.01 : 0;
      std::vector<std::size_t> frozen;
      if (step >= kFreezeStep) frozen.push_back(0);
      const Floats before = x;
      peer.reduce_gradients({&gradient[0], &gradient[kEach]}, lr);
      const MomentumSettings settings = peer.momentum_settings(0.9);
      peer.begin_update(0.9, 0, false, frozen);
      buffer = settings.momentum * buffer + settings.gradient_weight;
      for (std::size_t i = frozen.size() * kEach; i < x.size(); ++i) x[i] -= static_cast<float>(lr * buffer);
      peer.end_step(lr);
      EXPECT_EQ(settings.momentum < 0.9, step >= 32) << step;
      EXPECT_EQ(std::abs(x.front() - before.front()) < 1e-5, step >= kFreezeStep) << step;
      EXPECT_EQ(std::abs(x.back() - before.back()) < 1e-5, step >= kStopStep) << step;
    }
    peer.finish();
  };
  run_peers(2, {{"algorithm", "auto"}, {"exact_steps", "0"}, {"synchronization.fragments", "4"}}, train);
}

TEST_F(PeerTest, ClipsSixteenBitGradientsAndRejectsBadLimits) {
  run_peers(1, {{"algorithm", "d-psgd"}}, [](PeerOptions options) {
    using Codes = std::array<std::uint16_t, 2>;
    Codes weights{};
    Codes gradient = {0x4040, 0x4080};  // 3 and 4
    Peer peer(options);
    peer.join({.parameters = {{"x", weights.data(), {2}, DataType::bfloat16}}});
    const auto clip = [&](double max_norm) { return peer.clip_grad_norm({gradient.data()}, kLr, max_norm); };
    for (const double max_norm : {HUGE_VAL, 6., 2.5}) {
      ASSERT_TRUE(peer.next_step(3));
      for (const double bad : {0., -1., std::nan("")})
        expect_error(ErrorCode::invalid_argument, "max_norm must be positive", [&] { clip(bad); });
      EXPECT_EQ(clip(max_norm), 5);
      expect_error(ErrorCode::invalid_argument, "clip_grad_norm() in its place", [&] { clip(1); });
      peer.end_step(kLr);
    }
    EXPECT_EQ(gradient, (Codes{0x3fc0, 0x4000}));  // 1.5 and 2
    peer.finish();
  });
}

// Each micro-batch of rank 0 has a gradient of 0, and each of rank 1 a gradient of 1.
TEST_F(PeerTest, WeighsPeersByTheirMicroBatches) {
  run_peers(
      2, {{"algorithm", "all-reduce"}, {"balance", "[[0, [3, 1]], [1, [1, 3]]]"}}, [](PeerOptions options) {
        options.gradient_accumulation_steps = 2;
        float weight = 0;
        Peer peer(options);
        peer.join({.parameters = {{"x", &weight, {1}}}});
        std::vector<float> means;
        while (peer.next_step(2)) {
          expect_error(ErrorCode::invalid_argument, "call micro_batches()", [&] { peer.end_step(kLr); });
          float gradient = static_cast<float>(peer.micro_batches() * peer.rank()) / 2;
          peer.reduce_gradients({&gradient}, kLr);
          means.push_back(gradient);
          peer.end_step(kLr);
        }
        peer.finish();
        EXPECT_THAT(means, ::testing::ElementsAre(0.25f, 0.75f));
      });
}

TEST_F(PeerTest, ResumesClippingBitwise) {
  const auto norms_until = [&](std::uint64_t stop, const std::string& name) {
    std::vector<double> norms;
    run_peers(2, {{"algorithm", "auto"}, {"exact_steps", "3"}}, [&](PeerOptions options) {
      options.checkpoint_dir = directory_ + name;
      Program program(options);
      program.max_norm = 1;
      program.train(stop);
      if (options.rank == 0u) norms = program.norms;
    });
    return norms;
  };
  std::vector<double> resumed = norms_until(11, "/resumed");
  for (const double norm : norms_until(20, "/resumed")) resumed.push_back(norm);
  EXPECT_EQ(resumed, norms_until(20, "/straight"));
}

TEST_F(PeerTest, MeasuresAndResumesTheMultiplier) {
  const auto measure = [&](const char* algorithm, std::uint64_t stop, bool checkpoints) {
    std::vector<double> scales;
    Settings settings = {{"algorithm", algorithm}};
    if (algorithm != std::string("all-reduce")) settings.emplace_back("exact_steps", "3");
    run_peers(2, settings, [&](PeerOptions options) {
      if (checkpoints) options.checkpoint_dir = directory_;
      Program program(options);
      program.scales.emplace();
      program.peer.join(program.model);
      expect_error(ErrorCode::invalid_argument, "between reduce_gradients()",
                   [&] { program.peer.lr_scale(0); });
      while (program.peer.next_step(stop)) program.step();
      if (checkpoints) program.peer.save_checkpoint(directory_);
      program.peer.finish();
      if (options.rank == 0u) scales = *program.scales;
    });
    return scales;
  };
  const std::vector<double> all = measure("auto", 60, false);
  ASSERT_EQ(all.size(), 60u);
  EXPECT_EQ(all[2], 1);
  EXPECT_NE(all.back(), 1);
  EXPECT_THAT(measure("all-reduce", 10, false), ::testing::Each(1));
  std::vector<double> resumed = measure("auto", 10, true);
  for (const double scale : measure("auto", 60, true)) resumed.push_back(scale);
  EXPECT_EQ(resumed, all);
}

TEST_F(PeerTest, ResumesExactlyAfterSignal) {
  const Settings settings = {{"algorithm", "choco-sgd"}};
  constexpr std::uint64_t kSteps = 200;
  std::array<Floats, 2> expected;
  run_peers(2, settings, [&](PeerOptions options) {
    Program program(options);
    program.momentum = 0.99f;
    expected[*options.rank] = program.train(kSteps);
  });
  run_peers(2, settings, [&](PeerOptions options) {
    options.checkpoint_dir = directory_;
    Program program(options);
    program.momentum = 0.99f;
    program.peer.join(program.model);
    expect_error(ErrorCode::interrupted, "stopped on request", [&] {
      while (program.peer.next_step(kSteps)) {
        if (program.peer.steps() == 5 && options.rank == 1u) std::raise(SIGTERM);
        program.step();
      }
    });
  });
  run_peers(2, settings, [&](PeerOptions options) {
    options.checkpoint_dir = directory_;
    Program program(options);
    program.momentum = 0.99f;
    EXPECT_EQ(program.train(kSteps), expected[*options.rank]);
    EXPECT_EQ(program.loaded_own, true);
    EXPECT_EQ(program.counter, kSteps);
  });
  EXPECT_EQ(std::signal(SIGTERM, SIG_DFL), SIG_DFL);

  run_peers(2, settings, [&](PeerOptions options) {
    options.checkpoint_dir = directory_;
    Program program(options);
    program.model.parameters[0].shape = {8, 6};
    EXPECT_THROW(program.peer.join(program.model), Exception);
    EXPECT_EQ(program.loaded_own, std::nullopt);
  });
}

TEST_F(PeerTest, SameProgramRepeatsExtendsOrForksTheRun) {
  for (const char* mode : {"fixed", "elastic"}) {
    std::filesystem::remove_all(directory_);
    const auto run = [&](const std::function<void(Program&)>& body, const std::string& start_from = "") {
      run_peers(2, {{"algorithm", "d-psgd"}, {"membership.mode", mode}}, [&](PeerOptions options) {
        options.checkpoint_dir = directory_ + (start_from.empty() ? "/first" : "/second");
        options.start_from = start_from;
        Program program(options);
        body(program);
      });
    };
    for (const int total : {5, 5, 8})
      run([&](Program& program) { EXPECT_THAT(program.train(total), is_gradient_descent(2, total)); });
    std::latch looped(2);
    run([&](Program& program) {
      program.peer.join(program.model);
      EXPECT_EQ(program.peer.steps(), 8u);
      EXPECT_FALSE(program.peer.next_step(7));
      looped.arrive_and_wait();  // the first failure would otherwise abort the other peer in an earlier call
      expect_error(ErrorCode::invalid_argument, "beyond the 7 steps", [&] { program.peer.finish(); });
    });
    for (int attempt = 0; attempt < 2; ++attempt)
      run(
          [](Program& program) {
            EXPECT_THAT(program.train(3), is_gradient_descent(2, 8 + 3));
            EXPECT_EQ(program.counter, 3u);
          },
          directory_ + "/first");
  }
}

TEST_F(PeerTest, CopiesTheFirstPeersMasksAndAveragesOtherBuffers) {
  // Only rank 0 has a mask in `first`, and only rank 1 in `second`.
  const std::array<Floats, 2> firsts = {Floats{1, 0, 1}, Floats{0, 0, 0}};
  const std::array<Floats, 2> seconds = {Floats{1, 1, 1}, Floats{0, 1, 0}};
  for (const bool starts_from_checkpoint : {false, true})
    run_peers(2, {{"algorithm", "d-psgd"}}, [&](PeerOptions options) {
      if (starts_from_checkpoint) options.start_from = directory_;
      Program program(options);
      Floats first(3), second(3);
      program.model.buffers = {{"first", first.data(), {3}}, {"second", second.data(), {3}}};
      program.peer.join(program.model);
      if (!starts_from_checkpoint) {
        std::ranges::copy(firsts[*options.rank], first.begin());
        std::ranges::copy(seconds[*options.rank], second.begin());
        while (program.peer.next_step(1)) program.step();
        program.peer.save_checkpoint(directory_);
        program.peer.finish();
      }
      EXPECT_THAT(first, ::testing::ElementsAre(1, 0, 1));
      EXPECT_THAT(second, ::testing::ElementsAre(0.5f, 1, 0.5f));
      if (starts_from_checkpoint) program.peer.finish();
    });
}

TEST_F(PeerTest, RestartedPeerReceivesTheStateOfAMember) {
  std::atomic<std::uint64_t> total = UINT64_MAX;
  std::atomic<int> noticed = 0;
  std::array<Floats, 3> results;
  run_peers(3, {{"algorithm", "d-psgd"}, {"membership", "elastic"}}, [&](PeerOptions options) {
    if (options.rank == 2u) {
      Program failing(options);
      failing.peer.join(failing.model);
      while (failing.peer.next_step(5)) failing.step();
      failing.peer.abort("simulated failure");
      while (noticed < 2) std::this_thread::yield();
    }
    Program program(options);
    program.peer.join(program.model);
    EXPECT_EQ(program.peer.rejoined(), options.rank == 2u);
    if (options.rank == 2u) {
      EXPECT_EQ(program.loaded_own, false);
      EXPECT_GE(program.counter, 5u);
      EXPECT_LE(program.counter, program.peer.steps());  // the members train during the transfer
      EXPECT_THAT(program.parameters(), ::testing::Not(Floats(kSize, 3)));
      EXPECT_TRUE(program.peer.next_step(total));
      program.step();  // the dry run
      EXPECT_TRUE(program.peer.next_step(total));
      program.step();
      total = program.peer.steps() + 50;
    }
    for (bool seen = false; program.peer.next_step(total); program.step())
      if (program.peer.metrics().members == 2 && !std::exchange(seen, true)) ++noticed;
    program.peer.finish();
    EXPECT_EQ(program.peer.steps(), total);
    results[*options.rank] = program.parameters();
  });
  EXPECT_THAT(results, ::testing::Each(results[0]));
}

TEST_F(PeerTest, AsynchronousPeersTakeOverTheStepsOfASlowOne) {
  constexpr std::uint64_t kSteps = 500, kSlowSteps = 10;
  std::array<std::uint64_t, 4> taken{};
  std::latch others_done(3);
  run_peers(4, {{"algorithm", "ad-psgd"}, {"topology", "complete"}}, [&](PeerOptions options) {
    Program program(options);
    const bool is_slow = program.peer.rank() == 3;
    program.peer.join(program.model);
    while (program.peer.next_step(kSteps)) {
      program.step();
      if (is_slow && program.counter == kSlowSteps) others_done.wait();
    }
    if (!is_slow) others_done.count_down();
    taken[program.peer.rank()] = program.counter;
    program.peer.finish();
  });
  EXPECT_LT(taken[3], kSteps / 2);
  EXPECT_NEAR(static_cast<double>(taken[0] + taken[1] + taken[2] + taken[3]), 4 * kSteps, 4 * kSteps / 100);
}

TEST_F(PeerTest, CollectivesMetricsAndResults) {
  run_peers(2, {{"algorithm", "d-psgd"}, {"mixing.optimizer_state_every", "1"}}, [&](PeerOptions options) {
    options.output_dir = directory_;
    Program program(options);
    Peer& peer = program.peer;
    peer.join(program.model);
    EXPECT_EQ(program.parameters(), Floats(kSize, 1));
    while (peer.next_step(1)) program.step();
    EXPECT_EQ(program.moment()[0], 1 - (target(0, 0) + target(1, 0)) / 2);
    EXPECT_EQ(program.statistic(), static_cast<float>(peer.rank()));

    float value = static_cast<float>(peer.rank());
    peer.average(&value, 1);
    EXPECT_EQ(value, 0.5f);

    Floats evaluated;
    peer.finish([&] {
      EXPECT_THROW(peer.average(&value, 1), Exception);
      return TestResult{.loss = evaluated.emplace_back(program.statistic())};
    });
    EXPECT_EQ(evaluated, (Floats{static_cast<float>(peer.rank()), 0.5f}));
    EXPECT_EQ(peer.steps(), 1u);
    EXPECT_EQ(peer.metrics().rounds, 1u);
    EXPECT_GE(peer.metrics().bytes_sent, kSize * sizeof(float));
    for (const char* file : {"/model.safetensors", "/model-1.safetensors", "/report.html"})
      EXPECT_TRUE(std::filesystem::exists(peer.output_dir() + file)) << file;
  });
}

TEST_F(PeerTest, FailedEvaluationKeepsTheFinalModel) {
  // The first call evaluates the local model, and the second one the final model.
  for (const int failing_call : {1, 2})
    for (const bool on_all_peers : {false, true}) {
      std::filesystem::remove_all(directory_);
      std::atomic<int> failures = 0;
      run_peers(2, {{"algorithm", "choco-sgd"}}, [&](PeerOptions options) {
        options.output_dir = directory_;
        Program program(options);
        program.peer.join(program.model);
        while (program.peer.next_step(8)) program.step();
        const bool fails = on_all_peers || options.rank == 0u;
        int calls = 0;
        try {
          program.peer.finish([&] {
            program.peer.log("calls", ++calls);
            return fails && calls == failing_call ? throw std::domain_error("no test set") : TestResult();
          });
          EXPECT_FALSE(fails);
        } catch (const std::domain_error&) {
          ++failures;
        } catch (const Exception& error) {  // the other peer has failed first
          EXPECT_FALSE(fails && calls >= failing_call) << error.what();
        }
        EXPECT_THAT(program.parameters(), is_gradient_descent(2, 8));
      });
      EXPECT_GE(failures, 1);
      EXPECT_TRUE(std::filesystem::exists(directory_ + "/model.safetensors"));
    }
}

TEST_F(PeerTest, CallbackExceptionPropagatesAndAbortsTheOtherPeers) {
  run_peers(2, {{"checkpoint.every", "2 steps"}}, [&](PeerOptions options) {
    options.checkpoint_dir = directory_;
    Program program(options);
    if (options.rank == 0u)
      return expect_error(ErrorCode::aborted, "cannot serialize", [&] { program.train(1000); });
    program.model.save_state = []() -> std::string { throw std::domain_error("cannot serialize"); };
    EXPECT_THROW(program.train(1000), std::domain_error);
  });
}

TEST_F(PeerTest, RejectsInvalidSettingsAndModels) {
  const auto rejects = [](const std::string& text, const Settings& settings,
                          void (*change)(Model&) = nullptr) {
    expect_error(ErrorCode::invalid_argument, text, [&] {
      Program program({.settings = settings, .output_dir = std::nullopt});
      if (change) change(program.model);
      program.peer.join(program.model);
    });
  };
  rejects("algorithm", {{"algoritm", "d-psgd"}});
  rejects("overlap: delayed", {{"algorithm", "d-psgd"}, {"overlap", "layerwise"}});
  rejects("checkpoint_dir", {{"checkpoint.every", "5 steps"}});
  rejects("Model::moments", {{"algorithm", "d-psgd"}, {"mixing.optimizer_state_every", "2"}},
          [](Model& m) { m.moments = {}; });
  rejects("master weights", {{"algorithm", "choco-sgd"}},
          [](Model& m) { m.parameters[0].type = DataType::float16; });
  rejects("nothing to train", {}, [](Model& m) { m.parameters = {}; });
  rejects("repeated", {}, [](Model& m) { m.buffers[0].name = "bias"; });
  rejects("tied weights", {}, [](Model& m) { m.parameters[1].data = m.parameters[0].data; });
  rejects("overlap", {}, [](Model& m) { m.parameters[0].shape = {120}; });
  rejects("both or neither", {}, [](Model& m) { m.load_state = {}; });
}

TEST_F(PeerTest, RemainsUsableAfterCallsInTheWrongOrder) {
  run_peers(2, {{"algorithm", "all-reduce"}}, [](PeerOptions options) {
    constexpr ErrorCode kInvalid = ErrorCode::invalid_argument;
    Program program(options);
    Peer& peer = program.peer;
    expect_error(kInvalid, "join()", [&] { peer.next_step(1); });
    peer.join(program.model);
    expect_error(kInvalid, "next_step()", [&] { peer.end_step(kLr); });
    while (peer.next_step(2)) {
      expect_error(kInvalid, "end_step()", [&] { peer.next_step(2); });
      expect_error(kInvalid, "reduce_gradients()", [&] { peer.end_step(kLr); });
      expect_error(kInvalid, "is null", [&] { peer.reduce_gradients({nullptr, nullptr}, kLr); });
      program.step();
    }
    peer.finish();
    EXPECT_THAT(program.parameters(), is_gradient_descent(2, 2));
    expect_error(kInvalid, "has left", [&] { peer.reset_algorithm(); });
  });
}

}  // namespace
}  // namespace gossamer
