// Reports a machine's GPUs, their assignment to peers, and the NICs closest to each.
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <memory>
#include <type_traits>

#include "base/dynamic_library.h"
#include "cli/doctor.h"

#ifdef GOSSAMER_HAVE_HWLOC
#include <hwloc.h>
#endif

namespace gossamer {
namespace {

using State = Finding::State;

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

std::optional<std::vector<Gpu>> gpus_on_bus(const std::string& lstopo_xml) {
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
      if (nic->attr->osdev.type == type && nic->parent->type == HWLOC_OBJ_PCI_DEVICE) nics.push_back(nic);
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
std::optional<std::vector<Gpu>> gpus_on_bus(const std::string&) { return std::nullopt; }
#endif

Finding describe_gpus(std::vector<Gpu> visible, const std::optional<std::vector<Gpu>>& on_bus,
                      std::size_t local_rank) {
  Finding finding{.name = "GPUs"};
  const bool usable = !visible.empty();
  if (!usable) {
    finding.state = State::missing;
    finding.detail = "0";
    finding.remedy = "training uses the CPU; for GPUs, see `CUDA driver`";
    if (!on_bus || on_bus->empty()) return finding;
    finding.detail = fmt::format("{} on the PCI bus, none usable by this process", on_bus->size());
    finding.remedy =
        "install the NVIDIA driver; start containers with --gpus all; check CUDA_VISIBLE_DEVICES";
    visible = *on_bus;
  } else {
    finding.detail = fmt::format("{}, assigned round-robin by local rank; a peer started here uses GPU {}",
                                 visible.size(), local_rank % visible.size());
    if (!on_bus)
      finding.remedy = "to show the closest network card of each GPU, install libhwloc-dev and rebuild";
  }
  bool far = false;
  for (std::size_t i = 0; i < visible.size(); ++i) {
    const Gpu& gpu = visible[i];
    std::string description = usable ? fmt::format("GPU {}, {}, at {}", i, gpu.name, gpu.bus) : gpu.bus;
    if (on_bus)
      if (const auto entry = std::ranges::find(*on_bus, gpu.bus, &Gpu::bus); entry != on_bus->end()) {
        description += entry->nics.empty() ? ", without a network card"
                                           : fmt::format(", with {} {}", fmt::join(entry->nics, " and "),
                                                         entry->nic_location);
        far |= entry->nic_location == "on another socket";
      }
    finding.items.push_back(std::move(description));
  }
  if (far && finding.remedy.empty())
    finding.remedy =
        "a GPU communicates slowly if its network card is on another socket; consider removing it from "
        "CUDA_VISIBLE_DEVICES";
  return finding;
}

}  // namespace gossamer
