// The GPUs of a machine, which one a peer uses, and the network cards next to each.
#include <dlfcn.h>
#include <fmt/format.h>

#include <algorithm>
#include <memory>
#include <type_traits>

#include "cli/doctor.h"

#ifdef GOSSAMER_HAVE_HWLOC
#include <hwloc.h>
#endif

namespace gossamer {
namespace {

using State = Finding::State;

#ifdef GOSSAMER_HAVE_HWLOC
constexpr unsigned kNvidia = 0x10de, kDisplay = 0x03;  // vendor, and the upper byte of the class

// Where a card is that has the ancestor `common` with a GPU, but not `below`, the GPU's ancestor under it.
const char* nearness(hwloc_obj_t common, hwloc_obj_t below) {
  if (common->type == HWLOC_OBJ_BRIDGE) {
    const bool root = common->attr->bridge.upstream_type == HWLOC_OBJ_BRIDGE_HOST;
    return root ? "on its PCI root" : "on its PCI switch";
  }
  // With one socket, PCI roots are children of the machine.
  const bool sockets = common->type == HWLOC_OBJ_MACHINE && below->type != HWLOC_OBJ_BRIDGE;
  return sockets ? "on another socket" : "on its socket";
}

// Loaded at run time, so that the program starts without hwloc.
struct Hwloc {
  void* library = ::dlopen("libhwloc.so.15", RTLD_LAZY | RTLD_LOCAL);
  template <class F>
  F* find(const char* name) const {
    return reinterpret_cast<F*>(::dlsym(library, name));
  }
};
#define GOSSAMER_HWLOC(name) hwloc.find<decltype(::name)>(#name)
#endif

}  // namespace

#ifdef GOSSAMER_HAVE_HWLOC

std::optional<std::vector<Gpu>> gpus_on_bus(const std::string& stored) {
  const Hwloc hwloc;
  if (hwloc.library == nullptr) return std::nullopt;
  hwloc_topology_t topology = nullptr;
  if (GOSSAMER_HWLOC(hwloc_topology_init)(&topology) != 0) return std::nullopt;
  const std::unique_ptr<std::remove_pointer_t<hwloc_topology_t>, decltype(&::hwloc_topology_destroy)> owner(
      topology, GOSSAMER_HWLOC(hwloc_topology_destroy));
  // These plugins start the drivers of GPUs, which takes seconds.
  for (const char* slow : {"cuda", "nvml", "opencl", "rsmi", "levelzero", "gl"})
    GOSSAMER_HWLOC(hwloc_topology_set_components)(topology, HWLOC_TOPOLOGY_COMPONENTS_FLAG_BLACKLIST, slow);
  GOSSAMER_HWLOC(hwloc_topology_set_io_types_filter)(topology, HWLOC_TYPE_FILTER_KEEP_IMPORTANT);
  if (!stored.empty() && GOSSAMER_HWLOC(hwloc_topology_set_xml)(topology, stored.c_str()) != 0)
    return std::nullopt;
  if (GOSSAMER_HWLOC(hwloc_topology_load)(topology) != 0) return std::nullopt;

  const auto next = GOSSAMER_HWLOC(hwloc_get_obj_by_depth);
  // RDMA devices; without any, the network interfaces of adapters.
  std::vector<hwloc_obj_t> cards;
  for (const auto type : {HWLOC_OBJ_OSDEV_OPENFABRICS, HWLOC_OBJ_OSDEV_NETWORK})
    for (unsigned i = 0; cards.empty() || cards.front()->attr->osdev.type == type; ++i) {
      const hwloc_obj_t card = next(topology, HWLOC_TYPE_DEPTH_OS_DEVICE, i);
      if (card == nullptr) break;
      if (card->attr->osdev.type == type && card->parent->type == HWLOC_OBJ_PCI_DEVICE) cards.push_back(card);
    }

  std::vector<Gpu> found;
  for (unsigned i = 0; hwloc_obj_t device = next(topology, HWLOC_TYPE_DEPTH_PCI_DEVICE, i); ++i) {
    const auto& pci = device->attr->pcidev;
    if (pci.vendor_id != kNvidia || pci.class_id >> 8 != kDisplay) continue;
    Gpu& gpu = found.emplace_back(
        Gpu{.bus = fmt::format("{:04x}:{:02x}:{:02x}.{:x}", pci.domain, pci.bus, pci.dev, pci.func)});
    // The first ancestor with a card below it has the nearest ones.
    for (hwloc_obj_t below = device, above; gpu.cards.empty() && (above = below->parent); below = above)
      for (const hwloc_obj_t card : cards)
        for (hwloc_obj_t each = card->parent; each != nullptr; each = each->parent)
          if (each == above) {
            gpu.cards.emplace_back(card->name);
            gpu.nearness = nearness(above, below);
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
    finding.remedy = "peers train on processors; for GPUs, see `CUDA driver`";
    if (!on_bus || on_bus->empty()) return finding;
    finding.detail = fmt::format("{} on the PCI bus, none of use to this process", on_bus->size());
    finding.remedy =
        "install the NVIDIA driver; in a container, start it with the GPUs (--gpus all); check "
        "CUDA_VISIBLE_DEVICES";
    visible = *on_bus;
  } else {
    finding.detail = fmt::format("{}, one for each peer of a host in turn; a peer started here uses GPU {}",
                                 visible.size(), local_rank % visible.size());
    if (!on_bus)
      finding.remedy = "to see which network card is next to each: install libhwloc-dev, and build again";
  }
  bool far = false;
  for (std::size_t i = 0; i < visible.size(); ++i) {
    const Gpu& gpu = visible[i];
    std::string words = usable ? fmt::format("GPU {}, {}, at {}", i, gpu.name, gpu.bus) : gpu.bus;
    if (on_bus)
      if (const auto place = std::ranges::find(*on_bus, gpu.bus, &Gpu::bus); place != on_bus->end()) {
        words += place->cards.empty()
                     ? ", without a network card"
                     : fmt::format(", with {} {}", fmt::join(place->cards, " and "), place->nearness);
        far |= place->nearness == "on another socket";
      }
    finding.items.push_back(std::move(words));
  }
  if (far && finding.remedy.empty())
    finding.remedy =
        "a GPU whose network card is on another socket sends slowly: leave it out of CUDA_VISIBLE_DEVICES if "
        "others suffice";
  return finding;
}

}  // namespace gossamer
