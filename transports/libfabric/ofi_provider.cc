#include "transports/libfabric/ofi_provider.h"

#include <rdma/fi_domain.h>
#include <rdma/fi_endpoint.h>
#include <rdma/fi_errno.h>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cstdlib>
#include <cstring>
#include <optional>
#include <set>
#include <sstream>
#include <utility>
#include <vector>

#include "base/interfaces.h"
#include "transports/common/wire.h"

namespace gossamer::ofi {
namespace {

// Messages of one sender are matched with receives in the order in which they were sent. They may complete in
// another order; see Core::may_be_early().
constexpr std::uint64_t kMessagesInOrder = FI_ORDER_SAS;
constexpr std::uint64_t kMessagesBehindWrites = FI_ORDER_SAS | FI_ORDER_SAW;

// The features to ask a provider for.
struct Features {
  bool writes = true;
  bool ordered = true;
  bool device = false;  // support for device memory
  std::uint64_t extra_capabilities = 0;
};

Info query_providers(const std::string& provider, const Features& features) {
  const Info hints(fi_allocinfo());
  if (!hints) return nullptr;
  hints->caps = FI_MSG | features.extra_capabilities;
  if (features.writes) hints->caps |= FI_RMA;
  if (features.device) hints->caps |= FI_HMEM;
  hints->mode = FI_CONTEXT | FI_CONTEXT2;
  hints->ep_attr->type = FI_EP_RDM;
  hints->domain_attr->threading = FI_THREAD_DOMAIN;
  hints->domain_attr->resource_mgmt = FI_RM_ENABLED;
  hints->domain_attr->mr_mode =
      FI_MR_LOCAL | FI_MR_VIRT_ADDR | FI_MR_ALLOCATED | FI_MR_PROV_KEY | FI_MR_ENDPOINT;
  if (features.device) hints->domain_attr->mr_mode |= FI_MR_HMEM;
  hints->tx_attr->msg_order = hints->rx_attr->msg_order =
      features.ordered ? kMessagesBehindWrites : kMessagesInOrder;
  // If messages can overtake writes, the sender must wait for delivery before it sends the notification.
  if (features.writes && !features.ordered) hints->tx_attr->op_flags = FI_DELIVERY_COMPLETE;
  // fi_freeinfo() frees the copied name.
  if (!provider.empty()) hints->fabric_attr->prov_name = ::strdup(provider.c_str());
  fi_info* found = nullptr;
  if (fi_getinfo(api_version(), nullptr, nullptr, 0, hints.get(), &found) != 0) return nullptr;
  return Info(found);
}

// The address of an endpoint of this provider. `text` is empty if the provider has no IP addresses.
NetworkAddress network_of(const fi_info& info) {
  NetworkAddress address;
  const bool is_ip = info.addr_format == FI_SOCKADDR || info.addr_format == FI_SOCKADDR_IN ||
                     info.addr_format == FI_SOCKADDR_IN6;
  if (is_ip && info.src_addr != nullptr)
    address = network_address(static_cast<const sockaddr*>(info.src_addr));
  if (info.domain_attr->name != nullptr) address.interface = info.domain_attr->name;
  return address;
}

// True if `wanted` selects this network. A verbs domain matches by adapter ("mlx5_0") or by interface
// ("ib0").
bool matches_network(const fi_info& info, const std::string& wanted,
                     const std::vector<NetworkAddress>& interfaces) {
  NetworkAddress address = network_of(info);
  if (address_matches(wanted, address) || wanted == adapter_of(info)) return true;
  return std::ranges::any_of(interfaces, [&](const NetworkAddress& one) {
    return !address.text.empty() && one.text == address.text && one.interface == wanted;
  });
}

// Returns the best entry that matches `wanted`, or null.
const fi_info* pick(const fi_info* all, const std::string& wanted) {
  const auto interfaces = network_addresses();
  const fi_info* best = nullptr;
  // A loopback address is the worst choice, and a link-local one the second worst.
  const auto score = [](const fi_info& info) {
    const NetworkAddress address = network_of(info);
    return std::pair(!address.loopback, !address.link_local);
  };
  for (const fi_info* info = all; info != nullptr; info = info->next) {
    // libfabric lists its preferred provider first; compare only the networks of that provider.
    if (best != nullptr && std::strcmp(best->fabric_attr->prov_name, info->fabric_attr->prov_name) != 0)
      continue;
    if (!wanted.empty() && !matches_network(*info, wanted, interfaces)) continue;
    if (best == nullptr || score(*info) > score(*best)) best = info;
  }
  return best;
}

// Best first.
constexpr Features kFeatureSets[] = {{.writes = true, .ordered = true},
                                     {.writes = true, .ordered = false},
                                     {.writes = false, .ordered = false}};

std::set<std::string> names_of(const fi_info* all) {
  std::set<std::string> names;
  for (const fi_info* info = all; info != nullptr; info = info->next)
    names.insert(info->fabric_attr->prov_name);
  return names;
}

std::string core_name(const std::string& provider) {
  return provider.substr(0, provider.find_first_of("; "));
}

bool uses_rdma(const std::string& provider) {
  return std::set<std::string>{"verbs", "efa", "cxi", "psm2", "opx"}.contains(core_name(provider));
}

// The providers that match `wanted`, best first. The query asks for as little as possible, because EFA and
// cxi lack features that tcp has.
std::vector<std::string> candidate_providers(const std::string& wanted) {
  std::vector<std::string> names;
  const Info all = query_providers(wanted, {.writes = false, .ordered = false});
  for (const fi_info* info = all.get(); info != nullptr; info = info->next)
    if (std::ranges::count(names, std::string(info->fabric_attr->prov_name)) == 0)
      names.emplace_back(info->fabric_attr->prov_name);
  // libfabric lists some providers before tcp that emulate an adapter or reach only this host.
  std::ranges::stable_sort(names, {}, [](const std::string& name) {
    if (uses_rdma(name)) return 0;
    return core_name(name) == "tcp" ? 1 : 2;
  });
  return names;
}

// Returns one entry per network in `wanted`, or nothing if one is missing.
std::vector<Info> pick_rails(const fi_info* all, const std::vector<std::string>& wanted) {
  std::vector<Info> rails;
  for (const std::string& network : wanted) {
    const fi_info* const best = pick(all, network);
    if (best == nullptr || !rails.emplace_back(fi_dupinfo(best))) return {};
    rails.back()->tx_attr->op_flags = 0;  // set for each operation instead
  }
  return rails;
}

// Returns the provider with the best features that it offers on all `networks`, if any.
std::optional<Provider> select_features(const std::string& name, const std::vector<std::string>& networks,
                                        bool direct) {
  if (direct && is_socket_provider(name)) return {};  // they only copy the bytes through the host themselves
  for (Features features : kFeatureSets) {
    // There is no order between rails. Several rails and direct access are useless without writes.
    if (networks.size() > 1 && features.ordered) continue;
    if ((networks.size() > 1 || direct) && !features.writes) break;
    features.device = direct;
    const Info all = query_providers(name, features);
    features.extra_capabilities = FI_REMOTE_COMM;
    const Info remote = query_providers(name, features);
    // Asked for remote communication only, EFA turns off its shared-memory path. That path has no wait
    // descriptor, and local peers do not need it.
    Provider selected{.rails = pick_rails(name == "efa" && remote ? remote.get() : all.get(), networks),
                      .writes = features.writes,
                      .ordered = features.ordered,
                      .local_only = !remote};
    if (selected.rails.empty()) continue;
    selected.loopback = network_of(selected.info()).loopback;
    return selected;
  }
  return {};
}

}  // namespace

std::uint32_t api_version() {
  return std::clamp<std::uint32_t>(fi_version(), FI_VERSION(1, 17), FI_VERSION(1, 20));
}

std::string adapter_of(const fi_info& info) {
  if (info.nic != nullptr && info.nic->device_attr != nullptr && info.nic->device_attr->name != nullptr)
    return info.nic->device_attr->name;
  return info.domain_attr->name != nullptr ? info.domain_attr->name : "?";
}

std::string explain_socket_provider(const std::string& selected, const std::vector<std::string>& available) {
  if (!is_socket_provider(selected)) return {};
  for (const std::string& provider : available)
    if (uses_rdma(provider))
      return fmt::format(
          "libfabric selected provider {} although {} is available; check transport.provider and "
          "transport.interface",
          selected, provider);
  return "libfabric has no usable RDMA provider; check FI_PROVIDER, that `fi_info -l` lists verbs, efa or "
         "cxi, "
         "and that the device has an active port (verbs also needs an IP address on it)";
}

std::string format_error(const std::string& what, long error) {
  return what + ": " + fi_strerror(static_cast<int>(std::labs(error))) + " (" +
         std::to_string(std::labs(error)) + ")";
}

Result<Provider> select_provider(const OfiOptions& options, bool direct) {
  if (fi_version() == 0)
    return fail(Errc::unsupported,
                "cannot load libfabric.so.1; install libfabric1 (Debian, Ubuntu) or libfabric (Fedora, RHEL, "
                "conda-forge), or add its directory to LD_LIBRARY_PATH");
  std::vector<std::string> networks;
  std::istringstream entries(options.interface + ',');
  for (std::string entry; std::getline(entries, entry, ',');) networks.push_back(entry);
  if (networks.size() > wire::kRailsMax)
    return fail(Errc::invalid_argument, fmt::format("a process can use at most {} adapters, but "
                                                    "transport.interface lists {}",
                                                    wire::kRailsMax, networks.size()));
  const std::vector<std::string> candidates = candidate_providers(options.provider);
  for (const std::string& name : candidates)
    if (auto selected = select_features(name, networks, direct)) return std::move(*selected);
  const std::string no_provider = "libfabric " + ofi_version() + " has no provider" +
                                  (options.provider.empty() ? "" : " `" + options.provider + "`");
  if (direct) {
    std::string cause = explain_missing_cuda();
    if (cause.empty()) cause = "that needs verbs, efa or cxi with dma-buf or nvidia-peermem";
    return fail(Errc::unsupported, no_provider + " that can access device memory (" + cause + ")");
  }
  const std::string available =
      "; available providers: " + fmt::format("{}", fmt::join(ofi_providers(), ", "));
  if (!candidates.empty())
    return fail(Errc::invalid_argument,
                "libfabric" + (options.provider.empty() ? "" : " provider " + options.provider) +
                    " has no network `" + options.interface + "` (transport.interface)" + available);
  return fail(Errc::unsupported,
              no_provider + " that supports ordered reliable datagrams on this host" + available +
                  " (`fi_info -l` lists the built-in providers; verbs needs an RDMA device and rdma-core)");
}

}  // namespace gossamer::ofi

