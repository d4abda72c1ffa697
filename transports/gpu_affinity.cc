#include "transports/gpu_affinity.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <filesystem>
#include <fstream>
#include <memory>
#include <tuple>
#include <type_traits>

#include "base/dynamic_library.h"

#ifdef GOSSAMER_HAVE_HWLOC
#include <hwloc.h>
#endif

namespace gossamer {
namespace {

#ifdef GOSSAMER_HAVE_HWLOC
constexpr unsigned kNvidia = 0x10de;  // PCI vendor ID
constexpr unsigned kDisplay = 0x03;   // PCI base class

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

bool is_ancestor(hwloc_obj_t ancestor, hwloc_obj_t object) {
  for (hwloc_obj_t above = object->parent; above != nullptr; above = above->parent)
    if (above == ancestor) return true;
  return false;
}

// The closest NICs are those under the lowest ancestor of the GPU that has any.
void find_closest_nics(hwloc_obj_t device, const std::vector<hwloc_obj_t>& nics, Gpu& gpu) {
  for (hwloc_obj_t below = device; gpu.nics.empty() && below->parent != nullptr; below = below->parent) {
    for (const hwloc_obj_t nic : nics) {
      if (!is_ancestor(below->parent, nic)) continue;
      gpu.nics.emplace_back(nic->name);
      gpu.nic_location = nic_location(below->parent, below);
    }
  }
}

#define GOSSAMER_HWLOC(name) hwloc->find<decltype(::name)>(#name)
#endif

struct RdmaPort {
  std::string adapter;  // such as "mlx5_0"
  std::string name;     // such as "mlx5_0:1"
  bool active = false;
  bool infiniband = false;
};

// In natural order, so that mlx5_2 precedes mlx5_10.
std::vector<RdmaPort> rdma_ports(const std::string& sysfs) {
  const auto read = [](const std::filesystem::path& file) {
    std::string line;
    std::getline(std::ifstream(file), line);
    return line;
  };
  std::vector<RdmaPort> ports;
  std::error_code ignored;
  for (const auto& device : std::filesystem::directory_iterator(sysfs, ignored))
    for (const auto& port : std::filesystem::directory_iterator(device.path() / "ports", ignored)) {
      const std::string adapter = device.path().filename();
      ports.push_back({adapter, adapter + ':' + port.path().filename().string(),
                       read(port.path() / "state").ends_with("ACTIVE"),
                       read(port.path() / "link_layer") == "InfiniBand"});
    }
  std::ranges::sort(ports, {}, [](const RdmaPort& port) { return std::tuple(port.name.size(), port.name); });
  return ports;
}

bool is_allowed(const RdmaPort& port, const std::string& allowed) {
  if (allowed.empty() || allowed == "all") return true;
  const bool negated = allowed.starts_with('^');
  const std::string list = ',' + allowed.substr(negated ? 1 : 0) + ',';
  const auto lists = [&](const std::string& name) {
    return list.find(',' + name + ',') != std::string::npos;
  };
  return (lists(port.name) || lists(port.adapter)) != negated;
}

// The ports that are closest to one GPU, and the GPUs that have the same ones.
struct PortGroup {
  std::vector<std::string> ports;
  std::size_t gpus = 0;
  std::size_t position = 0;  // of that GPU among them, by PCI address
};

// Returns an empty group if the topology is unknown.
PortGroup closest_group(const AdapterRequest& request, const std::vector<RdmaPort>& ports) {
  const auto is_listed = [&](const std::string& nic) {
    return std::ranges::count(ports, nic, &RdmaPort::adapter) > 0;
  };
  const std::vector<Gpu> gpus = gpus_on_bus(request.lstopo_xml, is_listed).value_or(std::vector<Gpu>());
  const auto own = std::ranges::find(gpus, request.gpu_bus, &Gpu::bus);
  PortGroup group;
  if (own == gpus.end()) return group;
  for (const std::string& nic : own->nics)
    for (const RdmaPort& port : ports)
      if (port.adapter == nic) group.ports.push_back(port.name);
  for (const Gpu& gpu : gpus) {
    if (gpu.nics != own->nics) continue;
    ++group.gpus;
    if (gpu.bus < own->bus) ++group.position;
  }
  return group;
}

// Returns a warning if the request allows InfiniBand ports. REQUIRES: none of them is active.
std::string warn_about_ethernet(const AdapterRequest& request, const std::vector<RdmaPort>& ports) {
  std::vector<std::string> inactive;
  for (const RdmaPort& port : ports)
    if (port.infiniband && is_allowed(port, request.allowed)) inactive.push_back(port.name);
  if (inactive.empty()) return {};
  return fmt::format(
      "no InfiniBand port is active ({}), so RDMA uses Ethernet; check `ibstat`, or list the Ethernet ports "
      "in UCX_NET_DEVICES",
      fmt::join(inactive, ", "));
}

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
  for (const auto type : {HWLOC_OBJ_OSDEV_OPENFABRICS, HWLOC_OBJ_OSDEV_NETWORK}) {
    for (unsigned i = 0; hwloc_obj_t nic = next(topology, HWLOC_TYPE_DEPTH_OS_DEVICE, i); ++i) {
      if (nic->attr->osdev.type != type || nic->parent->type != HWLOC_OBJ_PCI_DEVICE) continue;
      if (!usable || usable(nic->name)) nics.push_back(nic);
    }
    if (!nics.empty()) break;
  }

