#include "transports/factory/transports.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <filesystem>

#include "transports/common/wire.h"
#include "transports/gpu_affinity.h"
#include "transports/libfabric/ofi.h"
#include "transports/ucx/ucx.h"

namespace gossamer {
namespace {

bool has_slingshot() {
  std::error_code error;
  return !std::filesystem::is_empty("/sys/class/cxi", error) && !error;
}

Result<std::unique_ptr<Fabric>> make_tcp_backend(const FabricOptions& options) {
  TcpOptions tcp = options.tcp;
  tcp.device = options.device;
  return make_tcp(tcp);
}

Result<std::unique_ptr<Fabric>> make_ucx_backend(const FabricOptions& options) {
  UcxOptions ucx{.tls = options.ucx_tls, .interface = options.interface, .device = options.device};
  if (!options.adapter_ports.empty())
    ucx.interface = fmt::format("{}", fmt::join(options.adapter_ports, ","));
  return make_ucx(ucx);
}

Result<std::unique_ptr<Fabric>> make_libfabric_backend(const FabricOptions& options) {
  OfiOptions ofi{.provider = options.provider, .interface = options.interface, .device = options.device};
  std::vector<std::string> rails;
  for (const std::string& port : options.adapter_ports)
    if (rails.size() < wire::kRailsMax) rails.push_back(port.substr(0, port.find(':')));
  if (!rails.empty()) ofi.interface = fmt::format("{}", fmt::join(rails, ","));
  return make_ofi(ofi);
}

// `auto` tries the native RDMA backend first, and the others in this order.
constexpr TransportBackend kBackends[] = {
    {.name = "tcp",
     .title = "TCP",
     .summary = "built in, with TLS 1.3; the default without RDMA",
     .make = make_tcp_backend,
     .is_secure = true},
    {.name = "ucx",
     .title = "UCX",
     .summary = "needed only for RDMA and direct GPU transfers",
     .make = make_ucx_backend,
     .uses_rdma = true,
     .adapter_variable = [] { return "UCX_NET_DEVICES"; }},
    {.name = "libfabric",
     .title = "libfabric",
     .summary = "needed only for fabrics that UCX does not support",
     .make = make_libfabric_backend,
     .uses_rdma = true,
     .adapter_variable = [] { return has_slingshot() ? "FI_CXI_DEVICE_NAME" : "FI_EFA_IFACE"; },
     .is_native = [] { return has_efa() || has_slingshot(); }},
};

std::string list_backends() {
  std::vector<std::string_view> names;
  for (const TransportBackend& backend : kBackends) names.push_back(backend.name);
  return fmt::format("{}", fmt::join(names, ", "));
}

}  // namespace

std::span<const TransportBackend> transport_backends() { return kBackends; }

const TransportBackend* find_transport_backend(std::string_view name) {
  const auto found = std::ranges::find(kBackends, name, &TransportBackend::name);
  return found == std::end(kBackends) ? nullptr : found;
}

std::vector<std::string> rdma_backends() {
  std::vector<std::string> names;
  for (const TransportBackend& backend : kBackends) {
    if (!backend.uses_rdma) continue;
    const bool is_native = backend.is_native != nullptr && backend.is_native();
    names.emplace(is_native ? names.begin() : names.end(), backend.name);
  }
  return names;
}

void load_rdma_libraries() {
  std::error_code error;
  const bool has_adapters = !std::filesystem::is_empty(kRdmaSysfs, error) && !error;
  if (has_adapters && rdma_backends().front() == "ucx") load_ucx_plugins();
}

Result<std::unique_ptr<Fabric>> make_fabric(const FabricOptions& options) {
  if (const TransportBackend* backend = find_transport_backend(options.backend))
    return backend->make(options);
  if (options.backend != "loopback")
    return fail(Errc::invalid_argument, fmt::format("unknown transport backend `{}`; choose one of {}",
                                                    options.backend, list_backends()));
  if (!options.hub)
    return fail(Errc::invalid_argument,
                "the loopback backend only connects threads that share a LoopbackHub; between processes, "
                "choose one of " +
                    list_backends());
  return make_loopback(options.hub, {.device = options.device});
}

}  // namespace gossamer
