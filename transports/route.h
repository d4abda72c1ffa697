// Describes the path that an established connection takes; see Fabric::routes().
#pragma once

#include <compare>
#include <string>
#include <vector>

namespace gossamer {

struct FabricRoute {
  // The UCX transport or libfabric provider that carries payloads, such as "rc_mlx5", "cuda_ipc", "efa" or
  // "tcp". It is "shared memory" for a process on this host whose memory is mapped.
  std::string transport;
  // The local adapters that carry them, such as "mlx5_3:1" or "eth0". Empty if none is used or it is unknown.
  std::vector<std::string> adapters;
  bool one_sided = false;  // large puts are written into the target instead of being sent as messages
  bool direct = false;     // device memory is transferred without a copy in host memory
  // Why device memory is staged through host memory. Empty if it is not, or if the fabric has no device.
  std::string staging_cause;

  auto operator<=>(const FabricRoute&) const = default;
};

// For example "rc_mlx5 on mlx5_3:1, one-sided writes, directly from device memory".
inline std::string describe(const FabricRoute& route) {
  std::string text = route.transport;
  for (const std::string& adapter : route.adapters)
    text += (&adapter == &route.adapters.front() ? " on " : "+") + adapter;
  if (route.one_sided) text += ", one-sided writes";
  if (route.direct) text += ", directly from device memory";
  if (!route.staging_cause.empty()) text += ", staged through host memory because " + route.staging_cause;
  return text;
}

}  // namespace gossamer
