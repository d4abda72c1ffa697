#include "runtime/config/peer_variables.h"

#include <algorithm>
#include <array>

#include "base/text.h"

namespace gossamer {

bool is_harmless_variable(std::string_view name, std::string_view value) {
  // docs/concepts/security.md has the same list.
  constexpr auto kHarmless = std::to_array<std::string_view>(
      {"CUDA_VISIBLE_DEVICES", "GLOO_SOCKET_IFNAME", "MKL_NUM_THREADS", "NCCL_DEBUG", "NCCL_IB_HCA",
       "NCCL_SOCKET_IFNAME", "OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "UCX_NET_DEVICES"});
  // A shell script that computes with one of them, as in $((OMP_NUM_THREADS * 2)), evaluates its value.
  return std::ranges::count(kHarmless, name) > 0 && is_alphanumeric_or(value, "_.,:=^-");
}

TopologySpec without_private_values(TopologySpec topology) {
  for (PeerSpec& peer : topology.members)
    for (auto& [name, value] : peer.env)
      if (!is_harmless_variable(name, value)) value = kUnrecordedValue;
  return topology;
}

}  // namespace gossamer
