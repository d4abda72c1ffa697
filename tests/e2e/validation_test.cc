// Invalid input must give a one-line error with its location and the documented exit code, and leave no
// processes or partial files.
#include <gtest/gtest.h>
#include <sched.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <filesystem>

#include "tests/e2e/command.h"

namespace gossamer::e2e::validation_test {
namespace {

struct Bad {
  const char* label;
  std::string text;  // contents of run.yaml
  int code;
  std::vector<std::string> fragments;  // substrings of the error message
};

void PrintTo(const Bad& bad, std::ostream* out) { *out << bad.label; }

class Rejected : public testing::TestWithParam<Bad> {};

TEST_P(Rejected, BeforeLaunch) {
  const Scratch scratch;
  const std::string file = scratch.file("run.yaml", GetParam().text);
  scratch.file("split.edges", "0 1\n2 3\n");
  scratch.file("triangle.edges", "0 1\n1 2\n2 0\n");
  const ProcessResult run = gossamer(run_args(file, scratch / "out"), scratch);
  EXPECT_EQ(run.code, GetParam().code) << run.err;
  EXPECT_EQ(std::count(run.err.begin(), run.err.end(), '\n'), 1) << run.err;
  for (const std::string& part : GetParam().fragments)
    EXPECT_NE(run.err.find(part), std::string::npos) << "no `" << part << "` in: " << run.err;
  EXPECT_EQ(run.out, "");
  EXPECT_EQ(names_in(scratch / "out"), std::vector<std::string>{}) << "no files may be written";
  EXPECT_TRUE(processes_with(scratch.directory()).empty());
}

const std::string kQuadratic = "trainer: {task: quadratic, steps: 3}\n";

INSTANTIATE_TEST_SUITE_P(
    , Rejected,
    testing::Values(
        Bad{"malformed_yaml", "algorithm: [d-psgd\n", 2, {"run.yaml:2:1: "}},
        Bad{"unknown_key",
            "algorithm: d-psgd\ntrainer:\n  task: quadratic\n  epocs: 3\n",
            2,
            {"run.yaml:4:3: ", "trainer.epocs", "did you mean `epochs`?"}},
        Bad{"unknown_algorithm", "algorithm: chocho-sgd\n" + kQuadratic, 2, {"run.yaml:1:12: ", "choco-sgd"}},
        Bad{"a_gpu_for_the_quadratic",
            "trainer: {task: quadratic, device: cuda}\n",
            2,
            {"run.yaml:1:", "trainer.device: does not apply to task: quadratic"}},
        Bad{"disconnected_graph",
            "topology: {peers: 4, edges: [[0, 1], [2, 3]]}\n" + kQuadratic,
            2,
            {"not connected", "peer 0", "peer 2"}},
        Bad{"disconnected_graph_from_a_file",
            "topology: {file: split.edges}\n" + kQuadratic,
            2,
            {"not connected"}},
        Bad{"weights_that_move_the_mean",
            "algorithm: d-psgd\n"
            "topology: {peers: 3, directed: true, weights: explicit, edges: [[0, 1, 0.5], [1, 2, 0.5], [2, "
            "0, 0.25]]}\n" +
                kQuadratic,
            2,
            {"d-psgd", "doubly stochastic", "topology.weights: row-stochastic"}},
        Bad{"weights_that_are_not_stochastic",
            "topology: {peers: 3, directed: true, weights: explicit,\n"
            "  edges: [[0, 1, 0.5], [1, 2, 0.5], [0, 0, 0.7], [1, 1, 0.7], [2, 2, 0.7]]}\n" +
                kQuadratic,
            2,
            {"stochastic"}},
        Bad{"lossy_codec_without_memory",
            "algorithm: d-psgd\n"
            "topology: {family: ring, peers: 4}\ncompression: {codec: sign}\n" +
                kQuadratic,
            2,
            {"sign", "choco-sgd"}},
        Bad{"option_of_another_algorithm",
            "algorithm: d-psgd\nmixing: {clip: 2}\n" + kQuadratic,
            2,
            {"mixing.clip", "clipped-gossip"}},
        Bad{"slow_peer_that_does_not_exist",
            "topology: {family: ring, peers: 4}\ntrainer: {task: quadratic, straggler: {peer: 4, factor: "
            "2}}\n",
            2,
            {"run.yaml:2:", "rank 4 is out of range"}},
        Bad{"missing_data",
            "trainer:\n  task: logistic\n  data: {format: libsvm, file: nowhere}\n",
            3,
            {"run.yaml:3:", "nowhere"}},
        Bad{"missing_topology_file", "topology: {file: nowhere.edges}\n" + kQuadratic, 3, {"nowhere.edges"}}),
    [](const auto& info) { return info.param.label; });

TEST(Imports, TrainsOnEdgeList) {
  const Scratch scratch;
  scratch.file("triangle.edges", "0 1\n1 2\n2 0\n");
  const std::string file = scratch.file("run.yaml",
                                        "algorithm: d-psgd\n"
                                        "topology: {file: triangle.edges}\n" +
                                            kQuadratic);
  const ProcessResult run = gossamer(run_args(file, scratch / "out"), scratch);
  ASSERT_EQ(run.code, 0) << run.err;
  EXPECT_EQ(summary(scratch / "out")["peers"].size(), 3u);
  EXPECT_EQ(summary(scratch / "out")["peers"][2]["rounds"], 3);
}

TEST(CorruptData, IsReportedBeforeTraining) {
  const Scratch scratch;
  const std::string data = source_root() + "/examples/data/";
  const std::string images = contents(data + "digits-images.idx3.gz");
  const std::string truncated = scratch.file("cut.gz", images.substr(0, images.size() / 2));
  const ProcessResult run =
      gossamer(digits("d-psgd", scratch / "out", {"trainer.data.images=" + truncated}), scratch);
  EXPECT_EQ(run.code, 3) << run.err;
  EXPECT_NE(run.err.find(truncated), std::string::npos) << run.err;
  const auto left = names_in(scratch / "out");
  EXPECT_EQ(std::count(left.begin(), left.end(), "summary.json"), 0);
  EXPECT_TRUE(all_exited(scratch.directory()));
}

TEST(Gpu, MissingGpuIsReportedBeforeLaunch) {
  const Scratch scratch;
  const ProcessResult run = gossamer(digits("d-psgd", scratch / "out", {"trainer.device=cuda"}), scratch,
                                     {{"CUDA_VISIBLE_DEVICES", ""}});
  EXPECT_EQ(run.code, 7) << run.err;
  for (const char* part : {"no CUDA", "trainer.device: cpu"})
    EXPECT_NE(run.err.find(part), std::string::npos) << "no `" << part << "` in: " << run.err;
  EXPECT_EQ(std::count(run.err.begin(), run.err.end(), '\n'), 1) << run.err;
  EXPECT_EQ(names_in(scratch / "out"), std::vector<std::string>{});
}

TEST(OutputDirectory, RejectsPathBelowFile) {
  const Scratch scratch;
  const std::string file = scratch.file("run.yaml", kQuadratic);
  const ProcessResult run = gossamer(run_args(file, file + "/out"), scratch);
  EXPECT_EQ(run.code, 4) << run.err;
  EXPECT_NE(run.err.find(file + "/out"), std::string::npos) << run.err;
  EXPECT_EQ(std::count(run.err.begin(), run.err.end(), '\n'), 1) << run.err;
}

TEST(OutputDirectory, RejectsNonEmptyDirectory) {
  const Scratch scratch;
  const std::string file = scratch.file("config.yaml", kQuadratic);
  const ProcessResult run = gossamer(run_args(file, scratch.directory()), scratch);
  EXPECT_EQ(run.code, 2) << run.err;
  EXPECT_NE(run.err.find("--force"), std::string::npos) << run.err;
  EXPECT_EQ(contents(file), kQuadratic);
}

// Parameters: tmpfs size and expected exit code. The larger disk fits two models, the smaller one none.
class FullDisk : public testing::TestWithParam<std::pair<const char*, int>> {};

TEST_P(FullDisk, PrioritizesResultAndLeavesNoPartialFiles) {
  const auto& [size, code] = GetParam();
  const Scratch scratch;
  const std::string disk = scratch / "disk";
  ASSERT_EQ(::mkdir(disk.c_str(), 0700), 0);
  // A private mount namespace makes the mount disappear with this process.
  if (::unshare(CLONE_NEWNS) != 0 || ::mount("none", "/", nullptr, MS_REC | MS_PRIVATE, nullptr) != 0 ||
      ::mount("tmpfs", disk.c_str(), "tmpfs", 0, size) != 0)
    GTEST_SKIP() << "needs permission to mount a tmpfs (root)";
  const ProcessResult run =
      gossamer(digits("d-psgd", disk + "/out", {"trainer.epochs=2", "checkpoint.every=never"}), scratch);
  EXPECT_EQ(run.code, code) << run.err;
  EXPECT_NE(run.err.find("the disk is full"), std::string::npos) << run.err;
  EXPECT_EQ(std::filesystem::exists(disk + "/out/model.safetensors"), code == 0);
  for (const std::string& name : names_in(disk + "/out")) {
    EXPECT_FALSE(name.ends_with(".tmp")) << name;
    if (name.ends_with(".safetensors")) {
      EXPECT_GT(contents(disk + "/out/" + name).size(), 17226u * 4) << name;
    }
    if (name == "summary.json") {
      EXPECT_TRUE(summary(disk + "/out").contains("peers"));
    }
    if (name == "report.html") {
      EXPECT_NE(contents(disk + "/out/report.html").find("</html>"), std::string::npos);
    }
  }
  EXPECT_EQ(::umount(disk.c_str()), 0);
  EXPECT_TRUE(all_exited(scratch.directory()));
}

INSTANTIATE_TEST_SUITE_P(, FullDisk, testing::Values(std::pair("size=192k", 0), std::pair("size=72k", 4)),
                         [](const auto& info) { return info.param.second == 0 ? "small" : "too_small"; });

}  // namespace
}  // namespace gossamer::e2e::validation_test