  std::vector<Gpu> found;
  for (unsigned i = 0; hwloc_obj_t device = next(topology, HWLOC_TYPE_DEPTH_PCI_DEVICE, i); ++i) {
    const auto& pci = device->attr->pcidev;
    if (pci.vendor_id != kNvidia || pci.class_id >> 8 != kDisplay) continue;
    Gpu& gpu = found.emplace_back(
        Gpu{.bus = fmt::format("{:04x}:{:02x}:{:02x}.{:x}", pci.domain, pci.bus, pci.dev, pci.func)});
    find_closest_nics(device, nics, gpu);
  }
  return found;
}
#else
std::optional<std::vector<Gpu>> gpus_on_bus(const std::string&, const NicFilter&) { return std::nullopt; }
#endif

AdapterChoice choose_adapters(const AdapterRequest& request) {
  std::vector<RdmaPort> all = rdma_ports(request.sysfs);
  std::vector<RdmaPort> usable = all;
  std::erase_if(usable,
                [&](const RdmaPort& port) { return !port.active || !is_allowed(port, request.allowed); });
  if (usable.empty()) return {};
  // On a host that has both, the Ethernet ports usually serve storage or management.
  const bool infiniband = std::ranges::any_of(usable, &RdmaPort::infiniband);
  const std::string fallback = infiniband ? "" : warn_about_ethernet(request, all);
  for (auto* ports : {&all, &usable})
    std::erase_if(*ports, [&](const RdmaPort& port) { return port.infiniband != infiniband; });

  const PortGroup group = closest_group(request, usable);
  if (group.ports.empty()) {
    const std::string& port = usable[request.local_rank % usable.size()].name;
    if (usable.size() == 1 || request.gpu_bus.empty() || !fallback.empty()) return {{port}, fallback};
    return {{port},
            fmt::format("cannot tell which RDMA adapters are closest to GPU {}, so it uses {}; install hwloc "
                        "(libhwloc15), and make /sys/bus/pci visible in containers",
                        request.gpu_bus, port)};
  }
  const std::size_t first = group.position * group.ports.size() / group.gpus;
  const std::size_t end = std::max(first + 1, (group.position + 1) * group.ports.size() / group.gpus);
  AdapterChoice choice{{group.ports.data() + first, group.ports.data() + end}, fallback};

  std::vector<std::string> lost = closest_group(request, all).ports;
  const std::size_t kept =
      std::erase_if(lost, [&](const std::string& port) { return std::ranges::count(group.ports, port) > 0; });
  // An unused second port next to a working one costs nothing.
  if (fallback.empty() && !lost.empty() && (kept == 0 || group.ports.size() < group.gpus))
    choice.warning = fmt::format(
        "GPU {} uses {}, which is {}, because {} is down or not selected; check `ibstat`, "
        "transport.interface "
        "and UCX_NET_DEVICES",
        request.gpu_bus, fmt::join(choice.ports, ", "),
        kept == 0 ? "not its closest adapter" : "one of fewer adapters than GPUs", fmt::join(lost, ", "));
  return choice;
}

bool has_efa(const std::string& sysfs) {
  std::error_code ignored;
  for (const auto& device : std::filesystem::directory_iterator(sysfs, ignored))
    if (std::filesystem::read_symlink(device.path() / "device/driver", ignored).filename() == "efa")
      return true;
  return false;
}

}  // namespace gossamer
