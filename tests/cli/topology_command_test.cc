// Tests the `gossamer topology` subcommands through the real argument parser.
#include <gtest/gtest.h>
#include <unistd.h>

#include <filesystem>
#include <fstream>
#include <map>
#include <nlohmann/json.hpp>
#include <sstream>

#include "cli/commands.h"
#include "gossip/algorithms.h"
#include "runtime/config/check_run.h"
#include "runtime/config/run_config.h"
#include "topologies/topology_file.h"

namespace gossamer::topology_command_test {
namespace {

class TopologyCommand : public ::testing::Test {
 protected:
  TopologyCommand()
      : directory_(std::filesystem::temp_directory_path() /
                   ("gossamer-topology-command-" + std::to_string(getpid()))) {
    std::filesystem::create_directories(directory_);
  }
  ~TopologyCommand() override { std::filesystem::remove_all(directory_); }

  std::string path(const std::string& name) const { return (directory_ / name).string(); }
  std::string read(const std::string& name) const {
    std::ostringstream text;
    text << std::ifstream(path(name)).rdbuf();
    return text.str();
  }

  // Returns the exit code and captures the output in out_ and err_.
  int run(std::vector<std::string> args) {
    args.insert(args.begin(), "topology");
    ::testing::internal::CaptureStdout();
    ::testing::internal::CaptureStderr();
    const int code =
        run_command_line({.name = "gossamer", .help = "", .commands = {topology_command()}}, args);
    std::fflush(stdout);
    out_ = ::testing::internal::GetCapturedStdout();
    err_ = ::testing::internal::GetCapturedStderr();
    return code;
  }

