// Tests that need a real GPU: exchange timing and NCCL. They are skipped without one.
#include <fmt/format.h>
#include <gtest/gtest.h>
#include <sys/wait.h>
#include <unistd.h>

#include <csignal>
#include <cstdlib>
#include <filesystem>

#include "base/clock.h"
#include "kernels/buffer.h"
#include "kernels/cuda/cuda.h"
#include "kernels/vector.h"
#include "runtime/node/node_group.h"
#include "tests/base/timeout_scale.h"
#include "tests/runtime/session/sessions.h"

namespace gossamer::gpu_test {
namespace {

using testing_support::exchange_of;
using testing_support::must_run;

void* handle_of(Stream& stream) {
  void* handle = nullptr;
  static_cast<DeviceStream&>(stream).call([&](void* cuda_stream) {
    handle = cuda_stream;
    return Result<>();
  });
  return handle;
}

// Prints the duration of a round, the time that the training thread blocks, and a device copy for comparison.
TEST(OnAGpu, TimesOneGibExchange) {
  if (const auto devices = cuda_devices(); !devices) GTEST_SKIP() << devices.error().message;
  constexpr std::size_t kFloats = 1 << 28;
  constexpr int kRounds = 8;
  for (const Overlap overlap : {Overlap::none, Overlap::delayed}) {
    ExchangeOptions exchange = exchange_of("d-psgd", "ring", 2);
    exchange.overlap = overlap;
    must_run(exchange, kFloats,
             [&](ExchangeSession& session) -> Result<> {
               const SteadyClock clock;
               GOSSAMER_TRY_ASSIGN(const auto stream, make_cuda_stream(0));
               void* const handle = handle_of(*stream);
               Buffer<float> model(stream.get(), kFloats), other(stream.get(), kFloats);
               testing_support::ModelAt state(Vector(model.span().data(), kFloats, stream->kind(), handle));
               GOSSAMER_TRY(session.start(state));
               Duration inside{};
               const Time begin = clock.now();
               for (int round = 0; round < kRounds; ++round) {
                 const Time called = clock.now();
                 GOSSAMER_TRY(session.exchange(state.where, 0.1));
                 inside += clock.now() - called;
                 GOSSAMER_TRY(stream->finish());
               }
               const double round_s = seconds(clock.now() - begin) / kRounds;
               GOSSAMER_TRY_ASSIGN(const double copy_s, stream->seconds_of([&] {
                 stream->copy(model.span().data(), other.span().data(), kFloats * sizeof(float));
               }));
               if (session.group().rank() == 0)
                 fmt::print(
                     "| d-psgd, 1 GiB, overlap {} | round {:.2f} ms | in exchange() {:.2f} ms | copy {:.2f} "
                     "ms |\n",
                     name(overlap), 1e3 * round_s, 1e3 * seconds(inside) / kRounds, 1e3 * copy_s);
               GOSSAMER_TRY(session.finish(state.where, 0.1));
               return session.leave();
             },
             {.device = 0});
  }
}

// One process of a node that has a single GPU. Returns an exit code.
int average_over_nccl(const std::string& name, std::size_t rank, std::size_t size) {
  ::alarm(static_cast<unsigned>(60 * kTimeoutScale));
  // NCCL rejects two ranks on one GPU, so each rank pretends to be on a different host.
  ::setenv("NCCL_HOSTID", std::to_string(rank).c_str(), 1);
  const auto run = [&]() -> Result<int> {
    GOSSAMER_TRY_ASSIGN(const auto members, NodeMembers::join({.name = name, .rank = rank, .size = size}));
    GOSSAMER_TRY_ASSIGN(const auto group, make_nccl_group(*members, 0));
    GOSSAMER_TRY_ASSIGN(const auto stream, make_cuda_stream(0));
    Buffer<float> vector(stream.get(), 100'000);
    const std::vector<float> own(vector.size(), static_cast<float>(rank));
    from_host<float>(stream.get(), own, vector.span());
    GOSSAMER_TRY(group->average(vector.span(), handle_of(*stream)));
    const OnHost<float> mean(stream.get(), vector.span());
    GOSSAMER_TRY(stream->finish());
    GOSSAMER_TRY(group->check());
    for (const float value : mean.span())
      if (value != static_cast<float>(size - 1) / 2) return 1;
    GOSSAMER_TRY(members->all_gather(""));
    if (size == 1) return 0;
    // The collective must terminate when the other process dies.
    if (rank == 1) ::raise(SIGKILL);
    (void)group->average(vector.span(), handle_of(*stream));
    (void)stream->finish();
    const auto checked = group->check();
    return !checked && checked.error().code == Errc::peer_gone ? 0 : 2;
  };
  const auto done = run();
  if (!done) fmt::print(stderr, "process {}: {}\n", rank, done.error().message);
  return done ? *done : 3;
}

TEST(OnAGpu, NcclAveragesAndIsAborted) {
  // A process that has used CUDA cannot fork others that use it.
  if (!std::filesystem::exists("/dev/nvidiactl")) GTEST_SKIP() << "no NVIDIA GPU";
  for (const std::size_t size : {1, 2}) {
    const std::string name = fmt::format("gossamer-gpu-test-{}-{}", ::getpid(), size);
    std::vector<pid_t> processes;
    for (std::size_t rank = 0; rank < size; ++rank) {
      processes.push_back(::fork());
      if (processes.back() == 0) ::_exit(average_over_nccl(name, rank, size));
    }
    for (std::size_t rank = 0; rank < size; ++rank) {
      int status = 0;
      ::waitpid(processes[rank], &status, 0);
      EXPECT_EQ(status, rank == 1 ? SIGKILL : 0) << "process " << rank << " of " << size;
    }
  }
}

}  // namespace
}  // namespace gossamer::gpu_test
