// Two peers exchange, checkpoint and resume a model of 1.2 billion fp32 elements over TCP. Needs 11 GB of
// memory and 10 GB in the temporary directory.
#include <fmt/format.h>
#include <gtest/gtest.h>
#include <sys/resource.h>

#include <cstring>
#include <numeric>
#include <thread>

#include "base/host_memory.h"
#include "base/reserved_port.h"
#include "runtime/checkpoint/checkpointer.h"
#include "runtime/worker/worker.h"
#include "tests/base/temp_dir.h"

namespace gossamer::large_model_test {
namespace {

// The period does not divide 2^32 or the chunk size, so misplaced data is detected.
constexpr std::size_t kPeriod = 1'000'003, kSize = 1200 * kPeriod;

// Element i has the value `first` + i % kPeriod.
class PeriodicModel final : public TrainingState {
 public:
  Vector model() override { return std::span(weights_.get(), kSize); }
  Result<StateDict> save(bool) override {
    return StateDict{{{"weights", "F32", {kSize}, std::as_bytes(model().span()), MemoryKind::host, true}}};
  }
  Result<> load(const StateDict& state, StateSource) override {
    std::memcpy(weights_.get(), state.tensors[0].bytes.data(), state.tensors[0].bytes.size());
    return {};
  }

  void fill(float first) {
    std::iota(period_.begin(), period_.end(), first);
    for (std::size_t at = 0; at < kSize; at += kPeriod) std::copy_n(period_.data(), kPeriod, &weights_[at]);
  }
  bool equals(float first) {
    std::iota(period_.begin(), period_.end(), first);
    for (std::size_t at = 0; at < kSize; at += kPeriod)
      if (std::memcmp(&weights_[at], period_.data(), kPeriod * sizeof(float)) != 0) return false;
    return true;
  }

 private:
  std::unique_ptr<float[]> weights_{new float[kSize]};
  std::vector<float> period_ = std::vector<float>(kPeriod);
};

// Runs `body` on two peers. Returns the peak resident set of this process in GB.
double run(const std::function<Result<>(Worker&, PeriodicModel&, float rank)>& body) {
  const RunConfig config =
      parse_run_config(
          "{algorithm: d-psgd, topology: {family: ring}, compression: {codec: none}, overlap: none, "
          "transport: {backend: ucx, ucx_tls: 'tcp,self'}}",
          "test", {.peers = 2, .external_loop = true})
          .value();
  const ReservedPort port = reserve_port().value();
  const auto run_peer = [&](PeerId rank) {
    const SteadyClock clock;
    Log log = Log::silent();
    PeriodicModel model;
    const auto created =
        Worker::create(config,
                       {.session = {.rank = rank, .rendezvous = fmt::format("127.0.0.1:{}", port.number)},
                        .layout = Layout::flat(kSize)},
                       clock, log);
    Worker& worker = *created.value();
    Result<> status = worker.join();
    if (status) status = body(worker, model, static_cast<float>(rank));
    if (status) status = worker.finish({.combines = false}).transform([](FinalModel) {});
    if (status) status = worker.leave();
    EXPECT_TRUE(status) << status.error().message;
  };
  std::thread other(run_peer, 1);
  run_peer(0);
  other.join();
  rusage usage{};
  ::getrusage(RUSAGE_SELF, &usage);
  return static_cast<double>(usage.ru_maxrss) * 1024 / 1e9;
}

TEST(LargeModel, ExchangesCheckpointsAndResumes) {
  for (const MemoryLimit& limit : host_memory_limits())
    if (limit.available < 11'000'000'000) GTEST_SKIP() << "needs 11 GB of memory";
  const test::TempDir directory;
  const double training_gb = run([&](Worker& worker, PeriodicModel& model, float rank) -> Result<> {
    model.fill(rank);
    GOSSAMER_TRY(worker.start(model));
    EXPECT_TRUE(model.equals(0));
    model.fill(2 * rank);
    GOSSAMER_TRY(worker.step(0, 1));
    EXPECT_TRUE(model.equals(1));
    model.fill(4 * rank);
    return worker.save_checkpoint(directory / "checkpoints", 1);
  });
  EXPECT_LT(training_gb, 2 * (4.8 + 0.537));  // the models, and 512 MiB each

  const double resuming_gb = run([&](Worker& worker, PeriodicModel& model, float rank) -> Result<> {
    model.fill(7);
    GOSSAMER_TRY(worker.start(model));
    GOSSAMER_TRY(worker.checkpoints().resume(directory / "checkpoints"));
    EXPECT_EQ(worker.steps(), 1u);
    EXPECT_TRUE(model.equals(4 * rank));
    GOSSAMER_TRY(worker.step(0, 1));
    EXPECT_TRUE(model.equals(2));
    return {};
  });
  EXPECT_LT(resuming_gb, 24);  // includes the page cache of the mapped checkpoints
  fmt::print("peak of both peers: {:.2f} GB until saved, {:.2f} GB while resuming\n", training_gb,
             resuming_gb);
}

}  // namespace
}  // namespace gossamer::large_model_test
