// `trainer.device: cuda` without a GPU: the command has the guarded device instead of CUDA, and loops instead
// of cuBLAS.  A run there ends as the same run on the CPU does, within rounding.
#include <gtest/gtest.h>

#include <cmath>
#include <random>

#include "tests/e2e/command.h"

namespace gossamer::e2e {
namespace {

struct Training {
  std::string label;
  Words sets;
};
void PrintTo(const Training& training, std::ostream* out) { *out << training.label; }

// Of the text format, which stays sparse: two classes, told apart by the sign of the first feature.
std::string sparse_samples() {
  std::mt19937 random(7);
  std::string lines;
  for (int i = 0; i < 300; ++i) {
    const int sign = random() % 2 == 0 ? 1 : -1;
    lines += std::to_string(sign) + " 1:" + std::to_string(sign * static_cast<int>(1 + random() % 3));
    for (int column = 2; column <= 40; ++column)
      if (random() % 8 == 0)
        lines += " " + std::to_string(column) + ":" + std::to_string(static_cast<int>(random() % 5) - 2);
    lines += "\n";
  }
  return lines;
}

class OnADevice : public testing::Test {
 protected:
  void SetUp() override {
    static const Ended probe = run("probe", {"topology={peers: 1}", "trainer.steps=1"}, "cuda");
    if (probe.code == 7 && probe.err.find("no CUDA") != std::string::npos) GTEST_SKIP() << probe.err;
  }
  Ended run(const std::string& out, Words sets, const std::string& device, const Words& flags = {}) {
    const Words usual = {"topology={peers: 2}", "trainer.steps=40", "trainer.schedule.kind=constant"};
    sets.insert(sets.begin(), usual.begin(), usual.end());
    sets.push_back("trainer.device=" + device);
    Words words = digits("d-psgd", scratch_ / out, sets);
    words.insert(words.end(), flags.begin(), flags.end());
    return gossamer(words, scratch_);
  }
  void expect_same_end(const std::string& one, const std::string& other) {
    const auto ends = [&](const std::string& out) {
      return std::pair(summary(scratch_ / out)["mean_model"], rows(scratch_ / out, 1).back());
    };
    const auto [mean, row] = ends(one);
    const auto [other_mean, other_row] = ends(other);
    EXPECT_EQ(other_row["step"], row["step"]);
    for (const auto& [a, b] : {std::pair(mean, other_mean), {row, other_row}}) {
      const double loss = a["loss"].get<double>();
      EXPECT_NEAR(b["loss"].get<double>(), loss, 1e-3 * loss) << a << " and " << b;
    }
  }

  Scratch scratch_;
};

class Trainings : public OnADevice, public testing::WithParamInterface<Training> {};
INSTANTIATE_TEST_SUITE_P(
    Every, Trainings,
    testing::Values(
        Training{"mlp_sgd", {"trainer.optimizer={learning_rate: 0.1, weight_decay: 0.01}"}},
        Training{"mlp_momentum", {"trainer.l2=0.001"}},
        Training{"mlp_nesterov", {"trainer.optimizer={learning_rate: 0.05, momentum: 0.9, nesterov: true}"}},
        Training{"mlp_adamw", {"trainer.optimizer={name: adamw, learning_rate: 0.003, weight_decay: 0.1}"}},
        Training{"mlp_layerwise", {"overlap=layerwise"}},
        Training{"mlp_merged_layers", {"overlap=layerwise", "bucket_mib=auto"}},
        Training{"mlp_first_layers_first",
                 {"overlap=layerwise", "bucket_mib=0.001", "priority_scheduling=true"}},
        Training{"mlp_delayed", {"overlap=delayed"}}, Training{"mlp_all_reduce", {"algorithm=all-reduce"}},
        Training{"logistic", {"trainer.task=logistic"}},
        Training{"logistic_adamw",
                 {"trainer.task=logistic", "trainer.optimizer={name: adamw, learning_rate: 0.003}"}},
        Training{"logistic_two_classes_sparse",
                 {"trainer.task=logistic", "trainer.data={format: libsvm, file: sparse}"}},
        Training{"mlp_sparse", {"trainer.data={format: libsvm, file: sparse}"}},
        Training{"linear",
                 {"trainer.task=linear", "trainer.data={format: libsvm, file: sparse, regression: true}",
                  "trainer.optimizer={learning_rate: 0.01}"}}),
    [](const auto& info) { return info.param.label; });

TEST_P(Trainings, EndLikeThoseOfTheCpu) {
  scratch_.file("sparse", sparse_samples());
  for (const char* device : {"cpu", "cuda"}) {
    const Ended ended = run(device, GetParam().sets, device);
    ASSERT_EQ(ended.code, 0) << device << ": " << ended.err;
  }
  expect_same_end("cpu", "cuda");
}

TEST_F(OnADevice, ARunThatGoesOnHasTheBitsOfTheWholeRun) {
  const Words sets = {"checkpoint={every: 15 steps}",
                      "trainer.optimizer={name: adamw, learning_rate: 0.003}"};
  ASSERT_EQ(run("out", sets, "cuda").code, 0);
  const std::string whole = contents(scratch_ / "out/model.safetensors");
  for (const char* device : {"cuda", "cpu"}) {
    const Ended again = run("out", sets, device, {"--resume"});
    ASSERT_EQ(again.code, 0) << again.err;
    EXPECT_EQ(rows(scratch_ / "out", 0).back()["step"], 40);
    EXPECT_EQ(contents(scratch_ / "out/model.safetensors") == whole, device == std::string("cuda")) << device;
  }
}

TEST_F(OnADevice, PeersThatShareAGpuSaySo) {
  const Ended ended =
      gossamer({"run", source_root() + "/examples/digits/d-psgd.yaml", "--peers", "2", "--out",
                scratch_ / "out", "--set", "trainer.device=cuda", "--set", "trainer.steps=1"},
               scratch_, {{"CUDA_VISIBLE_DEVICES", "0"}});
  EXPECT_EQ(ended.code, 0);
  for (const char* part : {"[peer 0] info    trains on GPU 0, ", "sees 1 GPU, and is peer 2 of its machine"})
    EXPECT_NE(ended.err.find(part), std::string::npos) << "no `" << part << "` in: " << ended.err;
}

}  // namespace
}  // namespace gossamer::e2e
