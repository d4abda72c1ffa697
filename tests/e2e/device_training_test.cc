// Checks that `trainer.device: cuda` matches CPU training up to rounding. Without a GPU, the executable under
// test uses the fake CUDA driver and a fake cuBLAS.
#include <gtest/gtest.h>

#include <cmath>
#include <filesystem>
#include <random>

#include "tests/e2e/command.h"

namespace gossamer::e2e::device_training_test {
namespace {

struct Training {
  std::string label;
  Args sets;
};
void PrintTo(const Training& training, std::ostream* out) { *out << training.label; }

// Returns sparse LIBSVM data with two classes, separable by the sign of the first feature.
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

class DeviceTraining : public testing::Test {
 protected:
  void SetUp() override {
    static const ProcessResult probe = run("probe", {"topology={peers: 1}", "trainer.steps=1"}, "cuda");
    if (probe.code == 7 && probe.err.find("no CUDA") != std::string::npos) GTEST_SKIP() << probe.err;
  }
  ProcessResult run(const std::string& out, Args sets, const std::string& device, const Args& flags = {}) {
    const Args usual = {"topology={peers: 2}", "trainer.steps=40", "trainer.schedule.kind=constant"};
    sets.insert(sets.begin(), usual.begin(), usual.end());
    sets.push_back("trainer.device=" + device);
    Args args = digits("d-psgd", scratch_ / out, sets);
    args.insert(args.end(), flags.begin(), flags.end());
    return gossamer(args, scratch_);
  }
  void expect_same_result(const std::string& one, const std::string& other) {
    const auto results = [&](const std::string& out) {
      return std::pair(summary(scratch_ / out)["mean_model"], rows(scratch_ / out, 1).back());
    };
    const auto [mean, row] = results(one);
    const auto [other_mean, other_row] = results(other);
    EXPECT_EQ(other_row["step"], row["step"]);
    for (const auto& [a, b] : {std::pair(mean, other_mean), {row, other_row}}) {
      const double loss = a["loss"].get<double>();
      EXPECT_NEAR(b["loss"].get<double>(), loss, 1e-3 * loss) << a << " and " << b;
    }
  }

  Scratch scratch_;
};

class DeviceConfigs : public DeviceTraining, public testing::WithParamInterface<Training> {};
INSTANTIATE_TEST_SUITE_P(
    Every, DeviceConfigs,
    testing::Values(
        Training{"mlp_sgd", {"trainer.optimizer={learning_rate: 0.1, weight_decay: 0.01}"}},
        Training{"mlp_momentum", {}},
        Training{"mlp_nesterov", {"trainer.optimizer={learning_rate: 0.05, momentum: 0.9, nesterov: true}"}},
        Training{
            "mlp_adamw",
            {"trainer.optimizer={name: adamw, learning_rate: 0.003, weight_decay: 0.1}", "lr_scale=auto"}},
        Training{"mlp_layerwise", {"overlap=layerwise"}},
        Training{"mlp_merged_layers", {"overlap=layerwise", "bucket_mib=auto"}},
        Training{"mlp_priority_scheduling",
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

TEST_P(DeviceConfigs, MatchesCpu) {
  scratch_.file("sparse", sparse_samples());
  for (const char* device : {"cpu", "cuda"}) {
    const ProcessResult result = run(device, GetParam().sets, device);
    ASSERT_EQ(result.code, 0) << device << ": " << result.err;
  }
  expect_same_result("cpu", "cuda");
}

TEST_F(DeviceTraining, ResumeIsBitwiseIdentical) {
  const Args sets = {"checkpoint={every: 15 steps}", "trainer.optimizer={name: adamw, learning_rate: 0.003}",
                     "lr_scale=auto"};
  ASSERT_EQ(run("out", sets, "cuda").code, 0);
  const std::string uninterrupted = contents(scratch_ / "out/model.safetensors");
  for (const char* device : {"cuda", "cpu"}) {
    std::filesystem::remove_all(scratch_ / "out/checkpoints/40");
    const ProcessResult resumed = run("out", sets, device, {"--resume"});
    ASSERT_EQ(resumed.code, 0) << resumed.err;
    EXPECT_EQ(rows(scratch_ / "out", 0).back()["step"], 40);
    EXPECT_EQ(contents(scratch_ / "out/model.safetensors") == uninterrupted, device == std::string("cuda"))
        << device;
  }
}

TEST_F(DeviceTraining, LogsGpuSharing) {
  const ProcessResult result =
      gossamer({"run", source_root() + "/examples/digits/d-psgd.yaml", "--peers", "2", "--out",
                scratch_ / "out", "--set", "trainer.device=cuda", "--set", "trainer.steps=1"},
               scratch_, {{"CUDA_VISIBLE_DEVICES", "0"}});
  EXPECT_EQ(result.code, 0);
  for (const char* part :
       {"[peer 0] info    training on GPU 0, ", "warning several processes of this job share a GPU"})
    EXPECT_NE(result.err.find(part), std::string::npos) << "no `" << part << "` in: " << result.err;
}

}  // namespace
}  // namespace gossamer::e2e::device_training_test
