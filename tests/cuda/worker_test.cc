// Counts what training processes ask of the CUDA driver. Peer r uses GPU r % 3 + 1 and never makes it
// current.
#include <fmt/format.h>
#include <gtest/gtest.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#include <thread>

#include "base/reserved_port.h"
#include "kernels/buffer.h"
#include "kernels/cuda/cuda.h"
#include "kernels/vector.h"
#include "runtime/worker/jobs/script.h"
#include "tests/base/timeout_scale.h"
#include "tests/cuda/fake_cuda.h"
#include "transports/libfabric/ofi.h"
#include "transports/ucx/ucx.h"

namespace gossamer::testing::worker_test {
namespace {

using fake_cuda::Counters;
using fake_cuda::counters;

constexpr std::size_t kFloats = 1 << 16, kModelBytes = kFloats * sizeof(float);
constexpr std::uint64_t kWarmupSteps = 4, kSteps = 4;

struct Job {
  std::string name;
  std::vector<std::pair<std::string, std::string>> settings;
  bool overlapped = false;
  bool deterministic = true;
  std::size_t peers = 2;
  bool exact_gradients = false;  // otherwise an exact start averages the models
  std::size_t floats = kFloats;  // a larger model takes fewer steps, and its kernels are only counted
};
void PrintTo(const Job& job, std::ostream* out) { *out << job.name; }

// Pulls the model towards a target that depends on the rank, on its own stream.
class Trainer final : public TrainingState {
 public:
  Trainer(Worker& worker, std::optional<int> gpu, const Job& job)
      : worker(worker),
        job_(job),
        stream_(gpu ? std::unique_ptr<Stream>(make_cuda_stream(*gpu).value()) : std::make_unique<Stream>()) {
    if (gpu)
      static_cast<DeviceStream&>(*stream_).call([&](void* cuda_stream) {
        handle = cuda_stream;
        return Result<>();
      });
    std::vector<float> values(job.floats);
    for (std::size_t i = 0; i < job.floats; ++i)
      values[i] = static_cast<float>(worker.session().group().rank() + i % 97);
    from_host<float>(stream_.get(), values, target_.span());
    from_host<float>(stream_.get(), values, model_.span());
  }

  Vector model() override { return vector(model_); }
  Result<StateDict> save(bool) override { return StateDict(); }
  Result<> load(const StateDict&, StateSource) override { return {}; }

  Result<> pass_gradient() { return worker.session().gradient(vector(gradient_), 0.1); }

  Result<> train(std::uint64_t steps) {
    for (; steps > 0; --steps) {
      add_difference(*stream_, 0, 1, model_.span(), target_.span(), gradient_.span());
      GOSSAMER_TRY(worker.between_steps());
      if (worker.session().needs_gradients() || job_.exact_gradients) GOSSAMER_TRY(pass_gradient());
      axpy(*stream_, -0.1f, gradient_.span(), model_.span());
      GOSSAMER_TRY(worker.step(0.1, 1));
    }
    return {};
  }

  std::size_t model_hash() {
    const OnHost<float> values(stream_.get(), model_.span());
    return std::hash<std::string_view>()({reinterpret_cast<const char*>(values.span().data()), kModelBytes});
  }

  Worker& worker;
  void* handle = nullptr;

 private:
  Vector vector(Buffer<float>& buffer) {
    return {buffer.span().data(), job_.floats, stream_->kind(), handle};
  }

  const Job& job_;
  const std::unique_ptr<Stream> stream_;
  Buffer<float> model_{stream_.get(), job_.floats}, gradient_{stream_.get(), job_.floats},
      target_{stream_.get(), job_.floats};
};

struct Outcome {
  Counters at_fork, before, after, at_exit;
  std::uint64_t bytes_received = 0;  // during the whole run
  std::size_t model_hash = 0;

