// Checks that synchronous runs are bitwise identical, regardless of transport and timing.
#include <gtest/gtest.h>

#include "tests/e2e/command.h"

namespace gossamer::e2e::reproducibility_test {
namespace {

const Args kShort = {"trainer.epochs=2", "report.interval_steps=5", "report.evaluate_every_epochs=0"};

struct Method {
  const char* label;
  const char* example;
  Args sets;
};

void PrintTo(const Method& method, std::ostream* out) { *out << method.label; }

class Reproducibility : public testing::TestWithParam<Method> {
 protected:
  // Runs the example and returns the bytes of the averaged model and all local models.
  std::string models(const std::string& name, Args more) {
    Args sets = kShort;
    sets.insert(sets.end(), GetParam().sets.begin(), GetParam().sets.end());
    sets.insert(sets.end(), more.begin(), more.end());
    const std::string out = scratch_ / name;
    const ProcessResult run = gossamer(digits(GetParam().example, out, sets), scratch_);
    EXPECT_EQ(run.code, 0) << run.err;
    std::string bytes = contents(out + "/model.safetensors");
    for (int peer = 0; peer < 8; ++peer)
      bytes += contents(out + "/model-" + std::to_string(peer) + ".safetensors");
    return bytes;
  }

  Scratch scratch_;
};

TEST_P(Reproducibility, HoldsAcrossTransportsAndRepeats) {
  const std::string reference = models("built-in", {"transport={backend: tcp}"});
  ASSERT_GT(reference.size(), 9u * 17226 * 4);
  EXPECT_TRUE(models("tcp", {"transport.ucx_tls=tcp,self"}) == reference) << "UCX over TCP";
  EXPECT_TRUE(models("shared", {"transport.ucx_tls=sm,self"}) == reference) << "UCX over shared memory";
  EXPECT_TRUE(models("copied", {"transport={backend: ucx, ucx_tls: \"sm,self\"}", "internal.no_zero_copy"}) ==
              reference)
      << "without zero-copy";
  EXPECT_TRUE(models("again", {"transport.ucx_tls=sm,self"}) == reference)
      << "two runs with the same seed differ";
  EXPECT_FALSE(models("other", {"transport={backend: tcp}", "seed=2"}) == reference)
      << "the seed has no effect";
}

class LibfabricReproducibility : public Reproducibility {};

TEST_P(LibfabricReproducibility, MatchesBuiltInBackend) {
  const std::string reference = models("built-in", {"transport={backend: tcp}"});
  EXPECT_TRUE(models("tcp", {"transport={backend: libfabric, provider: tcp, interface: lo}"}) == reference)
      << "over TCP";
  EXPECT_TRUE(models("shm", {"transport.provider=shm"}) == reference) << "over shared memory";
}

#ifdef GOSSAMER_HAVE_LIBFABRIC
INSTANTIATE_TEST_SUITE_P(Methods, LibfabricReproducibility,
                         testing::Values(Method{"d_psgd_ring", "d-psgd", {}}),
                         [](const auto& info) { return info.param.label; });
#else
GTEST_ALLOW_UNINSTANTIATED_PARAMETERIZED_TEST(LibfabricReproducibility);
#endif

INSTANTIATE_TEST_SUITE_P(
    Methods, Reproducibility,
    testing::Values(Method{"all_reduce", "all-reduce", {}}, Method{"d_psgd_ring", "d-psgd", {}},
                    Method{"d_psgd_chunked", "d-psgd", {"buffer_mib=0.25"}},
                    Method{"choco_qsgd_hypercube", "choco-sgd", {}},
                    Method{"choco_top_k_ring_aggregate",
                           "choco-sgd",
                           {"topology={family: ring, peers: 8}", "compression={codec: top-k, ratio: 0.01}",
                            "mixing={step_size: 0.1}"}}),
    [](const auto& info) { return info.param.label; });

}  // namespace
}  // namespace gossamer::e2e::reproducibility_test
