#include "transports/gpu_affinity.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <map>
#include <memory>
#include <set>
#include <span>
#include <sstream>
#include <tuple>
#include <type_traits>

#include "base/dynamic_library.h"

#ifdef GOSSAMER_HAVE_HWLOC
#include <hwloc.h>
#endif

namespace gossamer {
namespace {

// ---- The PCI tree.

// A bridge, a socket or the machine.
struct PciAncestor {
  enum class Kind { pci_switch, pci_root, socket, machine };
  std::uint64_t id = 0;
  Kind kind = Kind::socket;
};

struct PciDevice {
  std::string bus;
  bool is_gpu = false;
  std::vector<std::string> rdma_names;  // such as "mlx5_0"
  std::vector<std::string> interfaces;  // such as "eth0"
  std::vector<PciAncestor> ancestors;   // beginning with its parent
};

#ifdef GOSSAMER_HAVE_HWLOC
PciDevice describe_pci_device(hwloc_obj_t object) {
  constexpr unsigned kNvidia = 0x10de;  // PCI vendor ID
  constexpr unsigned kDisplay = 0x03;   // PCI base class
  const auto& pci = object->attr->pcidev;
  PciDevice device{.bus = fmt::format("{:04x}:{:02x}:{:02x}.{:x}", pci.domain, pci.bus, pci.dev, pci.func),
                   .is_gpu = pci.vendor_id == kNvidia && pci.class_id >> 8 == kDisplay};
  for (hwloc_obj_t child = object->io_first_child; child != nullptr; child = child->next_sibling) {
    if (child->type != HWLOC_OBJ_OS_DEVICE) continue;
    if (child->attr->osdev.type == HWLOC_OBJ_OSDEV_OPENFABRICS) device.rdma_names.emplace_back(child->name);
    if (child->attr->osdev.type == HWLOC_OBJ_OSDEV_NETWORK) device.interfaces.emplace_back(child->name);
  }
  for (hwloc_obj_t above = object->parent; above != nullptr; above = above->parent) {
    PciAncestor& ancestor = device.ancestors.emplace_back(PciAncestor{.id = above->gp_index});
    if (above->type == HWLOC_OBJ_MACHINE) ancestor.kind = PciAncestor::Kind::machine;
    if (above->type != HWLOC_OBJ_BRIDGE) continue;
    const bool is_root = above->attr->bridge.upstream_type == HWLOC_OBJ_BRIDGE_HOST;
    ancestor.kind = is_root ? PciAncestor::Kind::pci_root : PciAncestor::Kind::pci_switch;
  }
  return device;
}

#define GOSSAMER_HWLOC(name) hwloc->find<decltype(::name)>(#name)

// Lists the devices in the order of their addresses. See gpus_on_bus() for `lstopo_xml` and for nullopt.
std::optional<std::vector<PciDevice>> pci_devices(const std::string& lstopo_xml) {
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
  std::vector<PciDevice> devices;
  for (unsigned i = 0; hwloc_obj_t object = next(topology, HWLOC_TYPE_DEPTH_PCI_DEVICE, i); ++i)
    devices.push_back(describe_pci_device(object));
  std::ranges::sort(devices, {}, &PciDevice::bus);
  return devices;
}
#else
std::optional<std::vector<PciDevice>> pci_devices(const std::string&) { return std::nullopt; }
#endif

// Returns the index of the lowest ancestor of `gpu` that `other` is also below.
std::size_t pci_distance(const PciDevice& gpu, const PciDevice& other) {
  const auto is_common = [&](const PciAncestor& ancestor) {
    return std::ranges::count(other.ancestors, ancestor.id, &PciAncestor::id) > 0;
  };
  return static_cast<std::size_t>(std::ranges::find_if(gpu.ancestors, is_common) - gpu.ancestors.begin());
}

bool is_pci_bridge(const PciAncestor& ancestor) {
  return ancestor.kind == PciAncestor::Kind::pci_switch || ancestor.kind == PciAncestor::Kind::pci_root;
}

// Describes the place of a NIC at this distance from a GPU.
const char* nic_location(const PciDevice& gpu, std::size_t distance) {
  const PciAncestor::Kind common = gpu.ancestors[distance].kind;
  if (common == PciAncestor::Kind::pci_switch) return "on its PCI switch";
  if (common == PciAncestor::Kind::pci_root) return "on its PCI root";
  // With one socket, PCI roots are children of the machine.
  const bool has_sockets = distance > 0 && !is_pci_bridge(gpu.ancestors[distance - 1]);
  return common == PciAncestor::Kind::machine && has_sockets ? "on another socket" : "on its socket";
}

// ---- The RDMA ports.

struct RdmaPort {
  std::string adapter;  // such as "mlx5_0"
  std::string name;     // such as "mlx5_0:1"
  std::string bus;      // empty if sysfs does not tell
  std::string layer;    // the link layer, such as "InfiniBand" or "Ethernet"
  double gigabits = 0;  // per second
  bool active = false;
  bool has_cable = false;
  const PciDevice* device = nullptr;  // null if the PCI tree does not have it
};
using RdmaPorts = std::vector<RdmaPort>;

std::string first_line_of(const std::filesystem::path& file) {
  std::string line;
  std::getline(std::ifstream(file), line);
  return line;
}

// Reads a rate, given the number of the file's units in a gigabit per second. Not positive if unknown.
double gigabits_in(const std::filesystem::path& file, double units) {
  double rate = 0;
  std::ifstream(file) >> rate;
  return rate / units;
}

std::string link_name_of(const std::filesystem::path& link) {
  std::error_code ignored;
  return std::filesystem::read_symlink(link, ignored).filename();
}

bool is_efa_adapter(const std::filesystem::path& adapter) {
  return link_name_of(adapter / "device/driver") == "efa";
}

void list_verbs_ports(const std::filesystem::path& adapters, RdmaPorts& ports) {
  std::error_code ignored;
  for (const auto& adapter : std::filesystem::directory_iterator(adapters, ignored)) {
    const std::string name = adapter.path().filename();
    for (const auto& port : std::filesystem::directory_iterator(adapter.path() / "ports", ignored)) {
      const std::string state = first_line_of(port.path() / "state");
      ports.push_back({.adapter = name,
                       .name = name + ':' + port.path().filename().string(),
                       .bus = link_name_of(adapter.path() / "device"),
                       .layer = is_efa_adapter(adapter) ? "EFA" : first_line_of(port.path() / "link_layer"),
                       .gigabits = gigabits_in(port.path() / "rate", 1),
                       .active = state.ends_with("ACTIVE"),
                       .has_cable = !state.ends_with("DOWN")});
    }
  }
}

// A Slingshot adapter has one port, whose state and rate are those of its network interface.
void list_slingshot_ports(const std::filesystem::path& adapters, RdmaPorts& ports) {
  std::error_code ignored;
  for (const auto& adapter : std::filesystem::directory_iterator(adapters, ignored)) {
    const std::string name = adapter.path().filename();
    RdmaPort port{.adapter = name,
                  .name = name,
                  .bus = link_name_of(adapter.path() / "device"),
                  .layer = "Slingshot",
                  .active = true};
    for (const auto& interface :
         std::filesystem::directory_iterator(adapter.path() / "device/net", ignored)) {
      port.gigabits = gigabits_in(interface.path() / "speed", 1000);
      port.active = !first_line_of(interface.path() / "operstate").ends_with("down");
    }
    port.has_cable = port.active;
    ports.push_back(std::move(port));
  }
}

double best_rate_of(const RdmaPorts& ports) {
  return ports.empty() ? 0 : std::ranges::max(ports, {}, &RdmaPort::gigabits).gigabits;
}

// In the order of the PCI addresses, and otherwise in natural order, so that mlx5_2 precedes mlx5_10.
RdmaPorts rdma_ports(const std::filesystem::path& sysfs, const std::vector<PciDevice>& devices) {
  RdmaPorts ports;
  list_verbs_ports(sysfs, ports);
  list_slingshot_ports(sysfs.parent_path() / "cxi", ports);
  const double best_rate = std::max(best_rate_of(ports), 1.0);
  for (RdmaPort& port : ports) {
    if (port.gigabits <= 0) port.gigabits = best_rate;  // an unknown rate must not count against a port
    const auto found = std::ranges::find_if(devices, [&](const PciDevice& device) {
      return device.bus == port.bus || std::ranges::count(device.rdma_names, port.adapter) > 0;
    });
    if (found == devices.end()) continue;
    port.device = &*found;
    port.bus = found->bus;
  }
  std::ranges::sort(ports, {},
                    [](const RdmaPort& port) { return std::tuple(port.bus, port.name.size(), port.name); });
  return ports;
}

// An entry of UCX_NET_DEVICES may have one range of numbers, as in "mlx5_[0-7]:1".
bool entry_names(const std::string& entry, const std::string& name) {
  const std::size_t open = entry.find('[');
  const std::size_t close = entry.find(']', open);
  unsigned first = 0;
  unsigned last = 0;
  if (close == entry.npos || std::sscanf(&entry[open], "[%9u-%9u", &first, &last) != 2) return entry == name;
  const std::string before = entry.substr(0, open);
  if (!name.starts_with(before)) return false;
  const unsigned long number = std::strtoul(&name[open], nullptr, 10);
  return first <= number && number <= last &&
         name == before + std::to_string(number) + entry.substr(close + 1);
}

bool is_allowed(const RdmaPort& port, const std::string& allowed) {
  if (allowed.empty() || allowed == "all") return true;
  const bool negated = allowed.starts_with('^');
  std::istringstream entries(allowed.substr(negated ? 1 : 0));
  for (std::string entry; std::getline(entries, entry, ',');)
    if (entry_names(entry, port.name) || entry_names(entry, port.adapter)) return !negated;
  return negated;
}

template <class Predicate>
RdmaPorts select_ports(RdmaPorts ports, Predicate is_selected) {
  std::erase_if(ports, [&](const RdmaPort& port) { return !is_selected(port); });
  return ports;
}

std::vector<std::string> port_names(const RdmaPorts& ports) {
  std::vector<std::string> names;
  for (const RdmaPort& port : ports) names.push_back(port.name);
  return names;
}

// ---- The choice.

using PciGpus = std::vector<const PciDevice*>;

// A port that is missing from the PCI tree is further away than all others.
std::size_t port_distance(const PciDevice& gpu, const RdmaPort& port) {
  return port.device != nullptr ? pci_distance(gpu, *port.device) : gpu.ancestors.size();
}

RdmaPorts closest_ports(const PciDevice& gpu, const RdmaPorts& ports) {
  std::size_t shortest = gpu.ancestors.size();
  for (const RdmaPort& port : ports) shortest = std::min(shortest, port_distance(gpu, port));
  return select_ports(ports, [&](const RdmaPort& port) { return port_distance(gpu, port) == shortest; });
}

// The ports that are closest to one GPU, and the GPUs that have the same ones.
struct PortGroup {
  RdmaPorts ports;
  std::size_t gpus = 0;
  std::size_t position = 0;  // of that GPU among them, by PCI address

