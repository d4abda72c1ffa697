// Finds the network adapters that are closest to each GPU on the PCI bus.
#pragma once

#include <optional>
#include <string>
#include <vector>

namespace gossamer {

struct Gpu {
  std::string name;               // as reported by CUDA
  std::string bus;                // "0000:1b:00.0"
  std::vector<std::string> nics;  // the closest NICs
  std::string nic_location;       // location of those NICs, e.g. "on its PCI switch"
};

// Lists the NVIDIA GPUs on the PCI bus with their closest NICs. Does not need CUDA. `lstopo_xml` is the path
// of a saved machine topology, or empty for this machine. Returns nullopt if hwloc is unavailable.
std::optional<std::vector<Gpu>> gpus_on_bus(const std::string& lstopo_xml = "");

inline constexpr const char* kRdmaSysfs = "/sys/class/infiniband";

struct AdapterRequest {
  std::string gpu_bus;  // PCI address, which unlike a CUDA index does not depend on the visible devices
  // The adapters ("mlx5_0") or ports ("mlx5_0:1") to choose from, in the syntax of UCX_NET_DEVICES. If empty,
  // all of them.
  std::string allowed;
  std::size_t local_rank = 0;      // spreads the processes of a host if its topology is unknown
  std::string lstopo_xml;          // see gpus_on_bus()
  std::string sysfs = kRdmaSysfs;  // Slingshot adapters are in the directory `cxi` next to it
};

struct AdapterChoice {
  std::vector<std::string> ports;  // such as "mlx5_3:1" or "cxi0"; empty if no allowed RDMA port is active
  std::string warning;             // why this choice is slower than the hardware allows, if it is
  std::string doubt;               // why another choice may be as good or better; the same for all GPUs
};

// Chooses a GPU's InfiniBand, RoCE, EFA or Slingshot ports. The processes of a host agree without
// communicating:
// 1. Ports with different link layers cannot reach each other, so all GPUs use the same one. It is that which
//    gives them the highest total rate, or else the closest.
// 2. Ports that have less than half of the best rate are left out, such as those that manage NVSwitches.
// 3. GPUs that have the same closest ports divide the fastest of them, in the order of the PCI addresses.
AdapterChoice choose_adapters(const AdapterRequest& request);

// True if this host has an AWS Elastic Fabric Adapter.
bool has_efa(const std::string& sysfs = kRdmaSysfs);

}  // namespace gossamer
