// Tests the streaming exchange: results do not depend on chunking, memory is bounded, and peers may fail
// while a model is in transit.
#include <gtest/gtest.h>

#include <map>
#include <set>

#include "runtime/config/buffer_plan.h"
#include "runtime/config/composition.h"
#include "tests/simulator/runs.h"
#include "tests/simulator/wrong_mixer.h"

namespace gossamer::streaming_test {
namespace {

using std::chrono::milliseconds;
using testing_support::describe;
using testing_support::must_simulate;
using testing_support::small_run;

constexpr double kMibPerFloat = 4. / (1 << 20);

// Compares a run whose chunks take the bytes of `chunk` fp32 elements with the same run in one chunk.
void expect_independent_of_chunks(RunConfig run, double chunk) {
  const auto whole = must_simulate({.run = run});
  run.buffer_mib = 32 * chunk * kMibPerFloat;
  const auto streamed = must_simulate({.run = run});
  EXPECT_TRUE(streamed.good()) << describe(streamed);
  EXPECT_GT(streamed.network.puts, whole.network.puts) << "the model was not split";
  EXPECT_TRUE(streamed.models == whole.models);
}

TEST(Streaming, SynchronousAlgorithmsAreBitwiseIdentical) {
  for (const Algorithm& algorithm : algorithms()) {
    if (algorithm.asynchronous || algorithm.needs_full_vector || algorithm.needs_full_tensors) continue;
    SCOPED_TRACE(algorithm.name);
    RunConfig run = run_of(algorithm, {}).value();
    run.trainer = small_run("", "ring", 8, 3 * run.synchronization.local_steps).trainer;
    run.trainer.task.dimension = algorithm.reads_segments ? 1500 : 43;  // its state has blocks of 256
    run.compression = {.codec = algorithm.fp32_only ? CodecId::none : CodecId::bf16};
    run.ratio_warmup = 0;
    expect_independent_of_chunks(run, 2);
  }
}

TEST(Streaming, BlockCodecsAreBitwiseIdentical) {
  for (const CodecId codec :
       {CodecId::qsgd, CodecId::terngrad, CodecId::natural, CodecId::sign, CodecId::int4})
    for (const Scope scope : {Scope::tensor, Scope::model}) {
      SCOPED_TRACE(static_cast<int>(codec));
      RunConfig run = small_run("choco-sgd", "ring", 3, 3);
      run.trainer.task.dimension = 2500;
      run.trainer.task.tensors = 3;
      run.compression = {.codec = codec, .scope = scope};
      expect_independent_of_chunks(run, 40);
    }
}

TEST(Streaming, OverlapAndOuterOptimizerAreBitwiseIdentical) {
  for (const Overlap overlap : {Overlap::none, Overlap::delayed, Overlap::layerwise})
    for (const std::uint32_t average_every : {0u, 1u, 3u}) {
      RunConfig run = small_run("d-psgd", "one-peer-exponential", 5, 6);
      run.trainer.task.dimension = 47;
      run.trainer.task.tensors = 2;
      run.bucket_mib = kMibPerFloat;
      run.overlap = overlap;
      run.outer = {.lr = 0.7, .momentum = 0.9, .nesterov = true};
      run.synchronization.average_every = average_every;
      expect_independent_of_chunks(run, 2);
    }
}

TEST(Streaming, LargeAllReducesAreBitwiseIdentical) {
  for (const std::size_t peers : {9, 33, 64})
    for (const char* algorithm : {"all-reduce", "d-psgd"}) {
      SCOPED_TRACE(::testing::Message() << algorithm << ", " << peers << " peers");
      const bool gossips = algorithm == std::string("d-psgd");
      if (!gossips && peers <= 32) continue;  // a ring
      RunConfig run =
          small_run(algorithm, gossips ? "one-peer-exponential" : "complete", peers, gossips ? 3 : 1);
      run.trainer.task.dimension = 100;
      run.synchronization.average_every = gossips ? 2 : 0;
      expect_independent_of_chunks(run, 16);
    }
}

TEST(Streaming, LargerWindowsAreFasterAndBitwiseIdentical) {
  for (const auto& [algorithm, codec] : {std::pair("d-psgd", CodecId::bf16),
                                         {"choco-sgd", CodecId::sign},
                                         {"all-reduce", CodecId::none},
                                         {"all-reduce", CodecId::int8}}) {
    SCOPED_TRACE(::testing::Message() << algorithm << ", codec " << static_cast<int>(codec));
    sim::SimulationSetup setup{.run = small_run(algorithm, "one-peer-exponential", 4, 4)};
    setup.run.trainer.task.dimension = 1 << 16;
    setup.run.buffer_mib = 1. / 16;
    setup.run.compression.codec = codec;
    if (setup.run.algorithm != "all-reduce") setup.run.synchronization.exact_steps = 2;
    setup.network.latency = {.base = milliseconds(15)};
    const auto narrow = must_simulate(setup, sim::Checks::off);
    setup.run.network.bandwidth_delay = 1 << 14;
    const auto wide = must_simulate(setup, sim::Checks::off);
    EXPECT_TRUE(wide.good()) << describe(wide);
    EXPECT_TRUE(wide.models == narrow.models);
    EXPECT_LT(wide.seconds, 0.7 * narrow.seconds);
  }
}

TEST(Streaming, WindowsGrowWithinTheMemoryBound) {
  for (const CodecId codec : {CodecId::none, CodecId::int8, CodecId::sign})
    for (const std::size_t peers : {4, 64})
      for (const std::size_t size : {25'000'000, 1'200'000'000}) {
        RunConfig run = small_run("d-psgd", "one-peer-exponential", peers);
        run.compression.codec = codec;
        const std::size_t bytes = size * sizeof(float), pool = buffer_budget(run, bytes);
        const auto topology = make_topology(run.topology).value();
        run.network.bandwidth_delay = bandwidth_delay(run, std::chrono::microseconds(500));
        EXPECT_EQ(window_scale(run, bytes), 1u);
        for (const int ms : {0, 2, 30, 1000}) {
          run.network.bandwidth_delay = bandwidth_delay(run, milliseconds(ms));
          const BufferPlan plan(run, *topology, Layout::flat(size));
          EXPECT_LE(plan.estimate().value().buffers, (ms == 0 ? 2 : 8) * pool);
          // No codec leaves less for an exact average.
          const auto chunk = compose_codec(run).value()->capacity(plan.chunks(0).front().layout);
          const BufferLimits limits = plan.limits(chunk);
          EXPECT_GE(limits.window * limits.payload_size, window_scale(run, bytes) * pool / 9);
          if (peers == 4) {
            EXPECT_GE(static_cast<double>(limits.window * limits.payload_size),
                      0.95 * std::min(1.25e6 * ms, static_cast<double>(pool)));
          }
        }
        run.buffer_mib = 16;
        run.network = {};
        EXPECT_EQ(bandwidth_delay(run, milliseconds(30)), 0);
      }
}

TEST(Streaming, WindowsFollowBandwidthTimesDelay) {
  const auto window_bytes = [](double bits_per_second, Duration round_trip) {
    RunConfig run = small_run("d-psgd", "ring", 4);
    run.network.bandwidth_delay = bandwidth_delay(run, round_trip, bits_per_second / 8);
    const auto topology = make_topology(run.topology).value();
    const BufferLimits limits =
        BufferPlan(run, *topology, Layout::flat(125'000'000)).expected_limits().value();
    return static_cast<double>(limits.window * limits.payload_size);
  };
  const double smallest = window_bytes(1e9, Duration());
  EXPECT_EQ(window_bytes(20e6, milliseconds(100)), smallest);
  EXPECT_EQ(window_bytes(400e9, std::chrono::microseconds(100)), smallest);
  for (const double rate : {20e6, 10e9, 200e9, 400e9})
    EXPECT_GE(window_bytes(rate, milliseconds(2)), rate / 8 * 0.002) << rate;
}

// The link of each host limits the speed, so the time of a step tells the bytes on the busiest one.
TEST(Streaming, ExactStepsLoadHostsLikeARing) {
  constexpr std::size_t kSize = 4096;
  constexpr double kBytesPerSecond = 1e5;
  for (const std::vector<PeerId>& hosts : {std::vector<PeerId>{8, 8, 8, 8, 8}, {8, 3, 7, 8, 1, 6}})
    for (const std::string algorithm : {"all-reduce", "d-psgd"}) {
      sim::SimulationSetup setup;
      PeerId peers = 0;
      for (const PeerId ranks : hosts) {
        auto& host = setup.network.racks.emplace_back();
        host.uplink = kBytesPerSecond;
        while (host.peers.size() < ranks) host.peers.push_back(peers++);
      }
      setup.run = small_run(algorithm, "ring", peers);
      setup.run.trainer.task.dimension = kSize;
      setup.run.network.shares_hosts = true;
      if (algorithm != "all-reduce") setup.run.synchronization.exact_steps = 10;
      const auto seconds_of = [&](std::uint64_t steps) {
        setup.run.trainer.steps = steps;
        const auto outcome = must_simulate(setup, sim::Checks::off);
        EXPECT_TRUE(outcome.good()) << describe(outcome);
        return outcome.seconds;
      };
      const double bytes = (seconds_of(2) - seconds_of(1)) * kBytesPerSecond / kSize;
      const double ring = 8.0 * (peers - 1) / peers;
      EXPECT_NEAR(bytes / ring, 1.2, 0.3) << algorithm << ", " << peers << " peers";
    }
}

TEST(Streaming, AveragesDoNotShrinkChunks) {
  const Layout model = Layout::flat(125'000'000);
  for (const std::size_t peers : {9, 16, 32, 33, 1000, 1024}) {
    RunConfig gossip = small_run("d-psgd", "one-peer-exponential", peers), periodic = gossip;
    periodic.synchronization.average_every = 100;
    const auto topology = make_topology(gossip.topology).value();
    const std::size_t chunks = BufferPlan(gossip, *topology, model).chunks(0).size();
    for (const RunConfig& run : {periodic, small_run("all-reduce", "one-peer-exponential", peers)}) {
      if (run.algorithm == "all-reduce" && peers <= 32) continue;  // a ring, and no gossip
      const BufferPlan plan(run, *topology, model);
      EXPECT_EQ(plan.chunks(0).size(), chunks) << run.algorithm << ", " << peers << " peers";
      EXPECT_GT(plan.chunks(0).front().layout.size() * sizeof(float), 1u << 20);
      EXPECT_LE(plan.estimate().value().total(), model.size() * sizeof(float) / 2);
    }
  }
}

TEST(Streaming, ChunksFollowTheSizeOfTheirPayloads) {
  const Layout model = Layout::flat(1'000'000'000);
  for (const char* family : {"ring", "one-peer-exponential"})
    for (const std::size_t peers : {4, 64}) {
      const auto chunks_of = [&](const char* algorithm, CodecId codec) {
        RunConfig run = small_run(algorithm, family, peers);
        run.compression.codec = codec;
        const auto topology = make_topology(run.topology).value();
        return BufferPlan(run, *topology, model).chunks(0).size();
      };
      EXPECT_LE(chunks_of("choco-sgd", CodecId::qsgd), 64u);
      EXPECT_LE(chunks_of("choco-sgd", CodecId::sign), 64u);
      for (const char* algorithm : {"d-psgd", "ad-psgd"})
        EXPECT_LE(chunks_of(algorithm, CodecId::dither8), chunks_of(algorithm, CodecId::none) / 2 + 1);
    }
}

// The limits are 5 % above what fp32 chunks of 8 MiB need.
TEST(Streaming, LongerChunksAddLittleMemory) {
  for (const auto& [algorithm, codec, bytes] : {std::tuple("choco-sgd", CodecId::qsgd, 12.3e9),
                                                {"ad-psgd", CodecId::none, 8.5e9},
                                                {"ad-psgd", CodecId::dither8, 8.3e9},
                                                {"d-psgd", CodecId::none, 0.3e9}}) {
    RunConfig run = small_run(algorithm, "ring", 4);
    run.compression.codec = codec;
    const auto topology = make_topology(run.topology).value();
    const MemoryEstimate memory = BufferPlan(run, *topology, Layout::flat(1'000'000'000)).estimate().value();
    EXPECT_LE(static_cast<double>(memory.total()), 1.05 * bytes) << algorithm;
  }
}

TEST(Streaming, RegisteredMemoryIsIndependentOfPeerCount) {
  constexpr std::size_t kSize = 4096;
  for (const char* family : {"random-matching", "complete"})
    for (const std::size_t peers : {4, 12}) {
      RunConfig run = small_run("d-psgd", family, peers, family == std::string("complete") ? 2 : 24);
      run.trainer.task.dimension = kSize;
      run.buffer_mib = kSize / 4 * kMibPerFloat;
      const auto outcome = must_simulate({.run = run}, sim::Checks::off);
      EXPECT_TRUE(outcome.good()) << describe(outcome);
      const auto topology = make_topology(run.topology).value();
      const MemoryEstimate estimate = BufferPlan(run, *topology, Layout::flat(kSize)).estimate().value();
      for (const auto& peer : outcome.peers) {
        EXPECT_LE(peer.peak_memory, kSize * sizeof(float) / 2) << family << ", " << peers << " peers";
        EXPECT_NEAR(static_cast<double>(peer.peak_memory) / static_cast<double>(estimate.total()), 1, 0.3);
      }
    }
}

TEST(Streaming, BuffersOfLargeModelsStayBelow512Mib) {
  for (const char* algorithm : {"all-reduce", "d-psgd"})
    for (const char* family : {"ring", "one-peer-exponential", "complete"}) {
      const RunConfig run = small_run(algorithm, family, 64);
      const auto topology = make_topology(run.topology).value();
      EXPECT_LE(BufferPlan(run, *topology, Layout::flat(1'200'000'000)).estimate().value().total(),
                512u << 20);
    }
}

TEST(Streaming, Bf16StaysWithinMemoryTargets) {
  for (const std::uint32_t hops : {1, 2})
    for (const std::size_t peers : {2, 5, 8, 64})
      for (const std::size_t size : {16 << 20, 1'200'000'000}) {
        RunConfig run = small_run("d-psgd", "one-peer-exponential", peers);
        run.compression.codec = CodecId::bf16;
        run.mixing.options["hops"] = static_cast<double>(hops);
        const auto topology = make_topology(run.topology).value();
        EXPECT_LE(BufferPlan(run, *topology, Layout::flat(size)).estimate().value().total(),
                  std::min<std::size_t>(size * sizeof(float) / 2, 512 << 20))
            << peers << " peers, " << hops << " hops";
      }
}

TEST(LongStreaming, CompetingRoundsAreAsFastAsSgp) {
  const auto seconds_of = [](const char* algorithm, const char* family, std::uint32_t stale) {
    sim::SimulationSetup setup{.run = small_run(algorithm, family, 16, 60)};
    setup.run.trainer.task.dimension = 1280;
    if (stale > 0) setup.run.synchronization = {.mode = Synchronization::stale, .stale = stale};
    setup.network =
        sim::parse_network(
            "{nic_bandwidth: 100 Mbit/s, emulated_model: {parameters: 25.6 M, compute: 100 ms}}", "test")
            .value();
    return must_simulate(setup, sim::Checks::off).seconds;
  };
  const double sgp = seconds_of("sgp", "one-peer-exponential", 0);
  const double overlap = seconds_of("sgp", "one-peer-exponential", 1),
               equidyn = seconds_of("d-psgd", "equidyn", 0);
  std::printf("SGP %.1f s, Overlap SGP %.1f s, EquiDyn %.1f s\n", sgp, overlap, equidyn);
  EXPECT_LE(overlap, 1.05 * sgp);
  EXPECT_LE(equidyn, 1.05 * sgp);
}

// Unchunked, the payloads of peers that are ahead would delay their receivers more in every round.
TEST(LongStreaming, PeriodicScheduleRunsAtLineRate) {
  sim::SimulationSetup setup{.run = small_run("d-psgd", "one-peer-exponential", 32, 24)};
  setup.run.trainer.task.dimension = 1280;
  setup.run.mixing.options["hops"] = 2.0;
  setup.network =
      sim::parse_network("{nic_bandwidth: 100 Mbit/s, emulated_model: {parameters: 25.6 M, compute: 100 ms}}",
                         "test")
          .value();
  const double ideal = 24 * (0.1 + 2 * 25.6e6 * 32 / 100e6);
  EXPECT_NEAR(must_simulate(setup, sim::Checks::off).seconds / ideal, 1.05, 0.05);
}

// Counts the chunks that arrive from rank 2 in each round.
class ChunkCounter final : public testing_support::ForwardingMixer {
 public:
  ChunkCounter(std::unique_ptr<Mixer> inner, std::map<Round, int>& counts)
      : ForwardingMixer(std::move(inner)), counts_(counts) {}
  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    for (const Arrival& arrival : arrivals) counts_[info.round] += arrival.from == 2;
    return inner_->arrived(stream, info, arrivals);
  }
  Result<Plan> mix(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals,
                   std::span<float> vector) override {
    for (const Arrival& arrival : arrivals) counts_[info.round] += arrival.from == 2;
    return inner_->mix(stream, info, arrivals, vector);
  }

 private:
  std::map<Round, int>& counts_;
};

TEST(Streaming, SurvivesCrashInTheMiddleOfAModel) {
  constexpr int kChunks = 24;
  for (const char* algorithm : {"d-psgd", "choco-sgd", "sgp"}) {
    bool partial = false;
    for (const int crash_ms : {70, 77, 84}) {
      sim::SimulationSetup setup{.run = small_run(algorithm, "ring", 5, 10)};
      setup.run.trainer.task.dimension = 2 * kChunks;
      setup.run.buffer_mib = 64 * kMibPerFloat;
      if (setup.run.algorithm == "choco-sgd") setup.run.buffer_mib /= 2;  // its chunks wait in bf16
      setup.run.compression.codec = CodecId::bf16;
      setup.run.membership.mode = MembershipMode::elastic;
      setup.network.compute = {.base = milliseconds(1)};
      setup.network.latency = {.base = milliseconds(1)};
      setup.faults.crashes = {{.peer = 2, .at = milliseconds(crash_ms), .restart_after = milliseconds(20)}};
      std::map<Round, int> counts;
      setup.wrap = [&](PeerId peer, std::unique_ptr<Mixer> mixer) -> std::unique_ptr<Mixer> {
        if (peer != 1) return mixer;
        return std::make_unique<ChunkCounter>(std::move(mixer), counts);
      };
      const auto outcome = must_simulate(setup);
      EXPECT_TRUE(outcome.good()) << algorithm << ": " << describe(outcome);
      EXPECT_EQ(outcome.view, 2u);
      for (const auto& [round, count] : counts) partial |= count > 0 && count < kChunks;
    }
    EXPECT_TRUE(partial) << algorithm << ": no crash interrupted a model";
  }
}

}  // namespace
}  // namespace gossamer::streaming_test