  RdmaPorts share() const {
    const std::size_t first = position * ports.size() / gpus;
    const std::size_t end = std::max(first + 1, (position + 1) * ports.size() / gpus);
    return {ports.data() + first, ports.data() + end};
  }
};

// REQUIRES: `ports` is not empty.
PortGroup closest_group(const PciDevice& own, const PciGpus& gpus, const RdmaPorts& ports) {
  PortGroup group{.ports = closest_ports(own, ports)};
  for (const PciDevice* gpu : gpus) {
    if (port_names(closest_ports(*gpu, ports)) != port_names(group.ports)) continue;
    ++group.gpus;
    if (gpu->bus < own.bus) ++group.position;
  }
  // A slower port would hold up the GPU that has it, so it is used only if GPUs would otherwise share one.
  std::vector<double> rates;
  for (const RdmaPort& port : group.ports) rates.push_back(port.gigabits);
  std::ranges::sort(rates, std::greater());
  const double needed = rates[std::min(group.gpus, rates.size()) - 1];
  std::erase_if(group.ports, [&](const RdmaPort& port) { return port.gigabits < needed; });
  return group;
}

// What the GPUs of a host get from the ports of one link layer.
struct LayerOffer {
  std::string layer;
  RdmaPorts ports;           // that some GPU would use; all of them if no GPU is known
  std::size_t distance = 0;  // summed over the GPUs

