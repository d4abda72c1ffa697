#include "transports/ucx/ucx_wire.h"

#include <fmt/format.h>

#include <algorithm>
#include <cstdio>
#include <filesystem>
#include <initializer_list>
#include <sstream>

#include "base/interfaces.h"
#include "base/serial.h"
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

// The lines of UCX's output that begin with `prefix`, without their leading "#" and indentation.
std::vector<std::string> lines_starting_with(const std::string& text, std::string_view prefix) {
  std::vector<std::string> found;
  std::istringstream lines(text);
  for (std::string line; std::getline(lines, line);) {
    line.erase(0, line.find_first_not_of("# "));
    if (line.starts_with(prefix)) found.push_back(line);
  }
  return found;
}

Failure unknown_format(std::string_view problem) {
  return fail(Errc::unsupported,
              fmt::format("cannot tell which transports UCX {} uses, because {}; install another version of "
                          "UCX, or set transport.backend to tcp or libfabric",
                          ucx_version(), problem));
}

Failure unknown_line(const std::string& line) {
  return unknown_format("its description `" + line + "` has an unknown format");
}

}  // namespace

bool Lane::is_rdma() const { return mentions_rdma_transport(transport); }

// A resource looks like "#      resource 1  :  md 1  dev 1  flags -- tcp/lo".
Result<std::vector<Lane>> parse_resources(const std::string& text) {
  std::vector<Lane> resources;
  for (const std::string& line : lines_starting_with(text, "resource ")) {
    char transport[64];
    char device[64];
    unsigned domain = 0;
    const int fields = std::sscanf(line.c_str(), "resource %*u : md %u dev %*u flags %*s %63[^/]/%63s",
                                   &domain, transport, device);
    if (fields != 3) return unknown_line(line);
    resources.push_back({.transport = transport, .device = device, .domain = domain});
  }
  if (resources.empty()) return unknown_format("its description of the context lists no resource");
  return resources;
}

// A lane looks like "#  lane[0]:  1:tcp/lo.0 md[1]  -> md[1]/tcp/sysdev[255] rma_bw#0 am". The number after
// the device selects one of its paths, and "am" marks the lane for active messages.
Result<std::vector<Lane>> parse_lanes(const std::string& text) {
  std::vector<Lane> lanes;
  for (const std::string& line : lines_starting_with(text, "lane[")) {
    char transport[64];
    char device[64];
    char component[64];
    unsigned domain = 0;
    unsigned remote_domain = 0;
    const int fields = std::sscanf(line.c_str(), "lane[%*u]: %*u:%63[^/]/%63s md[%u] -> md[%u]/%63[^/]",
                                   transport, device, &domain, &remote_domain, component);
    if (fields != 5) return unknown_line(line);
    const std::string path = device;
    lanes.push_back({.transport = transport,
                     .device = path.substr(0, path.rfind('.')),
                     .domain = domain,
                     .remote_domain = remote_domain,
                     .component = component,
                     .writes = line.find(" rma_bw#") != std::string::npos,
                     .sends = (line + ' ').find(" am ") != std::string::npos});
  }
  if (std::ranges::none_of(lanes, &Lane::sends))
    return unknown_format("its description of a connection lists no lane for messages");
  return lanes;
}

std::optional<DomainKeys> parse_key(std::string_view packed) {
  Reader reader(packed);
  const auto domains = reader.get<std::uint64_t>();
  (void)reader.get<std::uint8_t>();  // the memory type
  DomainKeys keys;
  for (unsigned domain = 0; domain < 64; ++domain) {
    if ((domains >> domain & 1) == 0) continue;
    const auto bytes = reader.bytes(reader.get<std::uint8_t>());
    keys[domain] = {reinterpret_cast<const char*>(bytes.data()), bytes.size()};
  }
  return reader.ok() ? std::optional(keys) : std::nullopt;
}

