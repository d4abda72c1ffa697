#include "transports/gpu_affinity.h"

#include <fmt/format.h>

#include <algorithm>
#include <filesystem>
#include <fstream>
#include <map>
#include <memory>
#include <type_traits>

#include "base/dynamic_library.h"

#ifdef GOSSAMER_HAVE_HWLOC
#include <hwloc.h>
#endif

namespace gossamer {
namespace {

#ifdef GOSSAMER_HAVE_HWLOC
constexpr unsigned kNvidia = 0x10de, kDisplay = 0x03;  // PCI vendor ID and base class

// Describes a NIC's location relative to a GPU. `common` is their lowest common ancestor, and `below` is its
// child on the GPU's side.
const char* nic_location(hwloc_obj_t common, hwloc_obj_t below) {
  if (common->type == HWLOC_OBJ_BRIDGE) {
    const bool root = common->attr->bridge.upstream_type == HWLOC_OBJ_BRIDGE_HOST;
    return root ? "on its PCI root" : "on its PCI switch";
  }
  // With one socket, PCI roots are children of the machine.
  const bool sockets = common->type == HWLOC_OBJ_MACHINE && below->type != HWLOC_OBJ_BRIDGE;
  return sockets ? "on another socket" : "on its socket";
}

#define GOSSAMER_HWLOC(name) hwloc->find<decltype(::name)>(#name)
#endif

}  // namespace

#ifdef GOSSAMER_HAVE_HWLOC

std::optional<std::vector<Gpu>> gpus_on_bus(const std::string& lstopo_xml, const NicFilter& usable) {
  const auto hwloc = DynamicLibrary::open({"libhwloc.so.15"});
  if (!hwloc) return std::nullopt;
  hwloc_topology_t topology = nullptr;
  if (GOSSAMER_HWLOC(hwloc_topology_init)(&topology) != 0) return std::nullopt;
  const std::unique_ptr<std::remove_pointer_t<hwloc_topology_t>, decltype(&::hwloc_topology_destroy)> owner(
      topology, GOSSAMER_HWLOC(hwloc_topology_destroy));
  // These plugins initialize GPU drivers, which takes seconds.
  for (const char* slow : {"cuda", "nvml", "opencl", "rsmi", "levelzero", "gl"})
    GOSSAMER_HWLOC(hwloc_topology_set_components)(topology, HWLOC_TOPOLOGY_COMPONENTS_FLAG_BLACKLIST, slow);
  GOSSAMER_HWLOC(hwloc_topology_set_io_types_filter)(topology, HWLOC_TYPE_FILTER_KEEP_IMPORTANT);
  if (!lstopo_xml.empty() && GOSSAMER_HWLOC(hwloc_topology_set_xml)(topology, lstopo_xml.c_str()) != 0)
    return std::nullopt;
  if (GOSSAMER_HWLOC(hwloc_topology_load)(topology) != 0) return std::nullopt;

  const auto next = GOSSAMER_HWLOC(hwloc_get_obj_by_depth);
  // Prefer RDMA devices, and fall back to physical network interfaces.
  std::vector<hwloc_obj_t> nics;
  for (const auto type : {HWLOC_OBJ_OSDEV_OPENFABRICS, HWLOC_OBJ_OSDEV_NETWORK})
    for (unsigned i = 0; nics.empty() || nics.front()->attr->osdev.type == type; ++i) {
      const hwloc_obj_t nic = next(topology, HWLOC_TYPE_DEPTH_OS_DEVICE, i);
      if (nic == nullptr) break;
      if (nic->attr->osdev.type == type && nic->parent->type == HWLOC_OBJ_PCI_DEVICE &&
          (!usable || usable(nic->name)))
        nics.push_back(nic);
    }

  std::vector<Gpu> found;
  for (unsigned i = 0; hwloc_obj_t device = next(topology, HWLOC_TYPE_DEPTH_PCI_DEVICE, i); ++i) {
    const auto& pci = device->attr->pcidev;
    if (pci.vendor_id != kNvidia || pci.class_id >> 8 != kDisplay) continue;
    Gpu& gpu = found.emplace_back(
        Gpu{.bus = fmt::format("{:04x}:{:02x}:{:02x}.{:x}", pci.domain, pci.bus, pci.dev, pci.func)});
    // The closest NICs are under the lowest ancestor that has any.
    for (hwloc_obj_t below = device, above; gpu.nics.empty() && (above = below->parent); below = above)
      for (const hwloc_obj_t nic : nics)
        for (hwloc_obj_t each = nic->parent; each != nullptr; each = each->parent)
          if (each == above) {
            gpu.nics.emplace_back(nic->name);
            gpu.nic_location = nic_location(above, below);
          }
  }
  return found;
}
#else
std::optional<std::vector<Gpu>> gpus_on_bus(const std::string&, const NicFilter&) { return std::nullopt; }
#endif

std::vector<std::string> closest_rdma_ports(const std::string& bus, const std::string& lstopo_xml,
                                            const std::string& sysfs) {
  const auto read = [](const std::filesystem::path& file) {
    std::string line;
    std::getline(std::ifstream(file), line);
    return line;
  };
  std::multimap<std::string, std::string> infiniband, ethernet;  // active ports by device
  std::error_code ignored;
  for (const auto& device : std::filesystem::directory_iterator(sysfs, ignored))
    for (const auto& port : std::filesystem::directory_iterator(device.path() / "ports", ignored))
      if (read(port.path() / "state").ends_with("ACTIVE"))
        (read(port.path() / "link_layer") == "InfiniBand" ? infiniband : ethernet)
            .emplace(device.path().filename(), port.path().filename());
  // On a host that has both, the Ethernet ports usually serve storage or management.
  const auto& active = infiniband.empty() ? ethernet : infiniband;
  if (active.empty()) return {};

  std::vector<std::string> ports;
  const auto is_active = [&](const std::string& nic) { return active.contains(nic); };
  for (const Gpu& gpu : gpus_on_bus(lstopo_xml, is_active).value_or(std::vector<Gpu>()))
    for (const auto& [nic, port] : active)
      if (gpu.bus == bus && std::ranges::count(gpu.nics, nic) > 0) ports.push_back(nic + ":" + port);
  return ports;
}

}  // namespace gossamer
