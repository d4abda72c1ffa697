// Tests the choice of RDMA adapters on saved and generated machine topologies.
#include "transports/gpu_affinity.h"

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <regex>

namespace gossamer::gpu_affinity_test {
namespace {

using ::testing::AllOf;
using ::testing::ElementsAre;
using ::testing::HasSubstr;
using ::testing::IsEmpty;

// A GPU if it has no name.
struct Card {
  std::string bus;
  std::string name = {};
  std::string layer = {};
  int gigabits = 0;
};
using Root = std::vector<Card>;
using Socket = std::vector<Root>;

class Adapters : public ::testing::Test {
 protected:
  void SetUp() override {
    ASSERT_NE(::mkdtemp(directory_.data()), nullptr);
    if (!gpus_on_bus(xml_)) GTEST_SKIP() << "needs hwloc: tools/setup run installs libhwloc-dev";
  }
  void TearDown() override { std::filesystem::remove_all(directory_); }

  std::string sysfs() const { return directory_ + "/infiniband"; }
  void set_port(const std::string& adapter, const char* state = "4: ACTIVE",
                const char* layer = "InfiniBand") {
    const std::string port = sysfs() + "/" + adapter + "/ports/1";
    std::filesystem::create_directories(port);
    std::ofstream(port + "/state") << state << '\n';
    std::ofstream(port + "/link_layer") << layer << '\n';
  }
  void set_rate(const std::string& adapter, int gigabits) {
    std::ofstream(sysfs() + "/" + adapter + "/ports/1/rate") << gigabits << " Gb/sec (4X)\n";
  }
  // Adds a card to sysfs, and returns its entry in the tree. hwloc knows only the interface of Slingshot.
  std::string install(const Card& card) {
    const auto entry = [&](const char* type, const std::string& children) {
      return fmt::format(R"(<object type="PCIDev" pci_busid="{}" pci_type="{} [0000:0000] 00">{}</object>)",
                         card.bus, type, children);
    };
    if (card.name.empty()) return entry("0302 [10de:2330]", "");
    if (card.layer != "Slingshot") {
      set_port(card.name, "4: ACTIVE", card.layer.c_str());
      set_rate(card.name, card.gigabits);
      return entry("0207 [15b3:1021]",
                   fmt::format(R"(<object type="OSDev" name="{}" osdev_type="3"/>)", card.name));
    }
    const std::filesystem::path device = directory_ + "/pci/" + card.bus;
    std::filesystem::create_directories(device / "net/hsn");
    std::ofstream(device / "net/hsn/speed") << card.gigabits * 1000 << '\n';
    std::ofstream(device / "net/hsn/operstate") << "up\n";
    std::filesystem::create_directories(directory_ + "/cxi/" + card.name);
    std::filesystem::create_directory_symlink(device, directory_ + "/cxi/" + card.name + "/device");
    return entry("0200 [17db:0501]", R"(<object type="OSDev" name="hsn" osdev_type="2"/>)");
  }
  // Replaces the machine.
  void build(const std::vector<Socket>& sockets) {
    for (const char* part : {"/infiniband", "/cxi"}) std::filesystem::remove_all(directory_ + part);
    const auto sets = [](std::size_t index, unsigned mask) {
      return fmt::format(
          R"(os_index="{0}" cpuset="{1:#x}" complete_cpuset="{1:#x}" nodeset="{1:#x}" complete_nodeset="{1:#x}")",
          index, mask);
    };
    const unsigned all = (1u << sockets.size()) - 1;
    std::string text = fmt::format(
        R"(<object type="Machine" {0} allowed_cpuset="{1:#x}" allowed_nodeset="{1:#x}">)", sets(0, all), all);
    for (std::size_t i = 0; i < sockets.size(); ++i) {
      text +=
          fmt::format(R"(<object type="Package" {0}><object type="NUMANode" {0}/><object type="PU" {0}/>)",
                      sets(i, 1u << i));
      for (const Root& root : sockets[i]) {
        text +=
            fmt::format(R"(<object type="Bridge" bridge_type="0-1" depth="0" bridge_pci="{0}:[{1}-{1}]">)",
                        root.front().bus.substr(0, 4), root.front().bus.substr(5, 2));
        for (const Card& card : root) text += install(card);
        text += "</object>";
      }
      text += "</object>";
    }
    xml_ = directory_ + "/machine.xml";
    std::ofstream(xml_) << "<topology version=\"2.0\">\n" << text << "</object></topology>\n";
  }
  // Four roots, each with a GPU and an adapter of this link layer.
  static Socket rails(const std::string& layer, int gigabits, const std::string& prefix = "rail") {
    Socket roots;
    for (int i = 0; i < 4; ++i)
      roots.push_back({{fmt::format("0000:0{}:00.0", i + 1)},
                       {fmt::format("0000:0{}:01.0", i + 1), prefix + std::to_string(i), layer, gigabits}});
    return roots;
  }
  // The ports of all GPUs, which must be chosen without a warning or a doubt.
  std::vector<std::string> clear_choice() const {
    std::vector<std::string> ports;
    for (std::size_t gpu = 0, count = gpus_on_bus(xml_).value().size(); gpu < count; ++gpu) {
      const AdapterChoice choice = choose(gpu);
      EXPECT_EQ(choice.warning + choice.doubt, "");
      ports.push_back(fmt::format("{}", fmt::join(choice.ports, ",")));
    }
    return ports;
  }
  void use_dgx() {
    for (const int i : {0, 3, 4, 5, 6, 9, 10, 11}) set_port(fmt::format("mlx5_{}", i));
    for (const int i : {1, 2, 7, 8}) set_port(fmt::format("mlx5_{}", i), "4: ACTIVE", "Ethernet");
  }
  // Generates a machine with `roots` PCI roots. Each has `gpus` GPUs and `adapters` adapters, named nic0, ...
  void generate(int roots, int gpus, int adapters, const char* layer) {
    const char* const sets =
        R"(os_index="0" cpuset="0x1" complete_cpuset="0x1" nodeset="0x1" complete_nodeset="0x1")";
    std::string text = fmt::format(
        R"(<object type="Machine" {0} allowed_cpuset="0x1" allowed_nodeset="0x1"><object type="NUMANode" {0}/>)"
        R"(<object type="PU" {0}/>)",
        sets);
    for (int bus = 1, nic = 0; bus <= roots; ++bus) {
      text += fmt::format(
          R"(<object type="Bridge" bridge_type="0-1" depth="0" bridge_pci="0000:[{0:02x}-{0:02x}]">)", bus);
      for (int slot = 0; slot < gpus + adapters; ++slot) {
        text += fmt::format(
            R"(<object type="PCIDev" pci_busid="0000:{:02x}:{:02x}.0" pci_type="{} [0000:0000] 00">)", bus,
            slot, slot < gpus ? "0302 [10de:2330]" : "0200 [1d0f:efa1]");
        if (slot >= gpus) {
          text += fmt::format(R"(<object type="OSDev" name="nic{}" osdev_type="3"/>)", nic);
          set_port(fmt::format("nic{}", nic++), "4: ACTIVE", layer);
        }
        text += "</object>";
      }
      text += "</object>";
    }
    xml_ = directory_ + "/machine.xml";
    std::ofstream(xml_) << "<topology version=\"2.0\">\n" << text << "</object></topology>\n";
  }
  // The local rank is always 0, as is the CUDA index of every task with --gpus-per-task=1.
  AdapterChoice choose(std::size_t gpu, const std::string& allowed = "") const {
    return choose_adapters({.gpu_bus = gpus_on_bus(xml_).value().at(gpu).bus,
                            .allowed = allowed,
                            .lstopo_xml = xml_,
                            .sysfs = sysfs()});
  }
  // The ports of all GPUs, which must be chosen without a warning.
  std::vector<std::string> all_ports(const std::string& allowed = "") const {
    std::vector<std::string> ports;
    for (std::size_t gpu = 0; gpu < 8; ++gpu) {
      const AdapterChoice choice = choose(gpu, allowed);
      EXPECT_EQ(choice.warning, "");
      ports.insert(ports.end(), choice.ports.begin(), choice.ports.end());
    }
    return ports;
  }
  static std::vector<std::string> nics(int count, int repeats = 1) {
    std::vector<std::string> names;
    for (int i = 0; i < count * repeats; ++i) names.push_back(fmt::format("nic{}:1", i / repeats));
    return names;
  }

  std::string directory_ = ::testing::TempDir() + "adapters-XXXXXX", xml_ = DGX_H100;
};

TEST_F(Adapters, DgxUsesOneRailPerGpu) {
  EXPECT_THAT(choose(0).ports, IsEmpty());
  use_dgx();
  const char* const site = "mlx5_0:1,mlx5_3:1,mlx5_4:1,mlx5_5:1,mlx5_6:1,mlx5_9:1,mlx5_10:1,mlx5_11:1,eth0";
  for (const char* allowed :
       {"", "all", "^mlx5_1:1", site, "mlx5_0:1,mlx5_[3-6]:1,mlx5_[9-11]", "^mlx5_[1-2]:1"})
    EXPECT_THAT(all_ports(allowed), ElementsAre("mlx5_0:1", "mlx5_3:1", "mlx5_4:1", "mlx5_5:1", "mlx5_6:1",
                                                "mlx5_9:1", "mlx5_10:1", "mlx5_11:1"));
}

TEST_F(Adapters, StaysWithinAllowedList) {
  use_dgx();
  EXPECT_THAT(choose(1, "eth0").ports, IsEmpty());
  EXPECT_THAT(choose(0, "mlx5_1").ports, ElementsAre("mlx5_1:1"));
  const AdapterChoice choice = choose(1, "mlx5_0:1");
  EXPECT_THAT(choice.ports, ElementsAre("mlx5_0:1"));
  EXPECT_THAT(choice.warning,
              AllOf(HasSubstr("not its closest"), HasSubstr("mlx5_3:1 is down or not selected")));
}

TEST_F(Adapters, ReplacesDeadPortWithOneOnSameSocket) {
  for (const char* adapter : {"mlx5_0", "mlx5_11"}) set_port(adapter);
  set_port("mlx5_3", "1: DOWN");
  EXPECT_THAT(choose(1).ports, ElementsAre("mlx5_0:1"));
  EXPECT_THAT(choose(1).warning, HasSubstr("mlx5_3:1 is down"));
  EXPECT_EQ(choose(0).warning, "");
  set_port("mlx5_3", "4: ACTIVE", "Ethernet");
  EXPECT_THAT(choose(1).ports, ElementsAre("mlx5_0:1"));
}

TEST_F(Adapters, WarnsIfOnlyStorageNetworkIsLeft) {
  use_dgx();
  for (const int i : {0, 3, 4, 5, 6, 9, 10, 11}) set_port(fmt::format("mlx5_{}", i), "2: INIT");
  EXPECT_THAT(choose(0).warning, HasSubstr("no InfiniBand port is active (mlx5_0:1, mlx5_3:1, "));
  EXPECT_EQ(choose(0, "mlx5_1,mlx5_2,mlx5_7,mlx5_8").warning, "");
}

TEST_F(Adapters, P5UsesAll32) {
  generate(4, 2, 8, "Unknown");
  EXPECT_THAT(choose(1).ports, ElementsAre("nic4:1", "nic5:1", "nic6:1", "nic7:1"));
  EXPECT_EQ(all_ports(), nics(32));
}

TEST_F(Adapters, GpusMayShareTheirOnlyAdapter) {
  generate(4, 2, 1, "Unknown");
  EXPECT_EQ(all_ports(), nics(4, 2));
}

TEST_F(Adapters, FlatVirtualMachineSpreadsGpus) {
  generate(1, 8, 8, "InfiniBand");
  EXPECT_EQ(all_ports(), nics(8));
  set_port("nic5", "1: DOWN");
  EXPECT_THAT(choose(0).warning, AllOf(HasSubstr("fewer adapters than GPUs"), HasSubstr("nic5:1")));
}

TEST_F(Adapters, UnknownTopologySpreadsByLocalRank) {
  generate(1, 8, 12, "InfiniBand");
  for (std::size_t rank = 0; rank < 12; ++rank) {
    const AdapterChoice choice = choose_adapters(
        {.gpu_bus = "0000:ff:00.0", .local_rank = rank, .lstopo_xml = xml_, .sysfs = sysfs()});
    EXPECT_THAT(choice.ports, ElementsAre(nics(12)[rank]));
    EXPECT_THAT(choice.warning, HasSubstr("hwloc"));
  }
}

const auto kOwnRails = ElementsAre("rail0:1", "rail1:1", "rail2:1", "rail3:1");

// B200 boards show the ports that manage their NVSwitches as active InfiniBand ports.
TEST_F(Adapters, IgnoresSlowPortsOfAnyLinkLayerAnywhere) {
  for (const char* layer : {"InfiniBand", "Ethernet", "Unspecified"})
    for (const char* slow_layer : {"InfiniBand", "Ethernet"})
      for (std::size_t root = 0; root <= 4; ++root) {
        SCOPED_TRACE(fmt::format("{} with {} at root {}", layer, slow_layer, root));
        Socket roots = rails(layer, 400);
        if (root == roots.size()) roots.emplace_back();
        for (int i = 0; i < 4; ++i)
          roots[root].push_back(
              {fmt::format("0000:0{}:02.{}", root + 1, i), fmt::format("slow{}", i), slow_layer, 100});
        build({roots});
        EXPECT_THAT(clear_choice(), kOwnRails);
      }
}

TEST_F(Adapters, PrefersNoLinkLayer) {
  for (const auto& [layer, other] : {std::pair("InfiniBand", "Ethernet"), {"Ethernet", "InfiniBand"}}) {
    SCOPED_TRACE(layer);
    Socket further = rails(layer, 400);
    Socket slower = further;
    Socket equal = further;
    for (std::size_t i = 0; i < 4; ++i) {
      const std::string name = fmt::format("other{}", i);
      further.push_back({{fmt::format("0000:1{}:00.0", i), name, other, 400}});
      slower[i].push_back({fmt::format("0000:0{}:02.0", i + 1), name, other, 200});
      equal[i].push_back({fmt::format("0000:0{}:02.0", i + 1), name, other, 400});
    }
    for (const Socket& roots : {further, slower}) {
      build({roots});
      EXPECT_THAT(clear_choice(), kOwnRails);
    }
    build({equal});
    EXPECT_THAT(choose(0).doubt, AllOf(HasSubstr("unclear"), HasSubstr("rail3:1"), HasSubstr("other3:1")));
    EXPECT_EQ(choose(0, "rail0,rail1,rail2,rail3").doubt, "");
    for (int i = 0; i < 4; ++i) set_port(fmt::format("other{}", i), "1: DOWN", other);
    EXPECT_THAT(clear_choice(), kOwnRails) << "second ports without a cable";
  }
}

TEST_F(Adapters, KeepsDegradedPortUnlessItIsMuchSlower) {
  build({rails("InfiniBand", 400)});
  set_rate("rail2", 200);
  EXPECT_THAT(clear_choice(), kOwnRails);
  set_rate("rail2", 40);
  EXPECT_THAT(choose(2).ports, ::testing::Not(::testing::Contains("rail2:1")));
  EXPECT_THAT(choose(2).warning, HasSubstr("because rail2:1 is slow"));
}

TEST_F(Adapters, SlingshotUsesOneAdapterPerGpu) {
  Socket roots = rails("Slingshot", 200, "cxi");
  std::swap(roots[0][1].name, roots[3][1].name);  // the names need not follow the order of the GPUs
  roots[0].push_back({"0000:01:02.0", "mlx5_0", "Ethernet", 25});
  build({roots});
  EXPECT_THAT(clear_choice(), ElementsAre("cxi3", "cxi1", "cxi2", "cxi0"));
  std::ofstream(directory_ + "/cxi/cxi1/device/net/hsn/operstate") << "down\n";
  EXPECT_THAT(choose(1).warning, HasSubstr("cxi1 is down"));
}

class RealAdapters : public Adapters {
 protected:
  void SetUp() override {
    Adapters::SetUp();
    const char* const data = std::getenv("GOSSAMER_DATA");
    if (data == nullptr || !std::filesystem::exists(trees_ = std::string(data) + "/pci/"))
      GTEST_SKIP() << "needs the PCI trees of cloud instances in $GOSSAMER_DATA/pci";
  }

  // Returns the first group of each line that matches.
  static std::vector<std::string> find_in(const std::string& path, const char* pattern) {
    const std::regex expression(pattern);
    std::vector<std::string> found;
    std::ifstream file(path);
    std::smatch match;
    for (std::string line; std::getline(file, line);)
      if (std::regex_search(line, match, expression)) found.push_back(match[1]);
    return found;
  }

  void use_aws(const std::string& instance, int gigabits) {
    // hwloc's built-in parser does not accept the comments at the top.
    std::ifstream file(trees_ + "aws-" + instance + ".xml");
    const std::string text(std::istreambuf_iterator<char>(file), {});
    xml_ = directory_ + "/machine.xml";
    std::ofstream(xml_) << text.substr(text.find("<topology"));
    for (const std::string& name : find_in(xml_, R"re(name="(\w+)" osdev_type="3")re")) {
      const bool is_efa = name.starts_with("rdmap");
      set_port(name, "4: ACTIVE", is_efa ? "Unspecified" : "InfiniBand");
      set_rate(name, is_efa ? gigabits : 100);
    }
  }

  // The file, in NCCL's format, lists a GPU and its adapter for each of four switches on each of two sockets.
  // Returns the adapter of each GPU. Their names are in reverse order, so that they give no hint.
  std::vector<std::string> use_azure(bool has_switches) {
    const auto buses = find_in(trees_ + "azure-ndv5.xml", R"re(busid="(0[^"]+)")re");
    std::vector<Socket> sockets(2);
    std::vector<std::string> expected;
    for (std::size_t i = 0; i < 8; ++i) {
      const Card gpu{buses.at(2 * i)};
      const Card adapter{buses.at(2 * i + 1), fmt::format("mlx5_ib{}", 7 - i), "InfiniBand", 400};
      Socket& roots = sockets[i / 4];
      if (has_switches)
        roots.push_back({gpu, adapter});
      else
        roots.insert(roots.begin(), {{gpu}, {adapter}});
      expected.push_back(adapter.name + ":1");
    }
    sockets[0].push_back({{"7a1c:00:02.0", "mlx5_an0", "Ethernet", 100}});  // the virtual network
    build(sockets);
    return expected;
  }

  std::string trees_;
};

TEST_F(RealAdapters, AwsP4d) {
  use_aws("p4d.24xl", 100);
  EXPECT_THAT(clear_choice(),
              ElementsAre("rdmap16s27:1", "rdmap16s27:1", "rdmap32s27:1", "rdmap32s27:1", "rdmap144s27:1",
                          "rdmap144s27:1", "rdmap160s27:1", "rdmap160s27:1"));
}

// The names contain the number of the adapter's bus. The four buses before that of a GPU are on its switch.
TEST_F(RealAdapters, AwsP5) {
  use_aws("p5.48xl", 100);
  std::vector<std::string> expected;
  for (const Gpu& gpu : std::vector(gpus_on_bus(xml_).value())) {
    const int bus = std::stoi(gpu.bus.substr(5, 2), nullptr, 16);
    expected.push_back(
        fmt::format("rdmap{}s0:1,rdmap{}s0:1,rdmap{}s0:1,rdmap{}s0:1", bus - 4, bus - 3, bus - 2, bus - 1));
  }
  ASSERT_EQ(expected.size(), 8u);
  EXPECT_EQ(clear_choice(), expected);
}

TEST_F(RealAdapters, AwsP6WithNvSwitchPorts) {
  use_aws("p6-b200.48xl", 400);
  EXPECT_THAT(clear_choice(), ElementsAre("rdmap79s0:1", "rdmap80s0:1", "rdmap96s0:1", "rdmap97s0:1",
                                          "rdmap113s0:1", "rdmap114s0:1", "rdmap132s0:1", "rdmap133s0:1"));
}

TEST_F(RealAdapters, Azure) {
  const std::vector<std::string> expected = use_azure(true);
  EXPECT_EQ(clear_choice(), expected);
}

TEST_F(RealAdapters, AzureWithoutSwitches) {
  const std::vector<std::string> expected = use_azure(false);
  EXPECT_EQ(all_ports(), expected);
  EXPECT_THAT(choose(0).doubt, HasSubstr("in the order of their PCI addresses"));
}

TEST_F(Adapters, RecognizesEfaByItsDriver) {
  for (const std::string driver : {"mlx5_core", "efa"}) {
    std::filesystem::create_directories(sysfs() + "/" + driver + "0/device");
    std::filesystem::create_symlink("../../bus/pci/drivers/" + driver,
                                    sysfs() + "/" + driver + "0/device/driver");
    EXPECT_EQ(has_efa(sysfs()), driver == "efa");
  }
}

}  // namespace
}  // namespace gossamer::gpu_affinity_test
