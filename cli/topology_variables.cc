#include "cli/topology_variables.h"

#include <fmt/format.h>

#include <algorithm>

#include "base/shell.h"
#include "base/text.h"

namespace gossamer {

bool is_harmless_variable(std::string_view name, std::string_view value) {
  // docs/concepts/security.md has the same list.
  constexpr std::string_view kHarmless[] = {
      "CUDA_VISIBLE_DEVICES", "GLOO_SOCKET_IFNAME", "MKL_NUM_THREADS",      "NCCL_DEBUG",     "NCCL_IB_HCA",
      "NCCL_SOCKET_IFNAME",   "OMP_NUM_THREADS",    "OPENBLAS_NUM_THREADS", "UCX_NET_DEVICES"};
  // A shell script that computes with one of them, as in $((OMP_NUM_THREADS * 2)), evaluates its value.
  return std::ranges::count(kHarmless, name) > 0 && is_alphanumeric_or(value, "_.,:=^-");
}

Result<> check_topology_variables(const TopologySpec& topology, const std::vector<std::string>& allowed) {
  for (const PeerSpec& peer : topology.members) {
    for (const auto& [name, value] : peer.env) {
      if (is_harmless_variable(name, value) || std::ranges::count(allowed, name) > 0) continue;
      return fail(
          Errc::invalid_argument,
          fmt::format("the topology sets {0}={1} for peer {2}, which is not known to be harmless, and could "
                      "run code on your machines; remove it, or add --allow-env {0} if you trust the file",
                      name, shell_quote(escape_controls(value, "")), peer.name));
    }
  }
  return {};
}

Argument allow_env_argument(std::vector<std::string>* allowed) {
  return {"--allow-env", allowed, "Let the topology set this environment variable; may be repeated", "NAME"};
}

}  // namespace gossamer
