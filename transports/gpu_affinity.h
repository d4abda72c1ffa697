// Finds the network adapters that are closest to each GPU on the PCI bus.
#pragma once

#include <functional>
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

using NicFilter = std::function<bool(const std::string& name)>;

// Lists the NVIDIA GPUs on the PCI bus with their closest NICs. Does not need CUDA. `lstopo_xml` is the path
// of a saved machine topology, or empty for this machine. Returns nullopt if hwloc is unavailable.
std::optional<std::vector<Gpu>> gpus_on_bus(const std::string& lstopo_xml = "", const NicFilter& usable = {});

inline constexpr const char* kRdmaSysfs = "/sys/class/infiniband";

struct AdapterRequest {
  std::string gpu_bus;  // PCI address, which unlike a CUDA index does not depend on the visible devices
  // The adapters ("mlx5_0") or ports ("mlx5_0:1") to choose from, in the syntax of UCX_NET_DEVICES. If empty,
  // all of them.
  std::string allowed;
  std::size_t local_rank = 0;  // spreads the processes of a host if its topology is unknown
  std::string lstopo_xml;      // see gpus_on_bus()
  std::string sysfs = kRdmaSysfs;
};

struct AdapterChoice {
  std::vector<std::string> ports;  // such as "mlx5_3:1"; empty if no allowed RDMA port is active
  std::string warning;             // why this choice is slower than the hardware allows, if it is
};

// Chooses the active RDMA ports that are closest to a GPU. GPUs that have the same closest ports divide them
// in the order of their PCI addresses, so the processes of a host agree without communicating.
AdapterChoice choose_adapters(const AdapterRequest& request);

// True if this host has an AWS Elastic Fabric Adapter.
bool has_efa(const std::string& sysfs = kRdmaSysfs);

}  // namespace gossamer
