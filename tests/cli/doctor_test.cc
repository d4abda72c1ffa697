// Tests `gossamer doctor` on saved machine topologies (see machines/README.md) and invented measurements.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <numeric>
#include <set>
#include <string>
#include <vector>

#include "cli/doctor.h"
#include "cli/fabric_report.h"
#include "runtime/config/launch_info.h"
#include "simulator/network_options.h"
#include "simulator/routing.h"
#include "tests/base/temp_dir.h"

namespace gossamer::doctor_test {
namespace {

using ::testing::ElementsAre;
using ::testing::HasSubstr;
using ::testing::IsEmpty;

class DoctorGpus : public ::testing::Test {
 protected:
  void SetUp() override {
    if (!gpus_on_bus()) GTEST_SKIP() << "needs hwloc: tools/setup run installs libhwloc-dev";
  }
  static std::vector<Gpu> machine(const std::string& name) {
    const auto gpus =
        gpus_on_bus(std::string(std::getenv("SOURCE_ROOT")) + "/tests/cli/machines/" + name + ".xml");
    EXPECT_TRUE(gpus) << name << " does not load";
    return gpus.value_or(std::vector<Gpu>{});
  }
  // Returns GPUs as CUDA reports them, without NIC information.
  static std::vector<Gpu> visible(const std::vector<std::string>& buses) {
    std::vector<Gpu> gpus;
    for (const std::string& bus : buses) gpus.push_back({"H100", bus, {}, {}});
    return gpus;
  }
};

TEST_F(DoctorGpus, FindsNicOnSamePciSwitch) {
  std::vector<std::string> nics;
  for (const Gpu& gpu : machine("dgx-h100")) {
    ASSERT_EQ(gpu.nics.size(), 1u) << gpu.bus;
    EXPECT_EQ(gpu.nic_location, "on its PCI switch") << gpu.bus;
    nics.push_back(gpu.nics.front());
  }
  EXPECT_THAT(nics,
              ElementsAre("mlx5_0", "mlx5_3", "mlx5_4", "mlx5_5", "mlx5_6", "mlx5_9", "mlx5_10", "mlx5_11"));
}

TEST_F(DoctorGpus, WarnsAboutNicOnOtherSocket) {
  const std::vector<Gpu> gpus = machine("sl390s");
  ASSERT_EQ(gpus.size(), 3u);
  EXPECT_EQ(gpus[0].bus, "0000:06:00.0");
  EXPECT_EQ(gpus[0].nic_location, "on its PCI root");
  for (const Gpu& gpu : gpus) EXPECT_THAT(gpu.nics, ElementsAre("mlx4_0")) << "it is the only RDMA device";
  EXPECT_EQ(gpus[1].nic_location, "on another socket");

  const Finding finding = describe_gpus(visible({gpus[0].bus, gpus[1].bus}), gpus, 0);
  EXPECT_EQ(finding.state, Finding::State::found);
  EXPECT_THAT(finding.remedy, HasSubstr("CUDA_VISIBLE_DEVICES"));
}

TEST_F(DoctorGpus, FallsBackToEthernet) {
  const std::vector<Gpu> gpus = machine("one-gpu");
  ASSERT_EQ(gpus.size(), 1u);
  EXPECT_THAT(gpus[0].nics, ElementsAre("eth0"));
  EXPECT_THAT(machine("no-gpu"), IsEmpty());
}

TEST_F(DoctorGpus, SelectsGpuByLocalRank) {
  const std::vector<Gpu> all = machine("dgx-h100");
  // Equivalent to CUDA_VISIBLE_DEVICES=7,0.
  const Finding finding = describe_gpus(visible({"0000:df:00.0", "0000:1b:00.0"}), all, 3);
  EXPECT_THAT(finding.detail, HasSubstr("a peer started here uses GPU 1"));
  EXPECT_THAT(finding.items, ElementsAre("GPU 0, H100, at 0000:df:00.0, with mlx5_11 on its PCI switch",
                                         "GPU 1, H100, at 0000:1b:00.0, with mlx5_0 on its PCI switch"));
  EXPECT_EQ(finding.remedy, "");
}

TEST_F(DoctorGpus, ReportsMissingDriver) {
  const Finding finding = describe_gpus({}, machine("one-gpu"), 0);
  EXPECT_EQ(finding.state, Finding::State::problem);
  EXPECT_THAT(finding.detail, HasSubstr("1 on the PCI bus"));
  EXPECT_THAT(finding.items, ElementsAre("0000:82:00.0, with eth0 on its socket"));
  EXPECT_THAT(finding.remedy, HasSubstr("NVIDIA driver"));
  EXPECT_EQ(describe_gpus({}, machine("no-gpu"), 0).detail, "0");
}

TEST(DoctorWithoutHwloc, SuggestsInstallingHwloc) {
  const Finding finding = describe_gpus({{"H100", "0000:1b:00.0", {}, {}}}, std::nullopt, 0);
  EXPECT_THAT(finding.items, ElementsAre("GPU 0, H100, at 0000:1b:00.0"));
  EXPECT_THAT(finding.remedy, HasSubstr("libhwloc-dev"));
}

TEST(DoctorRdma, RejectsUnusablePorts) {
  const test::TempDir directory;
  const std::string root = directory.path();
  const auto write = [&](const std::string& file, const char* text) {
    std::filesystem::create_directories(std::filesystem::path(root + file).parent_path());
    std::ofstream(root + file) << text << '\n';
  };
  const auto find = [&](std::vector<Gpu> gpus = {}) {
    return find_rdma(gpus, root + "/class", root + "/dev");
  };
  EXPECT_EQ(find().state, Finding::State::missing);
  write("/class/infiniband/mlx5_0/ports/1/state", "2: INIT");
  EXPECT_THAT(find().remedy, HasSubstr("subnet manager"));
  write("/class/infiniband/mlx5_1/ports/1/state", "4: ACTIVE");
  write("/class/infiniband/mlx5_1/ports/1/rate", "400 Gb/sec (4X NDR)");
  EXPECT_THAT(find().remedy, HasSubstr("uverbs"));
  EXPECT_FALSE(find().only_slows_links);
  write("/dev/infiniband/uverbs1", "");
  EXPECT_EQ(find().state, Finding::State::found);
  EXPECT_THAT(find().items, ElementsAre("mlx5_0:1, INIT", "mlx5_1:1, ACTIVE, 400 Gb/sec (4X NDR)"));

  write("/class/infiniband/mlx5_0/ports/1/link_layer", "InfiniBand");
  write("/class/infiniband/mlx5_1/ports/1/link_layer", "Ethernet");
  EXPECT_EQ(find().state, Finding::State::problem);
  EXPECT_THAT(find().remedy, HasSubstr("no InfiniBand port is active (mlx5_0:1)"));
  ::setenv("UCX_NET_DEVICES", "mlx5_1:1", 1);
  EXPECT_EQ(find().state, Finding::State::found);
  ::unsetenv("UCX_NET_DEVICES");

  if (!gpus_on_bus()) GTEST_SKIP() << "needs hwloc: tools/setup run installs libhwloc-dev";
  write("/class/infiniband/mlx5_3/ports/1/state", "4: ACTIVE");
  write("/class/infiniband/mlx5_3/ports/1/link_layer", "InfiniBand");
  const std::string machine = std::string(std::getenv("SOURCE_ROOT")) + "/tests/cli/machines/dgx-h100.xml";
  ::setenv("HWLOC_XMLFILE", machine.c_str(), 1);
  const std::vector<Gpu> gpus = gpus_on_bus().value();
  EXPECT_EQ(find({gpus.at(1)}).state, Finding::State::found);
  EXPECT_EQ(find({gpus.at(1), gpus.at(0)}).state, Finding::State::problem);
  EXPECT_THAT(find({gpus.at(0)}).remedy, HasSubstr("mlx5_0:1 is down"));
  EXPECT_TRUE(find({gpus.at(0)}).only_slows_links);
  ::unsetenv("HWLOC_XMLFILE");
}

// Returns a healthy cluster with 50 GB/s per link.
FabricReport cluster_of(std::size_t hosts, std::size_t gpus) {
  FabricReport report{.expected_bandwidth = 50e9};
  for (std::size_t rank = 0; rank < hosts * gpus; ++rank)
    report.ranks.push_back(
        {.host = "n" + std::to_string(rank / gpus), .all_reduce = rank % gpus ? 0 : 400e9});
  assign_rails(report.ranks);
  report.links = plan_links(report.ranks);
  for (LinkReport& link : report.links) link.latency = 2e-6, link.bandwidth = 50e9;
  return report;
}

TEST(DoctorFabric, TestsEachRailInLogarithmicSteps) {
  const FabricReport report = cluster_of(1024, 8);
  std::vector<std::size_t> all(report.links.size());
  std::iota(all.begin(), all.end(), 0);
  const auto steps = schedule_links(report.links, all);
  ASSERT_EQ(steps.size(), 10u);
  for (const auto& step : steps) EXPECT_EQ(step.size(), 8192u);
  for (const LinkReport& link : report.links) ASSERT_EQ(link.from % 8, link.to % 8);
  EXPECT_EQ(plan_links(report.ranks, {{0, 8}, {0, 24}}).size(), all.size() + 1) << "one edge is new";
}

TEST(DoctorFabric, TestsEveryRankOfUnequalHosts) {
  std::vector<RankReport> ranks = {{"a"}, {"a"}, {"a"}, {"b"}};
  assign_rails(ranks);
  EXPECT_EQ(plan_links(ranks).size(), 6u);
}

TEST(DoctorFabric, RetestsOneLinkPerHost) {
  const FabricReport report = cluster_of(4, 2);
  std::vector<std::size_t> all(report.links.size()), tested;
  std::iota(all.begin(), all.end(), 0);
  for (const auto& step : schedule_alone(report, all)) {
    std::set<PeerId> hosts;
    for (const std::size_t index : step)
      hosts.insert({report.links[index].from / 2, report.links[index].to / 2});
    EXPECT_EQ(hosts.size(), 2 * step.size());
    tested.insert(tested.end(), step.begin(), step.end());
  }
  std::ranges::sort(tested);
  EXPECT_EQ(tested, all);
}

TEST(DoctorFabric, EscapesTheTextOfOtherRanks) {
  FabricReport report = cluster_of(2, 1);
  report.ranks[1].route = report.ranks[1].gpu = "\x1b[2J";
  report.ranks[1].ports = report.notes = report.problems = {"\x1b[2J"};
  const std::string text = to_text(report);
  EXPECT_THAT(text, HasSubstr("note: \\x1b[2J\n"));
  EXPECT_EQ(text.find('\x1b'), std::string::npos);
}

TEST(DoctorFabric, FindsUniformlySlowFabric) {
  const auto judge = [](double port_rate, double min_bandwidth) {
    FabricReport report = cluster_of(3, 1);
    for (RankReport& rank : report.ranks) rank.port_rate = port_rate;
    report.min_bandwidth = min_bandwidth;
    add_problems(report);
    return report;
  };
  EXPECT_THAT(judge(55e9, 0).notes, IsEmpty());
  EXPECT_THAT(judge(100e9, 0).notes, ElementsAre(HasSubstr("400 Gbit/s, but the ports allow 800 Gbit/s")));
  EXPECT_THAT(judge(100e9, 50e9).problems, IsEmpty());
  EXPECT_THAT(judge(100e9, 75e9).problems.at(2), HasSubstr("400 Gbit/s instead of at least 600 Gbit/s"));
}

TEST(DoctorFabric, OnlyNotesSlowAllReduceIfBandwidthIsRequired) {
  FabricReport report = cluster_of(4, 2);
  report.min_bandwidth = 40e9;
  report.ranks[2].all_reduce = 100e9;
  add_problems(report);
  EXPECT_THAT(report.problems, IsEmpty());
  EXPECT_THAT(report.notes, ElementsAre(HasSubstr("the NCCL all-reduce on n1 reaches 800 Gbit/s")));
}

TEST(DoctorFabric, NamesFaultsAmongManyNodes) {
  FabricReport report = cluster_of(1024, 8);
  for (LinkReport& link : report.links) {
    if (link.from == 803 || link.to == 803) link.bandwidth = 25e9;
    if (link.from == 4000 || link.to == 4000 || (link.from == 8 && link.to == 16))
      link.bandwidth = 0, link.error = "timeout";
    if (link.from == 1 && link.to == 65) link.bandwidth = 10e9;
  }
  report.ranks[56].all_reduce = 40e9;
  add_problems(report);
  using ::testing::StartsWith;
  EXPECT_THAT(
      report.problems,
      ElementsAre(StartsWith("slow node: n100 (rank 803, rail 3) sends 200 Gbit/s"),
                  StartsWith("broken node: n500 (rank 4000, rail 0)"),
                  StartsWith("broken link: between n1 (rank 8, rail 0) and n2 (rank 16, rail 0)"),
                  StartsWith("slow link: from n0 (rank 1, rail 1) to n8 (rank 65, rail 1): 80 Gbit/s"),
                  StartsWith("slow node: the NCCL all-reduce on n7 ")));

  const auto network = sim::parse_network(to_network_file(report).value(), "measured");
  ASSERT_TRUE(network) << network.error().message;
  EXPECT_TRUE(sim::validate(*network, {}, 1024));
  EXPECT_THAT(sim::validate(*network, {}, 2048).error().message, HasSubstr("describes 1024 peers"));
  EXPECT_FALSE(network->routed);
  EXPECT_EQ(network->nic_bandwidth, 8 * 50e9);
  EXPECT_EQ(network->racks.at(network->rack_of(100)).uplink, 8 * 25e9);
  sim::Router router(*network, 1024);
  EXPECT_EQ(router.route(0, 8)->bandwidth, 8 * 10e9);
  EXPECT_EQ(router.route(2, 1)->bandwidth, 125);
}

}  // namespace
}  // namespace gossamer::doctor_test