FabricRoute choose_route(const RouteFacts& facts) {
  FabricRoute route{.staging_cause = facts.staging_cause};
  // Selects the first transport that has a suitable lane, with all of its suitable lanes.
  const auto select = [&](const auto& is_suitable) {
    for (const Lane& lane : facts.lanes) {
      if ((!route.transport.empty() && lane.transport != route.transport) || !is_suitable(lane)) continue;
      route.transport = lane.transport;
      if ((lane.is_rdma() || lane.transport == "tcp") && std::ranges::count(route.adapters, lane.device) == 0)
        route.adapters.push_back(lane.device);
    }
    return !route.transport.empty();
  };
  const DomainKeys own = parse_key(facts.device_key).value_or(DomainKeys());
  const DomainKeys remote = parse_key(facts.remote_device_key).value_or(DomainKeys());
  const auto joins_devices = [&](const Lane& lane) {
    return lane.writes && own.contains(lane.domain) && remote.contains(lane.remote_domain) &&
           facts.can_unpack(lane.component, remote.at(lane.remote_domain));
  };
  const auto writes_to_host = [&](const Lane& lane) {
    if (lane.transport == "tcp") return facts.writes_over_tcp;
    return (lane.is_rdma() && lane.writes) || (lane.is_connected_rdma() && facts.old_protocols);
  };
  route.direct =
      select([&](const Lane& lane) { return lane.transport == "cuda_ipc" && joins_devices(lane); }) ||
      select([&](const Lane& lane) { return lane.is_rdma() && joins_devices(lane); });
  route.one_sided = route.direct || (!facts.is_local && select(writes_to_host));
  if (!route.one_sided) select([](const Lane& lane) { return lane.sends; });
  if (route.direct || facts.device_key.empty()) return route;
  if (facts.remote_device_key.empty()) {
    route.staging_cause = "the peer's UCX cannot access its device memory";
  } else if (facts.is_local) {
    route.staging_cause =
        "CUDA IPC cannot reach the peer's GPU (it needs peer-to-peer access, and each task must see both "
        "GPUs)";
  } else if (route.one_sided) {
    route.staging_cause =
        "the adapters cannot register device memory (GPUDirect RDMA needs dma-buf or nvidia-peermem on both "
        "hosts)";
  } else {
    route.staging_cause = "UCX connects over " + route.transport + ", which cannot access device memory";
  }
  return route;
}

std::vector<std::string> expected_devices(std::string_view devices, std::string_view tls) {
  std::vector<std::string> expected;
  if (devices == "all" || devices.starts_with('^')) return expected;
  std::istringstream entries{std::string(devices)};
  for (std::string device; std::getline(entries, device, ',');) {
    const bool is_rdma_port = device.find(':') != std::string::npos;
    const bool is_allowed = is_rdma_port ? may_use_rdma(tls) : selects(tls, {"tcp"});
    if (is_allowed) expected.push_back(device);
  }
  return expected;
}

std::string with_cuda(std::string_view tls) {
  const bool decided = tls.starts_with('^') || selects(tls, {"cuda_copy", "cuda"});
  if (decided) return std::string(tls);
  return std::string(tls) + ",cuda_copy,cuda_ipc";
}

bool allows_shared_memory(std::string_view tls) {
  // xpmem needs a kernel module that few hosts have, so it counts only if it is requested.
  return selects(tls, {"posix", "sm", "shm", "mm"}) || selects(tls, {"sysv", "sm", "shm", "mm"}) ||
         (!tls.starts_with('^') && selects(tls, {"xpmem"}));
}

bool may_use_rdma(std::string_view tls) {
  std::error_code error;
  return (allows_connected_rdma(tls) || selects(tls, {"ud_verbs", "ud_v", "ud", "ib"}) ||
          selects(tls, {"ud_mlx5", "ud_x", "ud", "ib"}) || selects(tls, {"srd", "ib"})) &&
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
  if (!resources.verbs_error.empty())
    return fmt::format(
        "the UCX at {} cannot load its InfiniBand module ({}); put the directory of the rdma-core for which "
        "it "
        "was built first on LD_LIBRARY_PATH",
        library, resources.verbs_error);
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
