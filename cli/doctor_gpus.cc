// Reports a machine's GPUs, their assignment to peers, and the NICs closest to each.
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>

#include "cli/doctor.h"

namespace gossamer {

Finding describe_gpus(std::vector<Gpu> visible, const std::optional<std::vector<Gpu>>& on_bus,
                      std::size_t local_rank) {
  Finding finding{.name = "GPUs"};
  const bool usable = !visible.empty();
  if (!usable) {
    finding.state = Finding::State::missing;
    finding.detail = "0";
    finding.remedy = "training uses the CPU; for GPUs, see `CUDA driver`";
    if (!on_bus || on_bus->empty()) return finding;
    finding.state = Finding::State::problem;
    finding.detail = fmt::format("{} on the PCI bus, none usable by this process", on_bus->size());
    finding.remedy =
        "install the NVIDIA driver; start containers with --gpus all; check CUDA_VISIBLE_DEVICES";
    visible = *on_bus;
  } else {
    finding.detail = fmt::format("{}, assigned round-robin by local rank; a peer started here uses GPU {}",
                                 visible.size(), local_rank % visible.size());
    if (!on_bus)
      finding.remedy =
          "to show the closest NIC of each GPU, install hwloc 2; a build from source also needs its headers "
          "(libhwloc-dev)";
  }
  bool far = false;
  for (std::size_t i = 0; i < visible.size(); ++i) {
    const Gpu& gpu = visible[i];
    std::string description = usable ? fmt::format("GPU {}, {}, at {}", i, gpu.name, gpu.bus) : gpu.bus;
    if (on_bus)
      if (const auto entry = std::ranges::find(*on_bus, gpu.bus, &Gpu::bus); entry != on_bus->end()) {
        description += entry->nics.empty() ? ", without a NIC"
                                           : fmt::format(", with {} {}", fmt::join(entry->nics, " and "),
                                                         entry->nic_location);
        far |= entry->nic_location == "on another socket";
      }
    finding.items.push_back(std::move(description));
  }
  if (far && finding.remedy.empty())
    finding.remedy =
        "a GPU communicates slowly if its NIC is on another socket; consider removing it from "
        "CUDA_VISIBLE_DEVICES";
  return finding;
}

}  // namespace gossamer
