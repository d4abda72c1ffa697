#include "transports/ucx/ucx_wire.h"

#include <fmt/format.h>

#include <algorithm>
#include <filesystem>
#include <initializer_list>

#include "base/interfaces.h"
#include "transports/ucx/ucx.h"

namespace gossamer::ucx {

std::string protocol_id() {
  const std::string version = ucx_version();
  return "UCX " + version.substr(0, version.find('.', version.find('.') + 1));
}

namespace {

// True if a value of UCX_TLS names one of these transports, or excludes others ("^tcp").
bool selects_any(std::string_view tls, std::initializer_list<std::string_view> transports) {
  if (tls.starts_with('^')) return true;
  while (!tls.empty()) {
    const std::size_t comma = tls.find(',');
    std::string_view name = tls.substr(0, comma);
    // A leading backslash means "exactly this transport, no alias".
    if (name.starts_with('\\')) name.remove_prefix(1);
    if (std::find(transports.begin(), transports.end(), name) != transports.end()) return true;
    if (comma == std::string_view::npos) break;
    tls.remove_prefix(comma + 1);
  }
  return false;
}

}  // namespace

bool allows_shared_memory(std::string_view tls) {
  return selects_any(tls, {"all", "sm", "shm", "mm", "posix", "sysv", "xpmem"});
}

bool may_use_rdma(std::string_view tls) {
  std::error_code error;
  return selects_any(tls, {"all", "ib", "rc", "rc_v", "rc_x", "rc_verbs", "rc_mlx5", "dc", "dc_x", "dc_mlx5",
                           "ud", "ud_v", "ud_x", "ud_verbs", "ud_mlx5"}) &&
         !std::filesystem::is_empty("/sys/class/infiniband", error) && !error;
}

bool needs_shared_memory(std::string_view tls) {
  return allows_shared_memory(tls) && !selects_any(tls, {"all", "tcp"}) && !may_use_rdma(tls);
}

bool may_wire_up(std::string_view tls) {
  return may_use_rdma(tls) && selects_any(tls, {"all", "ib", "rc", "rc_v", "rc_x", "rc_verbs", "rc_mlx5",
                                                "dc", "dc_x", "dc_mlx5"});
}

bool are_loopback(std::string_view devices) {
  bool any = false;
  for (const NetworkAddress& address : network_addresses()) {
    if (!selects_any(devices, {address.interface})) continue;
    if (!address.loopback) return false;
    any = true;
  }
  // Require a single entry, because the loop above misses RDMA devices, as in "lo,mlx5_0:1".
  const auto interfaces = 1 + std::ranges::count(devices, ',');
  return any && interfaces == 1;
}

std::string advertised(std::string_view devices) {
  std::string text;
  for (const NetworkAddress& address : network_addresses()) {
    const bool selected = devices == "all" ? !address.loopback : selects_any(devices, {address.interface});
    if (selected && !address.link_local)
      text += (text.empty() ? "" : ", ") + address.interface + " " + address.text;
  }
  return text.empty() ? "no IP address" : text;
}

bool mentions_rdma_transport(const std::string& text) {
  const std::string padded = " " + text;
  for (const char* prefix : {" rc_", " dc_", " ud_", " srd", " ugni_"})
    if (padded.find(prefix) != std::string::npos) return true;
  return false;
}

std::string explain_missing_rdma(const UcxResources& resources, std::string_view library,
                                 std::string_view tls, std::string_view devices) {
  if (std::ranges::any_of(resources.transports, mentions_rdma_transport))
    return fmt::format(
        "UCX is restricted to transports '{}' on devices '{}'; check transport.ucx_tls, transport.interface, "
        "UCX_TLS and UCX_NET_DEVICES",
        tls, devices);
  if (!resources.has_verbs)
    return fmt::format(
        "the UCX at {} has no InfiniBand (verbs) support; install rdma-core and a UCX from your "
        "distribution, "
        "conda-forge or NIC vendor, and add it to LD_LIBRARY_PATH if necessary",
        library);
  return "UCX cannot open any RDMA device; check that `ibv_devinfo` shows an active port and that "
         "/dev/infiniband is accessible, or set transport.backend to libfabric for EFA and Slingshot";
}

}  // namespace gossamer::ucx