  double total_rate() const {
    double total = 0;
    for (const RdmaPort& port : ports) total += port.gigabits;
    return total;
  }
};

// REQUIRES: `ports` is not empty.
LayerOffer offer_of(const RdmaPorts& ports, const PciGpus& gpus) {
  LayerOffer offer{.layer = ports.front().layer};
  std::set<std::string> used;
  for (const PciDevice* gpu : gpus) {
    const RdmaPorts closest = closest_group(*gpu, gpus, ports).ports;
    offer.distance += port_distance(*gpu, closest.front());
    for (const RdmaPort& port : closest) used.insert(port.name);
  }
  offer.ports =
      select_ports(ports, [&](const RdmaPort& port) { return gpus.empty() || used.contains(port.name); });
  return offer;
}

std::map<std::string, RdmaPorts> by_link_layer(const RdmaPorts& ports) {
  std::map<std::string, RdmaPorts> layers;
  for (const RdmaPort& port : ports) layers[port.layer].push_back(port);
  return layers;
}

RdmaPorts without_slow_ports(const RdmaPorts& ports) {
  const double best = best_rate_of(ports);
  return select_ports(ports, [&](const RdmaPort& port) { return 2 * port.gigabits >= best; });
}

// Best first. If all else is equal, an Ethernet port comes last, because it need not be set up for RDMA.
std::vector<LayerOffer> rank_link_layers(const RdmaPorts& usable, const PciGpus& gpus) {
  std::vector<LayerOffer> offers;
  for (const auto& [layer, ports] : by_link_layer(usable))
    offers.push_back(offer_of(without_slow_ports(ports), gpus));
  std::ranges::sort(offers, {}, [](const LayerOffer& offer) {
    return std::tuple(-offer.total_rate(), offer.distance, offer.layer == "Ethernet", offer.layer);
  });
  return offers;
}

// Names a link layer that the best one does not clearly beat, or returns an empty string.
std::string doubt_about_link_layer(const std::vector<LayerOffer>& offers) {
  const LayerOffer& best = offers.front();
  for (const LayerOffer& other : std::span(offers).subspan(1)) {
    const bool has_faster_ports = best_rate_of(best.ports) > best_rate_of(other.ports);
    if (best.distance < other.distance || (best.distance == other.distance && has_faster_ports) ||
        best.total_rate() > 2 * other.total_rate())
      continue;
    return fmt::format(
        "it is unclear which network the GPUs should use: they use {} ({}), but {} ({}) is about as close "
        "and "
        "as fast; list the right ports in transport.interface or UCX_NET_DEVICES",
        best.layer, fmt::join(port_names(best.ports), ", "), other.layer,
        fmt::join(port_names(other.ports), ", "));
  }
  return {};
}

// Virtual machines often give each device a PCI root of its own.
std::string doubt_about_pairs(const RdmaPorts& ports, const PciGpus& gpus) {
  const auto is_unpaired = [&](const PciDevice* gpu) {
    const PortGroup group = closest_group(*gpu, gpus, ports);
    const std::size_t distance = port_distance(*gpu, group.ports.front());
    return group.gpus > 1 && group.ports.size() > 1 && distance < gpu->ancestors.size() &&
           !is_pci_bridge(gpu->ancestors[distance]);
  };
  if (!std::ranges::all_of(gpus, is_unpaired)) return {};
  return "it is unclear which adapter is closest to each GPU, because they share no PCI bridge, as in a "
         "virtual "
         "machine; those of a socket are paired in the order of their PCI addresses, unless each process "
         "sets "
         "its own transport.interface";
}

// Names a link layer that would be preferable to `chosen` if its ports were active, or returns an empty
// string. The unplugged second port of each adapter is no reason to warn.
std::string warn_about_link_layer(const LayerOffer& chosen, const RdmaPorts& allowed, const PciGpus& gpus) {
  for (const auto& [layer, ports] : by_link_layer(allowed)) {
    const RdmaPorts inactive = select_ports(ports, [](const RdmaPort& port) { return !port.active; });
    if (layer == chosen.layer || inactive.empty()) continue;
    const std::size_t distance = offer_of(ports, gpus).distance;
    const bool has_enough =
        ports.size() > chosen.ports.size() ||
        (ports.size() == chosen.ports.size() && std::ranges::any_of(inactive, &RdmaPort::has_cable));
    if (distance > chosen.distance || (distance == chosen.distance && !has_enough)) continue;
    return fmt::format(
        "{} {} port is active ({}), so RDMA uses {}; check `ibstat`, or list the {} ports in UCX_NET_DEVICES",
        inactive.size() == ports.size() ? "no" : "not every", layer, fmt::join(port_names(inactive), ", "),
        chosen.layer, chosen.layer);
  }
  return {};
}

// Names the ports among `candidates` that a GPU misses in its `group`, or returns an empty string.
std::string warn_about_lost_ports(const PciDevice& gpu, const PortGroup& group, const RdmaPorts& candidates) {
  std::vector<std::string> lost = port_names(closest_ports(gpu, candidates));
  const std::size_t kept = std::erase_if(lost, [&](const std::string& name) {
    return std::ranges::count(group.ports, name, &RdmaPort::name) > 0;
  });
  // An unused second port next to a working one costs nothing.
  if (lost.empty() || (kept > 0 && group.ports.size() >= group.gpus)) return {};
  const bool is_slow = std::ranges::all_of(candidates, [&](const RdmaPort& port) {
    return std::ranges::count(lost, port.name) == 0 ||
           (port.active && port.gigabits < best_rate_of(group.ports));
  });
  return fmt::format(
      "GPU {} uses {}, which is {}, because {} is {}; check `ibstat`, transport.interface and "
      "UCX_NET_DEVICES",
      gpu.bus, fmt::join(port_names(group.share()), ", "),
      kept == 0 ? "not its closest adapter" : "one of fewer adapters than GPUs", fmt::join(lost, ", "),
      is_slow ? "slow" : "down or not selected");
}

}  // namespace

std::optional<std::vector<Gpu>> gpus_on_bus(const std::string& lstopo_xml) {
  const auto devices = pci_devices(lstopo_xml);
  if (!devices) return std::nullopt;
  // Prefer RDMA devices, and fall back to physical network interfaces.
  const bool has_rdma =
      std::ranges::any_of(*devices, [](const PciDevice& device) { return !device.rdma_names.empty(); });
  RdmaPorts nics;
  for (const PciDevice& device : *devices)
    for (const std::string& name : has_rdma ? device.rdma_names : device.interfaces)
      nics.push_back({.name = name, .device = &device});

  std::vector<Gpu> gpus;
  for (const PciDevice& device : *devices) {
    if (!device.is_gpu) continue;
    const RdmaPorts closest = closest_ports(device, nics);
    Gpu& gpu = gpus.emplace_back(Gpu{.bus = device.bus, .nics = port_names(closest)});
    if (!closest.empty()) gpu.nic_location = nic_location(device, port_distance(device, closest.front()));
  }
  return gpus;
}

AdapterChoice choose_adapters(const AdapterRequest& request) {
  if (rdma_ports(request.sysfs, {}).empty()) return {};  // reading the PCI tree takes longer
  const std::vector<PciDevice> devices = pci_devices(request.lstopo_xml).value_or(std::vector<PciDevice>());
  PciGpus gpus;
  for (const PciDevice& device : devices)
    if (device.is_gpu) gpus.push_back(&device);
  const RdmaPorts all = rdma_ports(request.sysfs, devices);
  const RdmaPorts allowed =
      select_ports(all, [&](const RdmaPort& port) { return is_allowed(port, request.allowed); });
  const RdmaPorts active = select_ports(allowed, [](const RdmaPort& port) { return port.active; });
  if (active.empty()) return {};

  const std::vector<LayerOffer> offers = rank_link_layers(active, gpus);
  const std::string& layer = offers.front().layer;
  const RdmaPorts usable = without_slow_ports(by_link_layer(active).at(layer));
  AdapterChoice choice{.warning = warn_about_link_layer(offers.front(), allowed, gpus)};
  if (!request.gpu_bus.empty()) choice.doubt = doubt_about_link_layer(offers);

  const auto own = std::ranges::find(gpus, request.gpu_bus, &PciDevice::bus);
  if (own == gpus.end() || std::ranges::none_of(usable, &RdmaPort::device)) {
    choice.ports = {usable[request.local_rank % usable.size()].name};
    if (usable.size() > 1 && !request.gpu_bus.empty() && choice.warning.empty())
      choice.warning = fmt::format(
          "cannot tell which RDMA adapters are closest to GPU {}, so it uses {}; install hwloc (libhwloc15), "
          "and make /sys/bus/pci visible in containers",
          request.gpu_bus, choice.ports.front());
    return choice;
  }
  const PortGroup group = closest_group(**own, gpus, usable);
  choice.ports = port_names(group.share());
  if (choice.doubt.empty()) choice.doubt = doubt_about_pairs(usable, gpus);
  // A slow port is missed only if there are too few others. Otherwise it has another purpose.
  const RdmaPorts candidates = select_ports(all, [&](const RdmaPort& port) {
    const bool is_slow = port.active && 2 * port.gigabits < best_rate_of(usable);
    return port.layer == layer && (!is_slow || usable.size() < gpus.size());
  });
  if (choice.warning.empty()) choice.warning = warn_about_lost_ports(**own, group, candidates);
  return choice;
}

bool has_efa(const std::string& sysfs) {
  std::error_code ignored;
  for (const auto& device : std::filesystem::directory_iterator(sysfs, ignored))
    if (is_efa_adapter(device)) return true;
  return false;
}

}  // namespace gossamer
