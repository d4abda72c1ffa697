// Unit tests for GPU training. See tests/e2e/device_training_test.cc for end-to-end tests.
#include "kernels/buffer.h"
#include "kernels/cuda/cuda.h"
#include "tests/base/saved_state.h"
#include "tests/cuda/fake_cuda.h"
#include "tests/trainer/testing.h"
#include "trainer/cublas.h"
#include "trainer/optimizer.h"

namespace gossamer::device_test {
namespace {

std::unique_ptr<DeviceStream> fake_stream() {
  return make_cuda_stream(0, {.driver = testing::fake_cuda::driver()}).value();
}

TEST(Cublas, ReportsMissingLibraryOrSymbol) {
  const auto stream = fake_stream();
  expect_failure(Cublas::load(*stream, "libcublas-missing.so"), Errc::unsupported,
                 {"cannot load cuBLAS (libcublas-missing.so", "LD_LIBRARY_PATH", "trainer.device: cpu"});
  expect_failure(Cublas::load(*stream, "libc.so.6"), Errc::unsupported,
                 {"missing the symbol cublasGetStatusName"});
}

TEST(DeviceOptimizers, MatchHostAcrossCheckpoint) {
  constexpr std::size_t kCount = 3000;
  std::vector<float> gradient(kCount), start(kCount);
  for (std::size_t i = 0; i < kCount; ++i) {
    gradient[i] = std::sin(static_cast<float>(i));
    start[i] = std::cos(static_cast<float>(i));
  }
  for (const OptimizerOptions& options :
       {OptimizerOptions{.weight_decay = 0.1}, OptimizerOptions{.momentum = 0.9},
        OptimizerOptions{.momentum = 0.9, .nesterov = true},
        OptimizerOptions{.name = "adamw", .weight_decay = 0.1}}) {
    // Runs two steps, restores the state into a new optimizer, and runs two more.
    const auto train = [&](Stream& stream) {
      Buffer<float> model(&stream, kCount), grad(&stream, kCount);
      from_host<float>(&stream, start, model.span());
      from_host<float>(&stream, gradient, grad.span());
      SavedState state;
      for (int part = 0; part < 2; ++part) {
        const auto optimizer = make_optimizer(options, kCount, &stream).value();
        if (part == 1) {
          const StateReader reader = state.reader();
          EXPECT_TRUE(optimizer->load(reader));
        }
        for (int step = 0; step < 2; ++step) {
          optimizer->begin(0.1);
          for (const auto& [begin, count] : {std::pair<std::size_t, std::size_t>{1000, 2000}, {0, 1000}})
            optimizer->apply(stream, begin, grad.span().subspan(begin, count),
                             model.span().subspan(begin, count));
        }
        if (part == 0) optimizer->save(state.writer());
      }
      const OnHost<float> last(&stream, model.span());
      return std::vector<float>(last.span().begin(), last.span().end());
    };
    Stream host;
    EXPECT_TRUE(train(host) == train(*fake_stream()))
        << options.name << " with momentum " << options.momentum;
  }
}

}  // namespace
}  // namespace gossamer::device_test
