// Checks that sessions with device vectors and a separate training stream match the host bitwise.
#include <algorithm>

#include "gossip/algorithms.h"
#include "kernels/buffer.h"
#include "kernels/cuda/cuda.h"
#include "kernels/vector.h"
#include "tests/runtime/session/sessions.h"

namespace gossamer::device_test {
namespace {

using testing_support::exchange_of;
using testing_support::must_run;
using testing_support::run_peers;

constexpr std::size_t kFloats = 3000;
constexpr std::uint64_t kSteps = 6;

struct Run {
  std::string name, algorithm, family;
  Overlap overlap = Overlap::none;
  CompressionOptions compression = {};
};
void PrintTo(const Run& run, std::ostream* out) { *out << run.name; }

using Models = std::vector<std::vector<float>>;

// Each peer pulls its model towards a different target.
Models train(const Run& run, bool on_device) {
  ExchangeOptions exchange = exchange_of(run.algorithm, run.family, 4);
  exchange.compression = run.compression;
  exchange.overlap = run.overlap;
  if (find_algorithm(run.algorithm)->find_option("step_size")) exchange.mixing.options["step_size"] = 0.5;
  SessionOptions options;
  if (on_device) options.device = 0;
  Models models(4);
  must_run(
      exchange, kFloats,
      [&](ExchangeSession& session) -> Result<> {
        // The training loop has its own stream, as in PyTorch.
        std::unique_ptr<Stream> stream = std::make_unique<Stream>();
        void* handle = nullptr;
        if (on_device) {
          GOSSAMER_TRY_ASSIGN(auto device_stream, make_cuda_stream(0));
          device_stream->call([&](void* cuda_stream) {
            handle = cuda_stream;
            return Result<>();
          });
          stream = std::move(device_stream);
        }
        const auto vector = [&](std::span<float> floats) {
          return Vector(floats.data(), floats.size(), stream->kind(), handle);
        };
        Buffer<float> model(stream.get(), kFloats), gradient(stream.get(), kFloats),
            goal(stream.get(), kFloats), mean(stream.get(), kFloats);
        std::vector<float> values(kFloats);
        for (std::size_t i = 0; i < kFloats; ++i)
          values[i] = static_cast<float>(session.group().rank() + 1) + 1e-3f * static_cast<float>(i);
        from_host<float>(stream.get(), values, goal.span());
        if (session.group().rank() == 0) from_host<float>(stream.get(), values, model.span());
        testing_support::ModelAt state(vector(model.span()));
        GOSSAMER_TRY(session.start(state));
        std::span<float> at = model.span();
        for (std::uint64_t step = 0; step < kSteps; ++step) {
          add_difference(*stream, 0, 1, at, goal.span(), gradient.span());
          if (session.needs_gradients()) GOSSAMER_TRY(session.gradient(vector(gradient.span()), 0.1));
          axpy(*stream, -0.1f, gradient.span(), at);
          // Cover both completed and pending device work.
          if (step % 2 == 0) GOSSAMER_TRY(stream->finish());
          GOSSAMER_TRY(session.exchange(vector(at), 0.1));
        }
        GOSSAMER_TRY(session.finish(vector(at), 0.1));
        GOSSAMER_TRY(session.average(vector(at), vector(mean.span())));
        for (const std::span<float> result : {at, mean.span()}) {
          const OnHost<float> copy(stream.get(), result);
          models[session.group().rank()].insert(models[session.group().rank()].end(), copy.span().begin(),
                                                copy.span().end());
        }
        return session.leave();
      },
      options);
  return models;
}

// Runs on an emulated device, or on a real GPU if available (see tests/runtime/meson.build).
class SessionOnADevice : public ::testing::TestWithParam<Run> {
  void SetUp() override {
    if (const auto devices = cuda_devices(); !devices) GTEST_SKIP() << devices.error().message;
  }
};
INSTANTIATE_TEST_SUITE_P(
    Every, SessionOnADevice,
    ::testing::Values(
        Run{"d_psgd", "d-psgd", "ring"},
        Run{"d_psgd_bf16", "d-psgd", "ring", Overlap::none, {.codec = CodecId::bf16}},
        Run{"d_psgd_delayed", "d-psgd", "ring", Overlap::delayed},
        Run{"choco", "choco-sgd", "one-peer-hypercube", Overlap::none, {.codec = CodecId::qsgd}},
        Run{"all_reduce", "all-reduce", "ring"},
        Run{"all_reduce_delayed", "all-reduce", "ring", Overlap::delayed},
        Run{"gradient_tracking", "gradient-tracking", "ring"}),
    [](const auto& info) { return info.param.name; });

TEST_P(SessionOnADevice, MatchesHostBitwise) {
  const Models host = train(GetParam(), false), device = train(GetParam(), true);
  for (PeerId peer = 0; peer < 4; ++peer) {
    ASSERT_EQ(host[peer].size(), 2 * kFloats);
    EXPECT_TRUE(device[peer] == host[peer]) << "peer " << peer;
  }
  EXPECT_GT(host[0][0], 0);
}

TEST(SessionOnADevice, ReportsOutOfMemory) {
  SessionOptions options;
  options.device = 0;
  const auto results = run_peers(
      exchange_of("choco-sgd", "ring", 2), 100'000'000, [](ExchangeSession&) { return Result<>(); }, options);
  for (const auto& result : results) {
    ASSERT_FALSE(result);
    EXPECT_NE(result.error().message.find("out of memory"), std::string::npos) << result.error().message;
  }
}

TEST(SessionOnADevice, RejectsVectorsInHostMemory) {
  SessionOptions options;
  options.device = 0;
  must_run(
      exchange_of("d-psgd", "ring", 2), 8,
      [](ExchangeSession& session) -> Result<> {
        std::vector<float> model(8);
        const auto started = session.start(model);
        EXPECT_FALSE(started);
        if (!started) {
          EXPECT_EQ(started.error().code, Errc::unsupported);
          EXPECT_NE(started.error().message.find("expects vectors in GPU memory"), std::string::npos)
              << started.error().message;
        }
        return {};
      },
      options);
}

}  // namespace
}  // namespace gossamer::device_test