  std::filesystem::path directory_;
  std::string out_, err_;
};

TEST_F(TopologyCommand, MakeOutputPassesCheck) {
  ASSERT_EQ(
      run({"make", "torus", "--peers", "32", "--shape", "4x8", "--weights", "lazy", "-o", path("t.yaml")}), 0)
      << err_;
  const auto spec = load_topology(path("t.yaml"));
  ASSERT_TRUE(spec) << spec.error().message;
  EXPECT_EQ(spec->schedule[0].options.at("shape"), (std::vector<double>{4, 8}));
  EXPECT_EQ(spec->weights, WeightRule::lazy);
  ASSERT_EQ(run({"check", path("t.yaml"), "--json", "--parameters", "10"}), 0) << err_;
  const auto json = nlohmann::json::parse(out_);
  EXPECT_EQ(json["peers"], 32);
  EXPECT_EQ(json["bytes_per_peer_per_round"], 160);
  EXPECT_TRUE(json["algorithms"]["d2"]["fits"]);
  EXPECT_NEAR(json["spectral_gap"].get<double>(), .1172 / 2, 5e-5);
  ASSERT_EQ(run({"check", path("t.yaml"), "--compute"}), 0) << err_;
  EXPECT_NE(out_.find("dense"), std::string::npos) << out_;
}

TEST_F(TopologyCommand, CheckAgreesWithRunValidation) {
  const std::map<std::string, std::string> files = {
      {"ring", "{peers: 8, family: ring}"},
      {"lazy", "{peers: 8, family: ring, weights: lazy}"},
      {"odd", "{peers: 7, family: complete}"},
      {"star", "{peers: 5, family: star, weights: uniform}"},
      {"tree", "{peers: 6, family: binary-tree}"},
      {"directed", "{peers: 6, family: static-exponential}"},
      {"schedule", "{peers: 8, family: one-peer-hypercube}"},
      {"halves", "{peers: 4, edges: [[0, 1], [2, 3]]}"},
      {"alone", "{peers: 1, family: complete}"},
  };
  std::map<std::string, std::size_t> accepted;
  for (const auto& [name, text] : files) {
    const std::string file = path(name + ".yaml");
    std::ofstream(file) << text;
    ASSERT_EQ(run({"check", file, "--json"}), 0) << err_;
    const auto reported = nlohmann::json::parse(out_)["algorithms"];
    EXPECT_EQ(reported.size(), algorithms().size());
    for (const Algorithm& algorithm : algorithms()) {
      const std::string word(algorithm.name);
      const auto run_config =
          parse_run_config("{algorithm: " + word + ", trainer: {task: quadratic}}", "run",
                           {.sets = {{"topology.file", file}}, .environment = Environment{}});
      ASSERT_TRUE(run_config) << run_config.error().message;
      const auto conflict = find_conflict(*run_config);
      EXPECT_EQ(reported[word]["fits"], !conflict) << word << " on " << name;
      EXPECT_EQ(reported[word]["reason"], conflict ? conflict->reason : "") << word << " on " << name;
      accepted[word] += conflict ? 0 : 1;
    }
  }
  for (const auto& [word, count] : accepted)
    EXPECT_GT(count, 0u) << word << " supports none of the topologies";
}

TEST_F(TopologyCommand, MakeAcceptsAllOptionTypes) {
  ASSERT_EQ(run({"make", "static-exponential", "--peers", "8", "--symmetric"}), 0) << err_;
  EXPECT_EQ(out_, "peers: 8\ngraph: {family: static-exponential, symmetric: true}\n");
  ASSERT_EQ(run({"make", "circulant", "--peers", "9", "--hops", "1,3"}), 0) << err_;
  EXPECT_EQ(out_, "peers: 9\ngraph: {family: circulant, hops: [1, 3]}\n");
  ASSERT_EQ(run({"make", "random-ring", "--peers", "9", "--seed", "5"}), 0) << err_;
  EXPECT_EQ(out_, "peers: 9\ngraph: {family: random-ring}\nseed: 5\n");
  EXPECT_EQ(run({"make", "ring", "--peers", "9", "--seed", "5"}), 2);
  ASSERT_EQ(run({"make", "erdos-renyi", "--peers", "20", "--probability", "0.5"}), 0) << err_;
  EXPECT_NE(out_.find("probability: 0.5"), std::string::npos);
}

TEST_F(TopologyCommand, DrawLeavesNoPartialFiles) {
  ASSERT_EQ(run({"make", "ring", "--peers", "5", "-o", path("r.yaml")}), 0);
  ASSERT_EQ(run({"draw", path("r.yaml"), "-o", path("r.svg"), "--title", "five"}), 0) << err_;
  EXPECT_TRUE(read("r.svg").starts_with("<svg"));
  EXPECT_NE(read("r.svg").find("<title>five</title>"), std::string::npos);
  EXPECT_EQ(run({"draw", path("r.yaml"), "-o", path("r.pdf")}), 2);
  EXPECT_NE(err_.find("use the extension .svg"), std::string::npos) << err_;
  EXPECT_EQ(run({"make", "ring", "--peers", "5", "-o", path("r.json")}), 2);
  EXPECT_NE(run({"draw", path("r.yaml"), "-o", path("absent/r.svg")}), 0);
  EXPECT_FALSE(err_.empty());
  ASSERT_EQ(run({"make", "ring", "--peers", "100000", "-o", path("big.yaml")}), 0);
  EXPECT_EQ(run({"draw", path("big.yaml"), "-o", path("big.svg")}), 2);
  EXPECT_FALSE(std::filesystem::exists(path("big.svg")));
  std::size_t files = 0;
  for ([[maybe_unused]] const auto& entry : std::filesystem::directory_iterator(directory_)) ++files;
  EXPECT_EQ(files, 3u) << "a temporary file was left behind";
}

TEST_F(TopologyCommand, DesignsAndDrawsForNetwork) {
  std::ofstream(path("net.yaml"))
      << "nic_bandwidth: 1 Gbit/s\nracks: [{peers: 0-3, uplink: 50 Mbit/s}, {peers: "
         "4-7, uplink: 50 Mbit/s}]\n";
  const std::vector<std::string> design = {
      "design", "--set", "algorithm=d-psgd", "--network", path("net.yaml"), "--peers", "8"};
  auto args = design;
  for (const std::string& word :
       {std::string("-o"), path("best.yaml"), std::string("--draw"), path("best.svg")})
    args.push_back(word);
  ASSERT_EQ(run(args), 0) << err_;
  EXPECT_NE(out_.find("one-peer-hypercube"), std::string::npos) << out_;
  const auto best = load_topology(path("best.yaml"));
  ASSERT_TRUE(best) << best.error().message;
  EXPECT_NE(best->name.find("inside"), std::string::npos) << best->name;
  EXPECT_NE(read("best.svg").find("uplink 50 Mbit/s"), std::string::npos);
  args = design;
  args.push_back("--json");
  ASSERT_EQ(run(args), 0) << err_;
  const auto all = nlohmann::json::parse(out_);
  EXPECT_EQ(all[0]["name"], best->name);
  EXPECT_EQ(all[0]["relative_time"], 1);
  EXPECT_GT(all.size(), 20u);
  ASSERT_EQ(run({"draw", path("best.yaml"), "-o", path("again.svg"), "--network", path("net.yaml")}), 0)
      << err_;
  EXPECT_EQ(read("again.svg"), read("best.svg"));
  args = design;
  args.back() = "6";
  EXPECT_EQ(run(args), 2);
  EXPECT_NE(err_.find("peer 6"), std::string::npos) << err_;
}

TEST_F(TopologyCommand, ErrorsUseTheNamesInTheFile) {
  const std::string sites = "peers: [east, west, north]\n";
  const struct {
    std::string file, text, expected;
  } cases[] = {
      {"t.yaml", "peers:\n  a: {host: n1}\n  b: {host: n2}\nedges: [[a, b]]",
       "a list; write each peer as `- {name: a,"},
      {"t.yaml", "peers: [{name:a, host: n1}, b]\nedges: [[a, b]]", "name:a: unknown key; add a space"},
      {"t.yaml", "peers: [{nme: a}, b]\nedges: [[a, b]]", "nme: unknown key"},
      {"t.yaml", "peers: 2\nedges: [[east, west]]", "unknown peer east; list the names"},
      {"t.yaml", "peers: [{host: a}, {host: b}]\nedges: [[0, 1], [1, 0]]", "edge [1, 0] duplicates"},
      {"t.yaml", sites + "edges: [[east, west], [west, east]]",
       "[west, east] duplicates edge 1 of the list, [east, west]"},
      {"t.yaml", sites + "edges: [[west, west]]", "[west, west] connects"},
      {"t.yaml", sites + "edges: [[east, west]]\nweights: explicit", "write [east, west, weight]"},
      {"t.yaml", sites + "edges: [[east, west, 0.7], [west, north, 0.7]]", "of peer west sum"},
      {"t.yaml", sites + "edges: [[east, west, 0.5], [west, west, 0.1]]", "of peer west, including"},
      {"t.yaml", sites + "edges: [[east, west]]", "no path from peer east to peer north"},
      {"t.yaml", sites + "family: star\nweights: uniform", "those of peer east"},
      {"t.edges", "east west 0.1\nwest east 0.2\n", "[west, east]"},
      {"t.edges", "east west 0.5\neast west 0.5\n", "[east, west, 0.5] duplicates"},
  };
  for (const auto& [file, text, expected] : cases) {
    std::ofstream(path(file)) << text;
    run({"check", path(file)});
    EXPECT_NE((err_ + out_).find(expected), std::string::npos) << text << "\n" << err_;
  }
}

TEST_F(TopologyCommand, CheckRejectsSettingsOfTheGraph) {
  std::ofstream(path("t.edges")) << "0 1\n1 2\n";
  for (const std::string setting : {"topology=ring", "topology.weights=lazy"}) {
    EXPECT_EQ(run({"check", path("t.edges"), "--set", setting}), 2);
    EXPECT_NE(err_.find(setting + " does not apply"), std::string::npos) << err_;
  }
}

TEST_F(TopologyCommand, RejectsInvalidInput) {
  EXPECT_EQ(run({"make", "hypercube", "--peers", "6", "-o", path("x.yaml")}), 2);
  EXPECT_NE(err_.find("4 or 8"), std::string::npos) << err_;
  EXPECT_FALSE(std::filesystem::exists(path("x.yaml")));
  EXPECT_EQ(run({"make", "rign", "--peers", "6"}), 2);
  EXPECT_NE(err_.find("ring"), std::string::npos) << err_;
  EXPECT_EQ(run({"make", "torus", "--peers", "6", "--shape", "axb"}), 2);
  EXPECT_NE(err_.find("not a number"), std::string::npos) << err_;
  EXPECT_EQ(run({"make", "ring", "--peers", "6", "--weights", "lzy"}), 2);
  EXPECT_NE(err_.find("lazy"), std::string::npos) << err_;
  EXPECT_EQ(run({"make", "ring", "--peers", "6", "--degree", "3"}), 2);
  EXPECT_NE(err_.find("ring has no option degree"), std::string::npos) << err_;
  EXPECT_EQ(run({"check", path("absent.yaml")}), 3);
  std::ofstream(path("bad.edges")) << "3\n0 5\n";
  EXPECT_EQ(run({"check", path("bad.edges")}), 2);
  EXPECT_NE(err_.find("bad.edges:2:1:"), std::string::npos) << err_;
  EXPECT_NE(run({"make", "ring"}), 0);  // --peers is required
  EXPECT_NE(run({}), 0);
}

}  // namespace
}  // namespace gossamer::topology_command_test