  std::uint64_t steady(std::uint64_t Counters::*counter) const { return after.*counter - before.*counter; }
};

using Body = std::function<Result<>(Trainer&)>;

int gpu_of(std::size_t rank) { return static_cast<int>(rank % 3 + 1); }

Result<> run_peer(const Job& job, const ScriptOptions& options, const Body& body, Outcome& outcome) {
  const bool large = job.floats > kFloats;
  if (large) fake_cuda::only_count();
  GOSSAMER_TRY_ASSIGN(const auto script, configure_script(options));
  GOSSAMER_TRY(join_script(*script, options, Layout::flat(job.floats)));
  Worker& worker = *script->worker;
  Trainer trainer(worker, options.device, job);
  GOSSAMER_TRY(worker.start(trainer));
  // Counted kernels leave the models equal, as if all peers had skipped every step, which each step would
  // verify. One local update ends that.
  if (large && worker.session().exact_steps().in_exact_start() && !job.exact_gradients &&
      options.launch.rank == 0u)
    GOSSAMER_TRY(trainer.pass_gradient());
  GOSSAMER_TRY(trainer.train(large ? 1 : kWarmupSteps));
  // Asynchronous steps do not wait for exchanges, so the warm-up may not have included one yet.
  if (script->config.synchronization.mode == Synchronization::async)
    while (worker.session().stats().bytes_received < 3 * kModelBytes) GOSSAMER_TRY(trainer.train(1));
  const auto wait_for_rounds = [&]() -> Result<> {
    if (body || script->config.synchronization.mode != Synchronization::sync) return {};
    return worker.session().group().wait([&] {
      const SessionStats stats = worker.session().stats();
      return stats.rounds == stats.next_round;
    });
  };
  GOSSAMER_TRY(wait_for_rounds());
  outcome.before = counters();
  GOSSAMER_TRY(body ? body(trainer) : trainer.train(large ? 1 : kSteps));
  GOSSAMER_TRY(wait_for_rounds());
  outcome.after = counters();
  GOSSAMER_TRY(worker.finish({.lr = 0.1, .combines = false}));
  outcome.bytes_received = worker.session().stats().bytes_received;
  outcome.model_hash = trainer.model_hash();
  return worker.leave();
}

// Runs one process per peer, with metrics in every step. An empty `gpu_memory` trains on the host.
std::vector<Outcome> run_job(Job job, const std::string& gpu_memory, const Body& body = {}) {
  if (!gpu_memory.empty()) job.settings.emplace_back("transport.gpu_memory", gpu_memory);
  job.settings.emplace_back("report.interval_steps", "1");
  if (std::ranges::none_of(job.settings, [](const auto& setting) {
        return setting.first == "algorithm" || setting.first == "exact_steps";
      }))
    job.settings.emplace_back("exact_steps", "0");
  const ReservedPort port = reserve_port().value();
  const std::size_t size = job.peers * sizeof(Outcome);
  auto* const shared =
      static_cast<Outcome*>(::mmap(nullptr, size, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0));
  for (std::size_t rank = 0; rank < job.peers; ++rank) {
    if (::fork() != 0) continue;
    ::alarm(static_cast<unsigned>((job.floats > kFloats ? 900 : 120) * kTimeoutScale));
    ::setenv("GOSSAMER_LOG", "warn", 0);
    ScriptOptions options{
        .arguments = job.settings,
        .launch = {.rank = rank, .peers = job.peers, .rendezvous = fmt::format("127.0.0.1:{}", port.number)}};
    if (!gpu_memory.empty()) options.device = gpu_of(rank);
    shared[rank].at_fork = counters();
    const auto status = run_peer(job, options, body, shared[rank]);
    shared[rank].at_exit = counters();
    if (!status) fmt::print(stderr, "peer {}: {}\n", rank, status.error().message);
    ::_exit(status ? 0 : 1);
  }
  for (int status = 0; ::wait(&status) > 0;) EXPECT_EQ(status, 0);
  const std::vector<Outcome> outcomes(shared, shared + job.peers);
  ::munmap(shared, size);
  return outcomes;
}

// Runs a job on GPUs and checks the properties that hold for every transport.
std::vector<Outcome> check_job(const Job& job, const std::string& gpu_memory) {
  const auto outcomes = run_job(job, gpu_memory);
  const auto reference = job.deterministic ? run_job(job, "") : std::vector<Outcome>();
  for (std::size_t rank = 0; rank < job.peers; ++rank) {
    SCOPED_TRACE(fmt::format("peer {}", rank));
    const Outcome& peer = outcomes[rank];
    EXPECT_EQ(peer.at_exit.contexts, peer.at_fork.contexts | 1u << gpu_of(rank));
    EXPECT_EQ(peer.at_exit.calls_without_context, 0u);
    EXPECT_EQ(peer.at_exit.context_depth, 0u);
    EXPECT_EQ(peer.at_exit.bytes_in_use, 0u);
    EXPECT_EQ(peer.at_exit.capture_hazards, peer.at_fork.capture_hazards);
    EXPECT_EQ(peer.steady(&Counters::allocations), 0u);
    if (job.overlapped) {
      EXPECT_EQ(peer.steady(&Counters::thread_synchronizations), 0u);
    }
    if (job.deterministic) {
      EXPECT_EQ(peer.model_hash, reference[rank].model_hash);
    }
  }
  return outcomes;
}

std::string name_of(const ::testing::TestParamInfo<Job>& info) { return info.param.name; }

class DirectTraining : public ::testing::TestWithParam<Job> {};

TEST_P(DirectTraining, StaysOnGpu) {
  for (const Outcome& peer : check_job(GetParam(), "direct")) {
    EXPECT_LT(peer.steady(&Counters::downloaded_bytes), kModelBytes / 4) << "in all steps together";
    EXPECT_GT(peer.at_exit.ipc_bytes, peer.bytes_received * 9 / 10);
  }
}

INSTANTIATE_TEST_SUITE_P(
    , DirectTraining,
    ::testing::Values(
        Job{.name = "defaults", .overlapped = true, .peers = 3},
        Job{.name = "blocking_and_delayed_hops", .settings = {{"mixing.blocking_hops", "1"}}, .peers = 5},
        Job{"elastic", {{"membership.mode", "elastic"}}, true},
        Job{"streamed", {{"algorithm", "d-psgd"}, {"overlap", "delayed"}, {"buffer_mib", "1"}}, true},
        Job{"all_reduce", {{"algorithm", "all-reduce"}, {"overlap", "delayed"}}, true},
        Job{"quantized_all_reduce", {{"algorithm", "all-reduce"}, {"compression", "int8"}}},
        Job{"diloco",
            {{"algorithm", "diloco"},
             {"compression", "int8"},
             {"synchronization.local_steps", "2"},
             {"overlap", "delayed"},
             {"outer.offload", "true"}},
            true},
        Job{"choco", {{"algorithm", "choco-sgd"}, {"compression", "int8"}, {"overlap", "delayed"}}, true},
        Job{.name = "ad_psgd",
            .settings = {{"algorithm", "ad-psgd"}},
            .overlapped = true,
            .deterministic = false}),
    name_of);

TEST(DirectTransports, NegatedListKeepsCudaIpc) {
  for (const Outcome& peer : check_job({.settings = {{"transport.ucx_tls", "^ud"}}}, "auto"))
    EXPECT_GT(peer.steady(&Counters::ipc_copies), 0u);
}

// UCX would accept device memory here, and copy it in 8 KiB fragments.
TEST(DirectTransports, StagesWithoutSuitableLane) {
  const Job job{.settings = {{"transport.ucx_tls", "tcp,cuda_copy"}, {"algorithm", "d-psgd"}}};
  for (const Outcome& peer : check_job(job, "auto")) {
    EXPECT_EQ(peer.at_exit.ipc_copies, 0u);
    EXPECT_LE(peer.steady(&Counters::host_copies), (kSteps + 1) * 10);
  }
}

TEST(DirectTransports, FailsWithoutSuitableLane) {
  const auto join = [] {
    const ScriptOptions options{
        .arguments = {{"transport.ucx_tls", "tcp,cuda_copy"}, {"transport.gpu_memory", "direct"}},
        .launch = {.rank = 0, .peers = 1},
        .device = 1};
    const Result<> joined = join_script(*configure_script(options).value(), options, Layout::flat(kFloats));
    if (!joined) fmt::print(stderr, "{}\n", joined.error().message);
    ::_exit(joined ? 0 : 1);
  };
  EXPECT_EXIT(join(), ::testing::ExitedWithCode(1), "none of the UCX transports .* can access device memory");
}

class StagedTraining : public ::testing::TestWithParam<Job> {};

TEST_P(StagedTraining, CopiesWholePayloadsThroughPinnedMemory) {
  Job job = GetParam();
  if ((job.name == "ucx" && ucx_version().empty()) || (job.name == "libfabric" && ofi_version().empty()))
    GTEST_SKIP() << job.name << " is not installed";
  job.settings.insert(job.settings.end(), {{"algorithm", "d-psgd"}, {"overlap", "delayed"}});
  job.overlapped = true;
  for (const Outcome& peer : check_job(job, "staged")) {
    EXPECT_EQ(peer.steady(&Counters::pageable_copies), 0u);
    EXPECT_EQ(peer.at_exit.spinning_waits, peer.at_fork.spinning_waits);
    EXPECT_EQ(peer.steady(&Counters::synchronizations), peer.steady(&Counters::session_synchronizations));
    EXPECT_LE(peer.steady(&Counters::pinned_allocations), 2u);
    // The measured steps may also include the last round of the warm-up.
    EXPECT_LT(peer.steady(&Counters::downloaded_bytes), (kSteps + 2) * kModelBytes);
    EXPECT_LE(peer.steady(&Counters::host_copies), (kSteps + 1) * 10);
  }
}

INSTANTIATE_TEST_SUITE_P(
    , StagedTraining,
    ::testing::Values(Job{"tcp", {{"transport.backend", "tcp"}}}, Job{"ucx", {{"transport.backend", "ucx"}}},
                      Job{"libfabric", {{"transport.backend", "libfabric"}, {"transport.provider", "tcp"}}}),
    name_of);

// The engine thread waits for the GPU. If it held the session's lock meanwhile, this test would time out.
TEST(OverlappedStep, ReturnsWhileGpuIsBusy) {
  run_job({.settings = {{"overlap", "delayed"}}}, "staged", [](Trainer& trainer) -> Result<> {
    ExchangeSession& session = trainer.worker.session();
    GOSSAMER_TRY(session.group().wait([&] { return session.stats().rounds == kWarmupSteps; }));
    fake_cuda::set_stalled(trainer.handle);
    GOSSAMER_TRY(trainer.train(1));
    while (counters().stalled_threads == 0) std::this_thread::yield();
    GOSSAMER_TRY(trainer.worker.between_steps());
    const Round rounds = session.stats().rounds;
    fake_cuda::set_stalled(nullptr);
    if (rounds != kWarmupSteps) return fail(Errc::internal, "the round did not wait for the training stream");
    return {};
  });
}

// A step waits for the previous round, so that round must not queue behind the step's kernels.
TEST(OverlappedStep, RoundDoesNotWaitForNextStep) {
  for (const char* algorithm : {"d-psgd", "all-reduce"})
    run_job({.settings = {{"algorithm", algorithm}, {"overlap", "delayed"}}}, "staged", [](Trainer& trainer) {
      fake_cuda::set_stalled(trainer.handle);
      const auto status = trainer.train(1);
      fake_cuda::set_stalled(nullptr);
      return status;
    });
}

// The weight check of a local step must not put the round in flight behind that step's kernels.
TEST(OverlappedStep, RoundDoesNotWaitForLocalSteps) {
  const Job job{.settings = {{"overlap", "delayed"}, {"synchronization.local_steps", "4"}}};
  run_job(job, "staged", [](Trainer& trainer) -> Result<> {
    ExchangeSession& session = trainer.worker.session();
    const Vector model = trainer.model();
    fake_cuda::set_stalled(trainer.handle);
    for (int step = 0; step < 3; ++step) GOSSAMER_TRY(session.exchange(model, 0.1));
    const auto status = session.group().wait([&] { return session.stats().rounds == 1; });
    fake_cuda::set_stalled(nullptr);
    return status;
  });
}

// The model has 128 chunks, like one of 125M parameters.
TEST(StreamedStep, SynchronizesAndLaunchesAsDocumented) {
  constexpr std::uint64_t kChunks = 128;
  struct Case {
    Job job;
    std::uint64_t hops, launches_per_chunk;
  };
  const Case cases[] = {
      {{.name = "delayed", .peers = 4}, 2, 5},
      {{.name = "split", .settings = {{"mixing.blocking_hops", "1"}}, .peers = 4}, 2, 5},
      {{.name = "blocking", .settings = {{"overlap", "none"}}, .peers = 4}, 2, 4},
      {{.name = "8-bit models", .settings = {{"compression.codec", "dither8"}}, .peers = 3}, 2, 5},
      {{.name = "d-psgd", .settings = {{"algorithm", "d-psgd"}}, .peers = 3}, 1, 2},
      {{.name = "choco", .settings = {{"algorithm", "choco-sgd"}}, .peers = 3}, 1, 2},
      {{.name = "choco per edge",
        .settings = {{"algorithm", "choco-sgd"}, {"topology.family", "one-peer-exponential"}},
        .peers = 3},
       1,
       3}};
  for (auto [job, hops, launches_per_chunk] : cases) {
    SCOPED_TRACE(job.name);
    double chunk_bytes = kModelBytes / kChunks;
    if (job.name.starts_with("choco")) chunk_bytes /= 8;  // its chunks wait with 4 bits per element
    job.settings.emplace_back("buffer_mib", fmt::format("{}", 32 * chunk_bytes / (1 << 20)));
    job.settings.emplace_back("transport.backend", "tcp");
    const auto outcomes = run_job(job, "staged"), reference = run_job(job, "");
    for (std::size_t rank = 0; rank < job.peers; ++rank) {
      const Outcome& peer = outcomes[rank];
      EXPECT_LE(peer.steady(&Counters::synchronizations), 4 * kSteps);
      // The weight check adds one launch per step.
      EXPECT_LE(peer.steady(&Counters::session_launches), (launches_per_chunk * kChunks + 1) * kSteps);
      EXPECT_GE(peer.steady(&Counters::session_launches), 2 * hops * kChunks * kSteps);
      EXPECT_EQ(peer.model_hash, reference[rank].model_hash);
    }
  }
}

// Takes a step, and returns the counters once all peers have completed its round.
Result<Counters> counters_after_round(Trainer& trainer) {
  ExchangeSession& session = trainer.worker.session();
  GOSSAMER_TRY(trainer.train(1));
  GOSSAMER_TRY(session.group().wait([&] {
    const SessionStats stats = session.stats();
    return stats.rounds == stats.next_round;
  }));
  GOSSAMER_TRY(session.group().barrier());
  const Counters result = counters();
  GOSSAMER_TRY(session.group().barrier());
  return result;
}

// The model and the buffers are 4,096 times smaller than for 1B parameters, which gives the same chunks.
TEST(StreamedStep, WaitsAndLaunchesLittleWithTheChunksOf1BParameters) {
  struct Case {
    const char* algorithm;
    const char* preset;
    std::size_t peers;  // with two, an asynchronous peer serves exactly one request per round
    std::uint64_t chunks;
    std::uint64_t launches_per_chunk;
  };
  const Case cases[] = {{"ad-psgd", "paper", 2, 477, 4},  {"ad-psgd", "tuned", 2, 239, 4},
                        {"d-psgd", "paper", 4, 477, 2},   {"d-psgd", "tuned", 4, 477, 4},
                        {"choco-sgd", "paper", 4, 60, 2}, {"choco-sgd", "tuned", 4, 60, 3}};
  for (const Case& each : cases) {
    SCOPED_TRACE(fmt::format("{}, {}", each.algorithm, each.preset));
    const Job job{.settings = {{"algorithm", each.algorithm},
                               {"preset", each.preset},
                               {"exact_steps", "0"},
                               {"buffer_mib", "0.0625"},
                               {"transport.backend", "tcp"}},
                  .peers = each.peers,
                  .floats = 1'000'000'000 / 4096};
    run_job(job, "staged", [&](Trainer& trainer) -> Result<> {
      constexpr std::uint64_t kLaunchesForWholeModel = 24;
      GOSSAMER_TRY_ASSIGN(const Counters before, counters_after_round(trainer));
      GOSSAMER_TRY_ASSIGN(const Counters after, counters_after_round(trainer));
      const std::uint64_t waits = after.synchronizations - before.synchronizations;
      const std::uint64_t launches = after.session_launches - before.session_launches;
      const std::uint64_t for_chunks = each.chunks * each.launches_per_chunk;
      if (waits <= 4 && launches >= for_chunks && launches <= for_chunks + kLaunchesForWholeModel) return {};
      return fail(Errc::internal, fmt::format("a round took {} waits and {} launches", waits, launches));
    });
  }
}

// These stay in their exact start.
std::vector<Job> exact_jobs() {
  return {{.name = "exact models", .settings = {{"exact_steps", "100"}}},
          {.name = "exact gradients", .settings = {{"exact_steps", "100"}}, .exact_gradients = true},
          {.name = "exact gradients, elastic",
           .settings = {{"exact_steps", "100"}, {"membership.mode", "elastic"}},
           .exact_gradients = true}};
}

// An average has more than 100 slices.
TEST(ExactStep, MatchesHostWithoutWaitingForSlices) {
  for (Job job : exact_jobs()) {
    SCOPED_TRACE(job.name);
    job.peers = 3;
    job.settings.insert(job.settings.end(), {{"buffer_mib", "0.0625"}, {"transport.backend", "tcp"}});
    for (const Outcome& peer : check_job(job, "staged")) {
      EXPECT_LE(peer.steady(&Counters::synchronizations), 4 * kSteps);
      EXPECT_GE(peer.steady(&Counters::session_launches), 50 * kSteps);
    }
  }
}

void expect_few_synchronizations(std::vector<Job> jobs, std::size_t floats) {
  for (Job& job : jobs) {
    job.floats = floats;
    job.settings.insert(job.settings.end(), {{"transport.backend", "tcp"}, {"timeouts.heartbeat", "5 min"}});
    for (const Outcome& peer : run_job(job, "staged")) {
      const std::uint64_t count = peer.steady(&Counters::synchronizations);
      EXPECT_GE(count, 1u) << job.name << ": the weight check needs one";
      EXPECT_LE(count, 4u) << job.name;
      fmt::print("{}: {} synchronizations per step\n", job.name, count);
    }
  }
}

// The exact start divides this model into five averages.
TEST(ExactStep, DoesNotWaitBetweenAverages) { expect_few_synchronizations(exact_jobs(), (4 << 20) + 1); }

// Needs 8 GB of memory.
TEST(LongStep, SynchronizesAtMostFourTimesFor125MParameters) {
  std::vector<Job> jobs = exact_jobs();
  jobs.push_back({.name = "default"});
  for (const char* algorithm : {"d-psgd", "choco-sgd"})
    jobs.push_back({.name = algorithm, .settings = {{"algorithm", algorithm}}});
  expect_few_synchronizations(jobs, 125'000'000);
}

}  // namespace
}  // namespace gossamer::testing::worker_test
