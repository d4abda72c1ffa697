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

// True if a UCX list selects an item, given by its name and its aliases. A leading ^ negates the whole list.
bool selects(std::string_view list, std::initializer_list<std::string_view> names) {
  const bool negated = list.starts_with('^');
  if (negated) list.remove_prefix(1);
  while (!list.empty()) {
    std::string_view entry = list.substr(0, list.find(','));
    list.remove_prefix(std::min(entry.size() + 1, list.size()));
    // A leading backslash means "exactly this transport, no alias".
    if (entry.starts_with('\\')) entry.remove_prefix(1);
    if (entry == "all" || std::ranges::count(names, entry) > 0) return !negated;
  }
  return negated;
}

bool allows_connected_rdma(std::string_view tls) {
  return selects(tls, {"rc_verbs", "rc_v", "rc", "ib"}) || selects(tls, {"rc_mlx5", "rc_x", "rc", "ib"}) ||
         selects(tls, {"dc_mlx5", "dc_x", "dc", "ib"});
}

}  // namespace

std::string with_cuda(std::string_view tls) {
  const bool decided = tls.starts_with('^') || selects(tls, {"cuda_copy", "cuda"});
  return std::string(tls) + (decided ? "" : ",cuda_copy,cuda_ipc");
}

bool allows_shared_memory(std::string_view tls) {
  // xpmem needs a kernel module that few hosts have, so it counts only if it is requested.
  return selects(tls, {"posix", "sm", "shm", "mm"}) || selects(tls, {"sysv", "sm", "shm", "mm"}) ||
         (!tls.starts_with('^') && selects(tls, {"xpmem"}));
}

bool may_use_rdma(std::string_view tls) {
  std::error_code error;
  return (allows_connected_rdma(tls) || selects(tls, {"ud_verbs", "ud_v", "ud", "ib"}) ||
          selects(tls, {"ud_mlx5", "ud_x", "ud", "ib"})) &&
         !std::filesystem::is_empty("/sys/class/infiniband", error) && !error;
}

bool needs_shared_memory(std::string_view tls) {
  return allows_shared_memory(tls) && !selects(tls, {"tcp"}) && !may_use_rdma(tls);
}

bool may_wire_up(std::string_view tls) { return may_use_rdma(tls) && allows_connected_rdma(tls); }

bool are_loopback(std::string_view devices) {
  if (devices == "all" || devices.starts_with('^')) return false;
  bool any = false;
  for (const NetworkAddress& address : network_addresses()) {
    if (!selects(devices, {address.interface})) continue;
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
    const bool selected = devices == "all" ? !address.loopback : selects(devices, {address.interface});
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
