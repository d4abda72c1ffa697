// Tests the CLI executable, and the consistency of the CLI documentation.
#include <fmt/format.h>
#include <gtest/gtest.h>
#include <sys/wait.h>

#include <cstdio>
#include <cstdlib>
#include <filesystem>
#include <map>
#include <nlohmann/json.hpp>
#include <regex>
#include <set>
#include <string>

#include "base/file.h"
#include "base/version.h"
#include "cli/doctor.h"
#include "cli/run_command.h"
#include "runtime/config/option_list.h"
#include "runtime/launcher/exit_code.h"
#include "runtime/monitoring/collector/output_dir.h"
#include "transports/libfabric/ofi.h"
#include "transports/ucx/ucx.h"

namespace gossamer::command_test {
namespace {

std::string variable(const char* name) {
  const char* value = std::getenv(name);
  return value == nullptr ? "" : value;
}

class Command : public testing::Test {
 protected:
  void SetUp() override {
    std::string name = (std::filesystem::temp_directory_path() / "gossamer-command-XXXXXX").string();
    ASSERT_NE(::mkdtemp(name.data()), nullptr);
    directory_ = name;
    file_ = directory_ + "/small.yaml";
    ASSERT_TRUE(write_file_atomically(
        file_, std::string_view("topology: {peers: 3}\ntrainer: {task: quadratic, steps: 2}\n")));
  }
  void TearDown() override { std::filesystem::remove_all(directory_); }

  struct Outcome {
    int code = -1;
    std::string output;  // standard output and standard error
  };
  // Runs the CLI through a shell. `environment` is an unquoted "NAME=value ..." prefix.
  Outcome gossamer(const std::string& arguments, const std::string& environment = "") const {
    const std::string binary = variable("COMMAND_UNDER_TEST");
    EXPECT_NE(binary, "") << "COMMAND_UNDER_TEST is not set; run this test through Meson";
    Outcome outcome;
    std::FILE* pipe = ::popen(
        ("cd '" + directory_ + "' && " + environment + " '" + binary + "' " + arguments + " 2>&1").c_str(),
        "r");
    if (pipe == nullptr) return outcome;
    char buffer[4096];
    for (std::size_t got; (got = std::fread(buffer, 1, sizeof buffer, pipe)) > 0;)
      outcome.output.append(buffer, got);
    const int status = ::pclose(pipe);
    outcome.code = WIFEXITED(status) ? WEXITSTATUS(status) : -1;
    return outcome;
  }
  void expect(const std::string& arguments, int code, const std::string& part,
              const std::string& environment = "") const {
    const Outcome outcome = gossamer(arguments, environment);
    EXPECT_EQ(outcome.code, code) << arguments << "\n" << outcome.output;
    EXPECT_NE(outcome.output.find(part), std::string::npos) << arguments << "\n" << outcome.output;
  }

