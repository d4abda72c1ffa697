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

// Returns the active RDMA ports, such as "mlx5_3:1", that are closest to the GPU with this PCI address. Empty
// if there are none or the topology is unknown.
std::vector<std::string> closest_rdma_ports(const std::string& bus, const std::string& lstopo_xml = "",
                                            const std::string& sysfs = "/sys/class/infiniband");

}  // namespace gossamer
