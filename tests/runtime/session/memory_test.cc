// Tests the start-up of a session and its memory use.
#include <gmock/gmock.h>

#include <cstdlib>
#include <numeric>

#include "base/host_memory.h"
#include "tests/runtime/session/sessions.h"

namespace {

// Counts this thread's allocations of vectors, which are the only over-aligned ones.
thread_local std::size_t vector_allocations = 0, largest_vector_bytes = 0;

}  // namespace

void* operator new(std::size_t size, std::align_val_t alignment) {
  ++vector_allocations;
  largest_vector_bytes = std::max(largest_vector_bytes, size);
  if (size >> 36 != 0) throw std::bad_alloc();  // a sanitizer would abort, and overcommitting would succeed
  void* memory = nullptr;
  if (::posix_memalign(&memory, static_cast<std::size_t>(alignment), size) != 0) throw std::bad_alloc();
  return memory;
}
void operator delete(void* memory, std::align_val_t) noexcept { std::free(memory); }
void operator delete(void* memory, std::size_t, std::align_val_t) noexcept { std::free(memory); }

namespace gossamer {
namespace {

using testing::HasSubstr;
using testing_support::must_run;
using testing_support::run_peers;

constexpr std::size_t kFloats = 4001;

// Four peers that split the model into about 64 chunks.
ExchangeOptions chunked(const std::string& algorithm, const std::string& family = "ring") {
  ExchangeOptions exchange = testing_support::exchange_of(algorithm, family, 4);
  exchange.buffer_mib = 1. / 128;
  return exchange;
}

TEST(SessionMemory, BroadcastsInitialModelInSlices) {
  std::vector<float> expected(kFloats);
  std::iota(expected.begin(), expected.end(), 1.f);
  for (const Overlap overlap : {Overlap::none, Overlap::delayed}) {
    ExchangeOptions exchange = chunked("d-psgd", "star");  // the chain is not part of this graph
    exchange.overlap = overlap;
    must_run(exchange, kFloats, [&](ExchangeSession& session) -> Result<> {
      std::vector<float> model = session.group().rank() == 0 ? expected : std::vector<float>(kFloats);
      GOSSAMER_TRY(session.start(model));
      EXPECT_TRUE(model == expected);
      EXPECT_LT(session.stats().bytes_sent, kFloats) << "the broadcast is not training traffic";
      GOSSAMER_TRY(session.exchange(std::span(model), 0));
      GOSSAMER_TRY(session.finish(std::span(model), 0));
      return session.leave();
    });
  }
}

TEST(SessionMemory, TrainingAllocatesNoVectors) {
  std::vector<ExchangeOptions> cases = {chunked("all-reduce"), chunked("d-psgd"), chunked("sgp")};
  cases.emplace_back(chunked("choco-sgd", "one-peer-exponential")).mixing.options["replica_dtype"] = "bf16";
  cases.emplace_back(chunked("d-psgd", "random-matching")).compression.codec = CodecId::bf16;
  cases.emplace_back(chunked("d-psgd")).mixing.order = MixingOrder::combine_then_adapt;
  cases.emplace_back(chunked("all-reduce")).compression.codec = CodecId::bf16;
  cases.emplace_back(chunked("d-psgd", "one-peer-exponential")).compression.codec = CodecId::bf16;
  cases.back().mixing.options["hops"] = 2.0;
  cases.emplace_back(chunked("choco-sgd")).compression = {.codec = CodecId::top_k, .ratio = 0.1};
  for (const ExchangeOptions& exchange : cases)
    must_run(exchange, kFloats, [&](ExchangeSession& session) -> Result<> {
      std::vector<float> model(kFloats), gradient(kFloats);
      EXPECT_GT(std::exchange(vector_allocations, 0), 0u);
      GOSSAMER_TRY(session.start(model));
      for (int step = 0; step < 4; ++step) {
        GOSSAMER_TRY(session.gradient(std::span(gradient), 0));
        GOSSAMER_TRY(session.exchange(std::span(model), 0));
      }
      GOSSAMER_TRY(session.finish(std::span(model), 0));
      EXPECT_EQ(vector_allocations, 0u) << "case " << &exchange - cases.data();
      return session.leave();
    });
}

TEST(SessionMemory, ResetsAlgorithmWithoutCopyingModel) {
  ExchangeOptions exchange = chunked("d-psgd", "complete");
  exchange.outer.lr = 0.5;
  exchange.synchronization.average_every = 1;
  must_run(exchange, kFloats, [&](ExchangeSession& session) -> Result<> {
    std::vector<float> model(kFloats);
    GOSSAMER_TRY(session.start(model));
    GOSSAMER_TRY(session.exchange(std::span(model), 0));
    std::iota(model.begin(), model.end(), static_cast<float>(session.group().rank()));
    largest_vector_bytes = 0;
    GOSSAMER_TRY(session.algorithm_state().reset(std::span(model)));
    EXPECT_LT(largest_vector_bytes, kFloats * sizeof(float) / 4);

    // The outer step moves halfway from the anchor to the mean, so it ends at the mean only if both agree.
    GOSSAMER_TRY(session.exchange(std::span(model), 0));
    std::vector<float> mean(kFloats);
    std::iota(mean.begin(), mean.end(), 1.5f);
    EXPECT_TRUE(model == mean);
    GOSSAMER_TRY(session.finish(std::span(model), 0));
    return session.leave();
  });
}

TEST(SessionMemory, RejectsConfigThatCannotFit) {
  if (host_memory_limits().empty()) GTEST_SKIP() << "needs /proc/meminfo";
  // top-k is not chunked, so without the check the first allocation fails instead of filling the host.
  ExchangeOptions exchange = testing_support::exchange_of("choco-sgd", "one-peer-exponential", 4);
  exchange.compression = {.codec = CodecId::top_k, .ratio = 0.01};
  for (const auto& result :
       run_peers(exchange, std::size_t{1} << 40, [](ExchangeSession&) { return Result<>(); })) {
    ASSERT_FALSE(result);
    EXPECT_THAT(result.error().message,
                testing::AllOf(HasSubstr("out of memory: this host has"), HasSubstr("for 4 processes"),
                               HasSubstr("algorithm state 17.6 TB"), HasSubstr("synchronous d-psgd")));
  }

  exchange.check_memory = false;
  for (const auto& result :
       run_peers(exchange, std::size_t{1} << 40, [](ExchangeSession&) { return Result<>(); })) {
    ASSERT_FALSE(result);
    EXPECT_THAT(result.error().message, HasSubstr("out of memory: an allocation failed"));
  }
}

}  // namespace
}  // namespace gossamer