  std::string directory_, file_;
};

TEST_F(Command, PrintsVersionAndHelp) {
  EXPECT_EQ(gossamer("--version").output, "gossamer " + std::string(gossamer_version()) + "\n");
  expect("--help", 0, "doctor");
  expect("run --help", 0, "--set");
}

TEST_F(Command, RefersSweepsToPython) {
  expect("--help", 0, "sweep");
  expect("sweep grid.yaml --jobs 2", 7, "`python -m gossamer sweep`");
}

TEST_F(Command, ReportsUsageErrors) {
  expect("run small.yaml --pers 3", 2, "unknown flag --pers; did you mean `--peers`?");
  expect("peer small.yaml --rendevous=a:1", 2, "unknown flag --rendevous; did you mean `--rendezvous`?");
  expect("docter", 2, "unknown command docter; did you mean `doctor`?");
  expect("", 2, "see: gossamer --help");
  expect("run", 2, "FILE");
  expect("run small.yaml --set epochs", 2, "--set epochs: expected KEY=VALUE");
  expect("run small.yaml --peers many", 2, "--peers");
  expect("run small.yaml --hosts ''", 2, "--hosts: must not be empty");
}

TEST_F(Command, RejectsInvalidConfigAndVariables) {
  expect("run none.yaml", 3, "cannot read none.yaml: no such file or directory");
  expect("run small.yaml --set trainer.epocs=3", 2,
         "--set trainer.epocs=3: trainer.epocs: unknown key; did you mean `epochs`?");
  expect("run small.yaml --set trainer.epocs=3", 2, "did you mean `GOSSAMER_SEED`?", "GOSSAMER_SED=3");
  expect("run small.yaml", 2, "GOSSAMER_LOG: unknown log level `loud`", "GOSSAMER_LOG=loud");
  expect("run small.yaml --quiet --verbose", 2, "mutually exclusive");
  ASSERT_TRUE(write_file_atomically(directory_ + "/bad.yaml", std::string_view("trainer:\n  task: mpl\n")));
  expect("run bad.yaml", 2, "bad.yaml:2:9: trainer.task: unknown value `mpl`; did you mean `mlp`?");
}

TEST_F(Command, RejectsInvalidUserCommand) {
  expect("run --", 2, "expected a command after --");
  expect("run --peers 2 sh train.sh", 2, "unknown argument train.sh; put the command to launch after --");
  expect("run -- sh", 2,
         "the number of peers is not set; use --peers or --topology, or specify a config file");
  expect("run none.yaml -- sh", 3, "cannot read none.yaml");
  expect("run small.yaml -- sh", 2, "trainer.task: applies only with the built-in trainer");
  expect("run --peers 2 --transport loopback -- sh", 2, "unknown value `loopback`");
  expect("run --peers 2 -- pyton", 3, "program pyton not found in PATH; check the spelling");
  expect("run --peers 2 -- small.yaml", 3, "use ./small.yaml for the file in the current directory");
  expect("run --peers 2 -- ./small.yaml", 4, "permission denied");
  expect("run --peers 2 --set algoritm=d-psgd -- sh", 2, "unknown key; did you mean `algorithm`?");
  expect("run --peers 2 --set timeouts={} -- sh", 2, "is a section; with a command, set individual keys");
  expect("run --peers 2 --set trainer.epochs=3 -- sh", 2, "only applies to the built-in trainer");
}

TEST_F(Command, PeerRequiresLaunchInfo) {
  expect("peer small.yaml", 2, "use --rank, set GOSSAMER_RANK");
  expect("peer small.yaml --rank 0 --peers 3 --rendezvous nowhere", 2, "invalid rendezvous address");
  // The peer tries to report its error to the others until the join timeout.
  expect(
      "peer small.yaml --rank 0 --peers 3 --rendezvous 127.0.0.1:7 --set timeouts.join=0.1s "
      "--set transport.backend=loopback",
      2, "unknown value `loopback`");
}

TEST_F(Command, RejectsNonEmptyOutputDirectory) {
  std::filesystem::create_directory(directory_ + "/out");
  ASSERT_TRUE(write_file_atomically(directory_ + "/out/notes", std::string_view("mine")));
  expect("run small.yaml --out out", 2,
         "output directory out is not empty; choose another, or overwrite it with --force");
  EXPECT_FALSE(std::filesystem::exists(directory_ + "/out/run.yaml"));
  ASSERT_TRUE(write_file_atomically(directory_ + "/out/peer-0.jsonl", std::string_view(R"({"peer":0,)")));
  const auto lock = DirectoryLock::take(directory_ + "/out");
  ASSERT_TRUE(lock && prepare_output(*lock, /*peers=*/2, /*force=*/true));
  EXPECT_TRUE(std::filesystem::exists(directory_ + "/out/notes")) << "user files must be kept";
  EXPECT_FALSE(std::filesystem::exists(directory_ + "/out/peer-0.jsonl")) << "old results must be removed";
  EXPECT_EQ(DirectoryLock::take(file_).error().code, Errc::invalid_argument);
}

TEST_F(Command, WatchRejectsParentDirectory) {
  std::filesystem::create_directories(directory_ + "/all/one");
  ASSERT_TRUE(write_file_atomically(directory_ + "/all/one/peer-0.jsonl", std::string_view("")));
  expect("watch all/one", 5, "ended early");
  expect("watch all", 3, "no active run with a dashboard");
}

TEST_F(Command, DoctorPrintsTextAndJson) {
  const Outcome text = gossamer("doctor"), json = gossamer("doctor --json");
  EXPECT_NE(text.output.find("cores"), std::string::npos) << text.output;
  if (!ucx_version().empty() || !ofi_version().empty()) {
    EXPECT_NE(text.output.find("host memory"), std::string::npos) << text.output;
  }
  const auto all = nlohmann::json::parse(json.output, nullptr, false);
  ASSERT_FALSE(all.is_discarded()) << json.output;
  EXPECT_EQ(all["version"], std::string(gossamer_version()));
  EXPECT_EQ(json.code, all["ready"].get<bool>() ? 0 : 7);
  std::set<std::string> names;
  for (const auto& finding : all["findings"]) {
    names.insert(finding["name"].get<std::string>());
    EXPECT_TRUE(finding["state"] == "found" || finding["remedy"] != "") << finding["name"];
  }
  for (const char* name : {"TCP", "UCX", "libfabric", "CUDA driver", "GPUs", "CUDA toolkit", "NCCL", "cores",
                           "CPU kernels", "memlock", "network"})
    EXPECT_TRUE(names.contains(name)) << name;
}

// Uses a fake CUDA driver and a saved machine topology.
TEST_F(Command, DoctorReportsGpus) {
  std::filesystem::create_symlink(FAKE_CUDA_DRIVER, directory_ + "/libcuda.so.1");
  const Outcome json =
      gossamer("doctor --json",
               fmt::format("LD_LIBRARY_PATH={}:{} HWLOC_XMLFILE={}", directory_, variable("LD_LIBRARY_PATH"),
                           variable("SOURCE_ROOT") + "/tests/cli/machines/dgx-h100.xml"));
  const auto all = nlohmann::json::parse(json.output, nullptr, false);
  ASSERT_FALSE(all.is_discarded()) << json.output;
  std::map<std::string, nlohmann::json> findings;
  for (const auto& finding : all["findings"]) findings[finding["name"]] = finding;
  EXPECT_EQ(findings["CUDA driver"]["detail"], "CUDA 12.4");
  EXPECT_EQ(findings["GPUs"]["state"], "found");
  const std::string gpu = findings["GPUs"]["items"].at(0);
  EXPECT_TRUE(gpu.starts_with("GPU 0, Fake GPU, at 0000:1b:00.0")) << gpu;
  if (findings["GPUs"]["remedy"] == "") {
    EXPECT_TRUE(gpu.ends_with(", with mlx5_0 on its PCI switch")) << gpu;
  }
  const std::string ucx = findings["UCX"]["detail"];
  EXPECT_TRUE(ucx.ends_with("and CUDA memory") || findings["UCX"]["remedy"] != "") << ucx;
}

using RunCommand = Command;

TEST_F(RunCommand, StartsEachPeerAndSavesConfig) {
  const Outcome run = gossamer("run small.yaml --out a --quiet");
  ASSERT_EQ(run.code, 0) << run.output;
  const auto summary = nlohmann::json::parse(read_file(directory_ + "/a/summary.json").value());
  ASSERT_EQ(summary["peers"].size(), 3u);
  for (const auto& peer : summary["peers"]) EXPECT_EQ(peer["steps"], 2);
  const auto resolved = load_run_config(directory_ + "/a/run.yaml", {.environment = Environment{}});
  ASSERT_TRUE(resolved) << resolved.error().message;
  EXPECT_EQ(resolved->name, "small") << "the name comes from the original file";
  EXPECT_EQ(resolved->topology.peers, 3u);
}

TEST_F(RunCommand, FailedPeerStopsOthersAndSetsExitCode) {
  const Outcome run = gossamer(
      "run small.yaml --out b --set trainer.steps=1000000 --set trainer.optimizer.learning_rate=1e30");
  EXPECT_EQ(run.code, 10) << run.output;
}

// Returns the contents of a documentation page.

std::string page(const char* name) {
  const auto text = read_file(variable("SOURCE_ROOT") + "/docs/" + name);
  EXPECT_TRUE(text) << "SOURCE_ROOT must point to the source tree";
  return text.value_or("");
}

TEST_F(Command, EveryCommandAndFlagIsDocumented) {
  const std::string text = page("reference/commands.md");
  std::string help = gossamer("--help-all").output;
  help += gossamer("simulate --help-all").output;
  const std::regex flag("--[a-z][a-z-]+"), command("\n([a-z]+)\n");
  std::set<std::string> flags, commands;
  for (std::sregex_iterator at(help.begin(), help.end(), flag), end; at != end; ++at) flags.insert(at->str());
  for (const std::string& each : flags)
    EXPECT_NE(text.find("`" + each), std::string::npos) << each << " is not in docs/reference/commands.md";
  EXPECT_TRUE(flags.contains("--rendezvous") && flags.contains("--json") && flags.contains("--force"))
      << help;
  for (std::sregex_iterator at(help.begin(), help.end(), command), end; at != end; ++at)
    commands.insert((*at)[1]);
  for (const std::string& each : commands)
    EXPECT_TRUE(std::regex_search(text, std::regex("\n##+ `gossamer " + each)))
        << each << " is not in docs/reference/commands.md";
  EXPECT_TRUE(commands.contains("run") && commands.contains("peer") && commands.contains("doctor")) << help;
}

TEST(Docs, ListExitCodesAndVariables) {
  const std::string text = page("reference/commands.md");
  std::set<int> codes = {126, kSavedExitCode};
  for (int code = 0; code <= static_cast<int>(Errc::internal); ++code)
    codes.insert(exit_code(static_cast<Errc>(code)));
  for (const int code : codes)
    EXPECT_NE(text.find("| " + std::to_string(code) + " | " + std::string(describe_exit_code(code)) + " |"),
              std::string::npos)
        << code;
  for (const auto reserved : kReservedVariables)
    EXPECT_NE(text.find("`" + std::string(reserved) + "`"), std::string::npos) << reserved;
}

TEST(Docs, KeyReferenceIsCurrent) {
  for (const auto& [group, file] : {std::pair(KeyGroup::general, "reference/configuration.md"),
                                    {KeyGroup::algorithms, "concepts/algorithms.md"},
                                    {KeyGroup::trainer, "reference/configuration.md"}})
    EXPECT_NE(page(file).find(options_as_markdown(group)), std::string::npos)
        << file << ": the key reference is out of date; replace it with the output of `gossamer keys`";
}

TEST(Docs, ExampleConfigIsValid) {
  const std::string text = page("reference/configuration.md");
  const std::size_t begin = text.find("```yaml\n"), end = text.find("```", begin + 8);
  ASSERT_NE(end, std::string::npos);
  const auto run = parse_run_config(text.substr(begin + 8, end - begin - 8), "reference/configuration.md",
                                    {.environment = Environment{}});
  ASSERT_TRUE(run) << run.error().message;
  EXPECT_EQ(run->algorithm, "choco-sgd");
}

}  // namespace
}  // namespace gossamer::command_test
