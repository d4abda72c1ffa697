// Tests the GPU report of `gossamer doctor` on saved machine topologies (see machines/README.md).
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <string>
#include <vector>

#include "cli/doctor.h"
#include "runtime/config/launch_info.h"

namespace gossamer {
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
  EXPECT_EQ(finding.state, Finding::State::missing);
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

}  // namespace
}  // namespace gossamer