namespace gossamer {

std::string ofi_version() {
  const std::uint32_t version = fi_version();
  if (version == 0) return {};  // not installed
  return std::to_string(FI_MAJOR(version)) + "." + std::to_string(FI_MINOR(version));
}

std::vector<std::string> ofi_providers() {
  // Providers in libfabric's order of preference, each with its networks.
  std::vector<std::pair<std::string, std::vector<std::string>>> found;
  for (const auto& features : ofi::kFeatureSets) {
    const ofi::Info all = ofi::query_providers({}, features);
    for (const fi_info* info = all.get(); info != nullptr; info = info->next) {
      const std::string provider = info->fabric_attr->prov_name;
      const std::string network = info->domain_attr->name != nullptr ? info->domain_attr->name : "?";
      auto at = std::ranges::find_if(found, [&](const auto& one) { return one.first == provider; });
      if (at == found.end()) at = found.insert(at, {provider, {}});
      if (std::ranges::find(at->second, network) == at->second.end()) at->second.push_back(network);
    }
  }
  std::vector<std::string> texts;
  for (const auto& [provider, networks] : found)
    texts.push_back(fmt::format("{} ({})", provider, fmt::join(networks, ", ")));
  return texts;
}

std::vector<std::string> ofi_device_providers() {
  std::set<std::string> names;
  for (ofi::Features features : ofi::kFeatureSets) {
    features.device = true;
    if (!features.writes) continue;
    names.merge(ofi::names_of(ofi::query_providers({}, features).get()));
  }
  return {names.begin(), names.end()};
}

}  // namespace gossamer
