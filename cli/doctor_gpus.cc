// Reports a machine's GPUs, their assignment to peers, and the NICs closest to each.
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>

#include "cli/doctor.h"

namespace gossamer {
namespace {

// Returns the entry of `gpu` in `on_bus`, which knows its NICs, or null.
const Gpu* find_on_bus(const Gpu& gpu, const std::optional<std::vector<Gpu>>& on_bus) {
  if (!on_bus) return nullptr;
  const auto entry = std::ranges::find(*on_bus, gpu.bus, &Gpu::bus);
  return entry == on_bus->end() ? nullptr : &*entry;
}

std::string describe_closest_nics(const Gpu& gpu) {
  if (gpu.nics.empty()) return ", without a NIC";
  return fmt::format(", with {} {}", fmt::join(gpu.nics, " and "), gpu.nic_location);
}

// Describes a machine on which CUDA reports no GPU.
Finding describe_unusable_gpus(const std::vector<Gpu>& on_bus) {
  if (on_bus.empty())
    return {.name = "GPUs",
            .state = Finding::State::missing,
            .detail = "0",
            .remedy = "training uses the CPU; for GPUs, see `CUDA driver`"};
  Finding finding{
      .name = "GPUs",
      .state = Finding::State::problem,
      .detail = fmt::format("{} on the PCI bus, none usable by this process", on_bus.size()),
      .remedy = "install the NVIDIA driver; start containers with --gpus all; check CUDA_VISIBLE_DEVICES"};
  for (const Gpu& gpu : on_bus) finding.items.push_back(gpu.bus + describe_closest_nics(gpu));
  return finding;
}

}  // namespace

Finding describe_gpus(std::vector<Gpu> visible, const std::optional<std::vector<Gpu>>& on_bus,
                      std::size_t local_rank) {
  if (visible.empty()) return describe_unusable_gpus(on_bus.value_or(std::vector<Gpu>()));
  Finding finding{.name = "GPUs"};
  finding.detail = fmt::format("{}, assigned round-robin by local rank; a peer started here uses GPU {}",
                               visible.size(), local_rank % visible.size());
  bool has_distant_nic = false;
  for (std::size_t i = 0; i < visible.size(); ++i) {
    std::string description = fmt::format("GPU {}, {}, at {}", i, visible[i].name, visible[i].bus);
    if (const Gpu* const entry = find_on_bus(visible[i], on_bus)) {
      description += describe_closest_nics(*entry);
      if (entry->nic_location == "on another socket") has_distant_nic = true;
    }
    finding.items.push_back(std::move(description));
  }
  if (!on_bus)
    finding.remedy =
        "to show the closest NIC of each GPU, install hwloc 2; a build from source also needs its headers "
        "(libhwloc-dev)";
  else if (has_distant_nic)
    finding.remedy =
        "a GPU communicates slowly if its NIC is on another socket; consider removing it from "
        "CUDA_VISIBLE_DEVICES";
  return finding;
}

}  // namespace gossamer
