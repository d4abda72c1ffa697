// Creates the fabric and the control plane of a real process, and runs the start-up checks.
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cstdlib>
#include <set>

#include "base/input_limits.h"
#include "base/interfaces.h"
#include "base/version.h"
#include "kernels/cuda/cuda.h"
#include "runtime/config/buffer_plan.h"
#include "runtime/config/check_run.h"
#include "runtime/config/launch_info.h"
#include "runtime/config/placement.h"
#include "runtime/control/net/addresses.h"
#include "runtime/group/data_plane/config_fields.h"
#include "runtime/group/data_plane/engine_driver.h"
#include "runtime/group/data_plane/session_env.h"
#include "runtime/group/watchdog.h"
#include "runtime/session/partial_start.h"
#include "runtime/session/process_discovery.h"
#include "runtime/session/session.h"
#include "transports/factory/transports.h"
#include "transports/gpu_affinity.h"
#include "transports/libfabric/ofi.h"
#include "transports/ucx/ucx.h"

namespace gossamer {
namespace {

std::string setting_or_variable(const std::string& setting, const char* variable) {
  const char* const value = std::getenv(variable);
  if (setting.empty() && value) return value;
  return setting;
}

// Whether the user selected networks through the library's own settings, or selected non-IP devices.
bool uses_library_selection(const TransportOptions& transport) {
  const std::string tls = setting_or_variable(transport.ucx_tls, "UCX_TLS");
  const std::string provider = setting_or_variable(transport.provider, "FI_PROVIDER");
  const auto rdma = [&](std::string_view name) { return tls.find(name) != std::string::npos; };
  return std::getenv("UCX_NET_DEVICES") || std::getenv("FI_TCP_IFACE") || rdma("ib") || rdma("rc") ||
         rdma("ud") || rdma("dc") || (!provider.empty() && provider.find("tcp") == std::string::npos);
}

// Whether the library's own settings let it open IP ports, and leave the choice of their interfaces to it.
// `auto` may choose UCX instead of tcp.
bool may_listen_anywhere(const std::string& backend, const TransportOptions& transport) {
  if (backend == "libfabric") {
    const std::string provider = setting_or_variable(transport.provider, "FI_PROVIDER");
    return !std::getenv("FI_TCP_IFACE") &&
           (provider.empty() || provider.starts_with('^') || is_socket_provider(provider));
  }
  const std::string devices = setting_or_variable("", "UCX_NET_DEVICES");
  const std::string tls = setting_or_variable(transport.ucx_tls, "UCX_TLS");
  const bool names_tcp = tls.find("tcp") != std::string::npos;
  const bool allows_tcp = tls.empty() || tls == "all" || names_tcp != tls.starts_with('^');
  return allows_tcp && (devices.empty() || devices == "all" || devices.starts_with('^'));
}

bool has_rdma_adapter() { return !rdma_devices().empty(); }

std::string loopback_interface() {
  for (const NetworkAddress& address : network_addresses())
    if (address.loopback) return address.interface;
  return {};
}

// Peers on one host use shared memory, so UCX does not need to open a port.
std::string local_transports(const TransportOptions& transport) {
  const bool chosen = !transport.ucx_tls.empty() || std::getenv("UCX_TLS") || std::getenv("UCX_NET_DEVICES");
  return chosen ? transport.ucx_tls : "posix,cma,self";
}

Log& log_of(const SessionOptions& options) {
  static Log silent = Log::silent();
  return options.log ? *options.log : silent;
}

// Returns the loopback address if all peers are on this host, and otherwise an empty string.
std::string single_host_address(const SessionOptions& options) {
  if (!options.exchange.control_advertise.empty()) return {};
  if (options.exchange.topology.peers == 1 && options.rendezvous.empty()) return "127.0.0.1";
  return loopback_host(options.rendezvous);
}

// Returns the interface that DDP would use according to its variables, or an empty string.
std::string interface_of_ddp(std::string_view preferred = {}) {
  for (const auto& [variable, syntax] :
       {std::pair("NCCL_SOCKET_IFNAME", ""), std::pair("GLOO_SOCKET_IFNAME", "=")}) {
    const char* list = std::getenv((std::string(kReplacedVariablePrefix) + variable).c_str());
    if (!list) list = std::getenv(variable);
    if (!list) continue;
    if (std::string name = listed_interface(std::string(syntax) + list, preferred); !name.empty())
      return name;
  }
  return {};
}

// Selects a single data interface, so that the connectivity check tests the one that is used.
std::string fastest_interface_of(const SessionOptions& options) {
  if (has_rdma_adapter()) return {};
  const std::string& network = options.exchange.control_interface;
  std::string control;
  if (network.empty()) {
    const auto rendezvous = control::parse_host_port(options.rendezvous);
    control = source_address_for(rendezvous ? rendezvous->host : "");
  } else {
    control = host_of(network);
  }
  // The local host name may resolve to a loopback address.
  if (!loopback_host(control + ":1").empty()) control.clear();
  const std::string control_address = advertised_address(control).value_or("");
  if (std::string named = interface_of_ddp(control_address); !named.empty()) return named;
  return fastest_interface(control_address);
}

// Any peer may be the first to start, so each creates the key if it is missing.
Result<Key> key_for(const SessionOptions& options) {
  return options.exchange.topology.peers == 1 ? user_or_temporary_key() : load_or_create_key();
}

// Returns this peer's port in the topology, or 0.
std::uint16_t own_port(const SessionOptions& options) {
  if (!options.rank) return 0;
  return assigned_port(options.exchange.topology, *options.rank);
}

// Returns the local port that the user has opened for this peer, or 0 if it may use any.
std::uint16_t configured_port(const SessionOptions& options) {
  if (options.exchange.control_port != 0) return options.exchange.control_port;
  return own_port(options);
}

// A peer that has a host and a port in the topology is dialled there.
std::string address_to_advertise(const SessionOptions& options) {
  const ExchangeOptions& exchange = options.exchange;
  if (!exchange.control_advertise.empty() || !exchange.control_interface.empty() || own_port(options) == 0 ||
      !single_host_address(options).empty())
    return exchange.control_advertise;
  // The host may be an alias of ssh, or resolve to a loopback address on the host itself.
  const auto address =
      control::resolve_advertised(without_user(exchange.topology.members[*options.rank].host));
  if (!address || control::is_loopback_literal(address->host)) return {};
  return control::format_host_port(address->host, own_port(options));
}

// Without a list of addresses, a replacement looks for the run at those of the topology.
std::vector<std::string> fallback_addresses_of(const SessionOptions& options) {
  std::vector<std::string> addresses = options.fallback_addresses;
  if (!addresses.empty() || options.exchange.membership.mode != MembershipMode::elastic ||
      !single_host_address(options).empty())
    return addresses;
  const std::vector<PeerSpec>& peers = options.exchange.topology.members;
  for (PeerId rank = 0; rank < peers.size(); ++rank)
    if (options.rank != rank && !peers[rank].host.empty() && peers[rank].port != 0)
      addresses.push_back(control::format_host_port(without_user(peers[rank].host), peers[rank].port));
  return addresses;
}

ControlOptions control_options(const SessionOptions& options, Key key) {
  const ExchangeOptions& exchange = options.exchange;
  ControlOptions result{
      .rank = options.rank.value_or(0),
      .peers = exchange.topology.peers,
      .rendezvous = options.rendezvous,
      .first_on_host = options.first_on_host,
      .launch = options.launch,
      .host = single_host_address(options),
      .port = own_port(options) != 0 ? configured_port(options) : std::uint16_t{0},
      .shared_port = configured_port(options),
      .advertise = address_to_advertise(options),
      .key = std::move(key),
      .software_version = std::string(gossamer_version()),
      .elastic = exchange.membership.mode == MembershipMode::elastic,
      .fallback_addresses = fallback_addresses_of(options),
      .former_run = options.former_run,
      .initial_peers = exchange.initial_peers(),
      .min_peers = exchange.membership.min_peers,
      .last_call = exchange.membership.last_call,
      .join_timeout = options.former_run ? exchange.timeouts.rejoin : exchange.timeouts.rendezvous(),
      .heartbeat_interval = exchange.timeouts.heartbeat_interval,
      .heartbeat_timeout = exchange.timeouts.heartbeat};
  // The first process of each node, its leader, has already joined. The others follow its result.
  if (options.slice && !options.slice->leads) {
    if (!options.former_run) result.join_timeout = exchange.timeouts.join;
    result.first_slot = 2;  // the job's addresses lead to the leaders
    result.fallback_addresses.clear();
    result.former_run = options.slice->contacts;
    result.initial_peers = options.slice->initial_peers;
    result.min_peers = std::min(result.min_peers, result.initial_peers);
    if (result.min_peers == 0) {  // all leaders have joined, so a node that is missing now has failed since
      result.min_peers = (result.initial_peers + 1) / 2;
      result.last_call = exchange.timeouts.join / 2;
    }
    result.min_peers_without_rank_0 = result.min_peers;
  } else {
    allow_start_without_peers(exchange.membership, result);
  }
  return result;
}

std::vector<ConfigField> consistency_fields_of(const SessionOptions& options, const Layout& layout) {
  std::vector<ConfigField> fields = options.config_fields;
  for (ConfigField& field : exchange_settings(options.exchange)) {
    const auto known = [&](const ConfigField& other) { return other.name == field.name; };
    if (std::ranges::none_of(fields, known)) fields.push_back(std::move(field));
  }
  fields.push_back({"number of parameters", std::to_string(layout.size())});
  if (const TopologySpec& graph = options.exchange.topology; graph.regular_peers() < graph.peers)
    fields.push_back({std::string(kRegularPeersField), std::to_string(graph.regular_peers())});
  if (!options.name.empty()) fields.push_back({"the job's name", options.name});
  return fields;
}

ControlOptions rendezvous_options(const SessionOptions& options, const Layout& layout, Key key) {
  ControlOptions control_plane = control_options(options, std::move(key));
  if (const std::string& network = options.exchange.control_interface; !network.empty()) {
    const std::string host = host_of(network);
    // Pass an unknown interface through, so that the control plane's error lists the valid ones.
    if (host.empty())
      control_plane.host = network;
    else if (control_plane.host.empty() || control_plane.rank != 0)  // rank 0 serves a loopback rendezvous
      control_plane.host = host;
  }
  control_plane.config_fields = consistency_fields_of(options, layout);
  control_plane.fingerprints = options.fingerprints;
  control_plane.run_hash = hash_of(control_plane.config_fields);
  return control_plane;
}

// Returns why a new fabric does not use RDMA, or an empty string if it does.
std::string rdma_failure_of(const Result<std::unique_ptr<Fabric>>& made) {
  if (!made) return made.error().message;
  return (*made)->tcp_fallback_cause();
}

// Narrows the RDMA adapters that the user allows down to this GPU's share of the closest ones.
Result<std::unique_ptr<Fabric>> make_fabric_near(int gpu, const FabricOptions& fabric, Log& log) {
  const TransportBackend* backend = find_transport_backend(fabric.backend);
  if (backend == nullptr || !backend->uses_rdma) return make_fabric(fabric);
  // Unlike TransportBackend::adapter_variable, this one names a network interface and not RDMA adapters.
  if (backend->name == "libfabric" && std::getenv("FI_VERBS_IFACE")) {
    log.warn(
        "FI_VERBS_IFACE keeps GPU {} from choosing its closest adapters; unset it, and list the adapters in "
        "transport.interface",
        gpu);
    return make_fabric(fabric);
  }
  std::string allowed = fabric.interface;
  if (allowed.empty() && backend->adapter_variable != nullptr)
    allowed = value_of(process_environment(), backend->adapter_variable());
  GOSSAMER_TRY_ASSIGN(const auto context, cuda::PrimaryContext::open(gpu));
  const std::size_t position = local_rank(process_environment()).value_or(static_cast<std::size_t>(gpu));
  AdapterChoice choice =
      choose_adapters({.gpu_bus = context.pci_bus_id(), .allowed = allowed, .local_rank = position});
  if (choice.ports.empty()) return make_fabric(fabric);
  if (!choice.doubt.empty() && position == 0) log.warn("{}", choice.doubt);
  FabricOptions near = fabric;
  near.adapter_ports = choice.ports;
  auto made = make_fabric(near);
  if (const std::string cause = rdma_failure_of(made); !cause.empty()) {
    made = make_fabric(fabric);
    if (!made || !(*made)->tcp_fallback_cause().empty()) return made;  // see TransportLog
    choice.warning = fmt::format("GPU {} cannot use its closest adapters ({}), so {} chooses others: {}",
                                 context.pci_bus_id(), fmt::join(choice.ports, ","), fabric.backend, cause);
  }
  if (!choice.warning.empty()) log.warn("{}", choice.warning);
  return made;
}

// Resolves `auto` to tcp, unless another option needs a network library.
std::string backend_of(const SessionOptions& options) {
  const TransportOptions& transport = options.exchange.transport;
  if (transport.backend != "auto") return transport.backend;
  if (!transport.ucx_tls.empty()) return "ucx";
  if (!transport.provider.empty()) return "libfabric";
  if (!transport.interface.empty() && host_of(transport.interface).empty()) return rdma_backends().front();
  if (transport.gpu_memory != "direct") return "tcp";
  if (single_host_address(options).empty()) return rdma_backends().front();
  return "ucx";  // for CUDA IPC
}

// Whether a launcher has set up a store for torch.distributed that other machines can reach. torchrun's
// listen on all addresses. Any other listens on MASTER_ADDR; see python/gossamer/_runtime/torch_ports.py.
bool has_open_store(const Environment& environment) {
  const std::string_view run = value_of(environment, "TORCHELASTIC_RUN_ID");
  if (!run.empty() && !run.starts_with("gossamer.node-")) return true;
  return environment.contains("MASTER_PORT") &&
         loopback_host(control::format_host_port(value_of(environment, "MASTER_ADDR"), 1)).empty();
}

// The machines of an invited job face the internet, where only the authenticated control port is safe.
Result<> check_ports_of_invited_job(const SessionOptions& options) {
  const Environment environment = process_environment();
  if (!environment.contains(kInvitedVariable)) return {};
  if (has_open_store(environment))
    return fail(
        Errc::invalid_argument,
        fmt::format(
            "the store of torch.distributed (MASTER_PORT {}) listens on all addresses without a key, so "
            "anybody could run code on this machine; start the processes with `gossamer run "
            "--nproc-per-node N` instead of torchrun or another launcher, and unset MASTER_PORT",
            value_of(environment, "MASTER_PORT")));

  const std::string backend = backend_of(options);
  const TransportBackend* registered = find_transport_backend(backend);
  if ((registered != nullptr && registered->is_secure) ||
      value_of(environment, kInvitedVariable) == kAllowsUnencrypted)
    return {};
  return fail(Errc::invalid_argument,
              fmt::format("the transport settings select {}, which does not encrypt models and opens ports "
                          "without a key; remove those settings and any GOSSAMER_TRANSPORT_* variables or, "
                          "on a private network, pass --allow-unencrypted to `gossamer run`",
                          backend));
}

// Peers that meet through a gateway or an invitation need not be on one RDMA network.
bool spans_sites(const SessionOptions& options) {
  if (!options.exchange.control_advertise.empty() || process_environment().contains(kInvitedVariable))
    return true;
  const auto advertised = control::parse_host_port(address_to_advertise(options));
  return advertised && !control::is_local_literal(advertised->host);
}

// Returns the backend that `auto` prefers to tcp, or an empty string, and adapts `fabric` to it. If RDMA is
// unusable, sets the reason in `fabric.tcp`.
std::string preferred_backend(const SessionOptions& options, FabricOptions& fabric) {
  if (options.exchange.transport.backend != "auto" || fabric.backend != "tcp" || spans_sites(options))
    return {};
  if (!single_host_address(options).empty())
    return options.device && ucx_supports_cuda() ? "ucx" : "";  // for CUDA IPC
  if (!has_rdma_adapter()) return {};
  // UCX is chosen only for RDMA, but would also open a TCP port without a key on every interface.
  if (!std::getenv("UCX_TLS")) fabric.ucx_tls = "^sysv,tcp";
  std::string causes;
  for (const std::string& backend : rdma_backends()) {
    FabricOptions candidate = fabric;
    candidate.backend = backend;
    const std::string cause = rdma_failure_of(make_fabric(candidate));
    if (cause.empty()) {
      fabric.tcp.fallback_cause =
          "another host has no usable RDMA device, or is on another RDMA network; run `gossamer doctor` on "
          "every host";
      return backend;
    }
    if (!causes.empty()) causes += "; ";
    causes += cause;
    // libfabric would use adapters that the site has excluded.
    if (const char* devices = std::getenv("UCX_NET_DEVICES");
        devices && candidate.backend == "ucx" && std::string_view(devices) != "all")
      break;
  }
  fabric.tcp.fallback_cause = causes;
  return {};
}

// Returns this peer's IP address on the data network, or an empty string if payloads go to the address of the
// control plane.
Result<std::string> data_host(const SessionOptions& options, const std::string& interface) {
  const ExchangeOptions& exchange = options.exchange;
  if (!single_host_address(options).empty()) return std::string();
  const bool is_named = !exchange.transport.interface.empty() || !interface_of_ddp().empty();
  const bool firewalled = configured_port(options) != 0 && !is_named;
  // A host with RDMA has selected no interface, but may fall back to tcp.
  const std::string host = host_of(interface.empty() ? interface_of_ddp() : interface);
  if (!exchange.control_advertise.empty() || firewalled || host.empty()) return std::string();
  return advertised_address(host);
}

// The tcp backend shares the control plane's socket, unless that is bound to another network.
Result<TcpOptions> tcp_options(const ControlOptions& control, const std::string& control_address,
                               const std::string& host) {
  GOSSAMER_TRY_ASSIGN(const control::HostPort bound, control::parse_host_port(control_address));
  const bool shared = host.empty() || control.host.empty() || host == bound.host;
  // A connection that has silently broken is replaced long before a fixed run would give up on its peer.
  const Duration timeout =
      std::clamp<Duration>(control.heartbeat_timeout, TcpOptions{}.timeout, std::chrono::seconds(30));
  // Without the control plane's socket, the processes of a host need consecutive ports.
  const int port = bound.port + control::slot_or_first(bound.slot) - 1;
  const bool has_port = !shared && control.shared_port != 0 && port <= 65535;
  return TcpOptions{.key = control.key.secret,
                    .host = host,
                    .port = static_cast<std::uint16_t>(has_port ? port : 0),
                    .shared_port = shared ? control.data_port : nullptr,
                    .dialer = control.data_port,
                    .timeout = timeout,
                    // A member that claimed to be on this host could name the memory of any of its processes.
                    .use_shared_memory = !has_foreign_members()};
}

// Creates env.fabric and, if `auto` has a choice, env.preferred_fabric.
Result<> add_fabrics(const SessionOptions& options, FabricOptions fabric, const Device& device,
                     SessionEnv& env) {
  const DeviceScope scope(device);  // probing a backend also initializes its CUDA support
  const auto make = [&](const std::string& backend) {
    FabricOptions selected = fabric;
    selected.backend = backend;
    selected.device = device;
    if (!device.memory) return make_fabric(selected);
    return make_fabric_near(device.memory->device(), selected, log_of(options));
  };
  if (const std::string preferred = preferred_backend(options, fabric); !preferred.empty()) {
    GOSSAMER_TRY_ASSIGN(auto made, make(preferred));
    // The members of an elastic run change, so its backend cannot depend on them.
    if (options.exchange.membership.mode == MembershipMode::elastic)
      env.fabric = std::move(made);
    else
      env.preferred_fabric = std::move(made);
  }
  if (!env.fabric) {
    GOSSAMER_TRY_ASSIGN(env.fabric, make(fabric.backend));
  }
  const Fabric& best = env.preferred_fabric ? *env.preferred_fabric : *env.fabric;
  log_of(options).debug("transport: {}", best.description());
  return {};
}

// UCX 1.13 asserts that it accepts only one connection from a peer while its own is pending, but the peer's
// UCX connects again after a reset. Disabling those retries triggers another assertion.
std::string check_ucx_over_tcp(const Fabric& fabric) {
  if (fabric.name() != "ucx" || !ucx_version().starts_with("1.13.") || fabric.tcp_fallback_cause().empty())
    return {};
  return fmt::format(
      "UCX {} can abort the process if a TCP connection is reset while it is being opened; set "
      "transport.backend to tcp, or install UCX 1.14 or newer",
      ucx_version());
}

// Returns ControlOptions::bandwidth. Unless payloads travel over IP, the fabric has yet to choose its
// adapter.
double nominal_bandwidth(const std::string& interface, bool over_ip) {
  double fastest = 0;
  for (const std::string& adapter : over_ip ? interfaces_of(interface) : rdma_devices())
    fastest = std::max(fastest, adapter_rate(adapter));
  return fastest;
}

Result<SessionEnv> make_session_env(const SessionOptions& options, const Layout& layout, Key key) {
  const ExchangeOptions& exchange = options.exchange;
  GOSSAMER_TRY(check_exchange(exchange));  // fail before other peers wait for this one
  if (options.rank)
    GOSSAMER_TRY(check_placement(exchange, *options.rank, options.rendezvous, process_environment()));
  GOSSAMER_TRY(check_interface(exchange.transport.interface));
  Log& log = log_of(options);
  const auto warn = [&](const std::string& problem) {
    if (!problem.empty()) log.warn("{}", problem);
  };
  std::string interface = exchange.transport.interface;
  std::string tls = exchange.transport.ucx_tls;
  // If all peers are on this host, no port needs to be reachable from outside.
  const bool single_host = !single_host_address(options).empty();
  if (interface.empty() && !uses_library_selection(exchange.transport))
    interface = single_host ? loopback_interface() : fastest_interface_of(options);
  else if (interface.empty() && single_host && may_listen_anywhere(backend_of(options), exchange.transport))
    interface = loopback_interface();
  if (single_host && exchange.transport.interface.empty()) tls = local_transports(exchange.transport);
  warn(check_open_files(exchange.topology.peers));
  const bool over_ip = !host_of(interface).empty() || (interface.empty() && !has_rdma_adapter());
  if (!over_ip) {  // only the network buffers are registered
    GOSSAMER_TRY_ASSIGN(const auto topology, make_topology(exchange.topology));
    GOSSAMER_TRY_ASSIGN(const MemoryEstimate memory, BufferPlan(exchange, *topology, layout).estimate());
    warn(check_locked_memory(memory.buffers));
  }
  std::unique_ptr<Stream> stream;
  Device device;
  if (options.device) {
    warn(check_cores_for_gpu(usable_cores()));
    GOSSAMER_TRY_ASSIGN(
        stream, make_cuda_stream(*options.device, {.allocator = options.allocator, .high_priority = true}));
    GOSSAMER_TRY_ASSIGN(device.memory, make_cuda_memory({.device = *options.device}));
    if (exchange.transport.gpu_memory == "staged")
      device.path = DevicePath::staged;
    else if (exchange.transport.gpu_memory != "direct")
      device.path = DevicePath::automatic;
  }
  FabricOptions fabric{.backend = backend_of(options),
                       .interface = interface,
                       .ucx_tls = tls,
                       .provider = exchange.transport.provider,
                       .hub = options.hub};
  ControlOptions control_plane = rendezvous_options(options, layout, std::move(key));
  control_plane.data_port = std::make_shared<SharedPort>();
  control_plane.bandwidth = nominal_bandwidth(interface, over_ip);
  GOSSAMER_TRY_ASSIGN(auto control, Control::start(control_plane, log));
  GOSSAMER_TRY_ASSIGN(const std::string host, data_host(options, interface));
  GOSSAMER_TRY_ASSIGN(fabric.tcp, tcp_options(control_plane, control->address(), host));
  fabric.tcp.requires_host = !exchange.transport.interface.empty() || !fabric.tcp.shared_port;
  auto watchdog = std::make_shared<Watchdog>(options, *control, log);
  SessionEnv env{
      .clock = std::make_shared<SteadyClock>(),
      .control = std::move(control),
      .make_driver = [](const DriverSetup& setup) { return std::make_unique<EngineDriver>(setup); },
      .stream = std::move(stream),
      .watchdog = std::move(watchdog)};
  env.is_launched = !options.launch.empty();
  GOSSAMER_TRY(add_fabrics(options, fabric, device, env));
  if (!single_host && options.rank.value_or(0) == 0) warn(check_ucx_over_tcp(*env.fabric));
  const bool uses_tcp = env.fabric->name() == "tcp";
  env.checks_connectivity = !single_host && (over_ip || uses_tcp);
  if (uses_tcp) {
    env.dialer = control_plane.data_port;
    if (fabric.tcp.requires_host) env.host = host;
  } else if (configured_port(options) == 0) {
    env.host = host;
  }
  // A backend that selects its own port needs all ports to be open.
  if (env.checks_connectivity && configured_port(options) == 0 && !(uses_tcp && fabric.tcp.shared_port)) {
    GOSSAMER_TRY_ASSIGN(env.probe_listener, ProbeListener::open(env.host));
  }
  return env;
}

}  // namespace

SessionOptions session_options_for(const LaunchInfo& launch) {
  return {.rank = launch.rank,
          .rendezvous = launch.rendezvous,
          .first_on_host = launch.first_on_host,
          .launch = launch.launch,
          .fallback_addresses = launch.fallback_addresses};
}

Result<Roster> discover_processes(const SessionOptions& options, const Layout& layout, std::string message,
                                  const std::function<bool()>& interrupted) {
  constexpr std::string_view kTopic = "discovered";
  GOSSAMER_TRY(check_ports_of_invited_job(options));
  GOSSAMER_TRY_ASSIGN(Key key, key_for(options));
  ControlOptions control_plane = rendezvous_options(options, layout, std::move(key));
  // The first process of the host needs the first slot for the run, while the others may still be here.
  control_plane.first_slot = static_cast<std::uint16_t>(1 + local_rank(process_environment()).value_or(0));
  GOSSAMER_TRY_ASSIGN(const auto control, Control::start(std::move(control_plane), log_of(options)));
  GOSSAMER_TRY_ASSIGN(Roster roster, control->join(std::move(message), interrupted));
  std::size_t reports = 0;
  const auto wait_until = [&](const auto& done) -> Result<> {
    while (!done()) {
      if (interrupted && interrupted()) return fail(Errc::interrupted, "interrupted while joining the run");
      if (const std::vector<Death> deaths = control->deaths(); !deaths.empty())
        return fail(Errc::peer_gone, fmt::format("peer {} on {} exited while joining the run",
                                                 deaths.front().rank, deaths.front().host));
      GOSSAMER_TRY(control->membership_status());
      reports += control->receive(kTopic, std::chrono::milliseconds(10)).size();
    }
    return {};
  };
  // Rank 0 leaves first, once a binary tree has confirmed that all have the roster. A process that left
  // earlier could find this rendezvous still running when it joins the next one.
  const std::size_t self = roster.self;
  const std::size_t count = roster.peers.size();
  std::size_t children = 0;
  for (const std::size_t child : {2 * self + 1, 2 * self + 2})
    if (child < count) ++children;
  GOSSAMER_TRY(wait_until([&] { return reports == children; }));
  if (self > 0) {
    GOSSAMER_TRY(control->send(static_cast<PeerId>((self - 1) / 2), kTopic, ""));
    GOSSAMER_TRY(wait_until([&] { return control->run_ended(); }));
  }
  (void)control->leave(options.exchange.timeouts.heartbeat).has_value();  // the roster is valid regardless
  return roster;
}

Result<std::string> agree_on_server_address(LaunchInfo& launch, const std::string& network, Log& log,
                                            const std::function<bool()>& interrupted) {
  SessionOptions options = session_options_for(launch);
  options.exchange.topology = family_spec("ring", launch.peers);  // only its size is used
  options.exchange.control_interface = network;
  options.exchange.timeouts.start = std::chrono::minutes(30);  // as long as init_process_group() waits
  options.log = &log;
  ReservedPort port;
  if (launch.rank == 0) {
    GOSSAMER_TRY_ASSIGN(port, reserve_port());
  }
  GOSSAMER_TRY_ASSIGN(const Roster roster,
                      discover_processes(options, Layout::flat(1), std::to_string(port.number), interrupted));
  launch.port = std::make_shared<const ReservedPort>(std::move(port));
  const Roster::Entry& first = roster.peers.front();
  return sibling_address(control::format_host_port(first.address, 1), first.transport_address);
}

Result<SessionEnv> open_session_env(const SessionOptions& options, const Layout& layout) {
  // Without decline(), so that the other machines keep waiting for a corrected command.
  GOSSAMER_TRY(check_ports_of_invited_job(options));
  GOSSAMER_TRY_ASSIGN(Key key, key_for(options));  // decline() needs the key as well
  auto env = make_session_env(options, layout, std::move(key));
  if (!env) {
    const auto interrupted = [&] { return options.observer && options.observer->interrupted(); };
    ExchangeSession::decline(options, env.error(), interrupted);
    return Failure(env.error());
  }
  if (options.exchange.check_memory) env->memory_limits = host_memory_limits();
  return env;
}

Result<std::unique_ptr<ExchangeSession>> ExchangeSession::join(SessionOptions options, Layout layout) {
  GOSSAMER_TRY_ASSIGN(SessionEnv env, open_session_env(options, layout));
  return join(std::move(options), std::move(layout), std::move(env));
}

void ExchangeSession::decline(const SessionOptions& options, const Error& error,
                              const std::function<bool()>& interrupted) {
  if (options.exchange.topology.peers < 2 || options.rendezvous.empty() || options.hub) return;
  Log& log = log_of(options);
  auto key = key_for(options);
  if (!key) return;
  ControlOptions control_plane = control_options(options, std::move(*key));
  // The peer's own port may be the cause of the error. Rank 0 then still listens at the rendezvous address.
  if (control_plane.port != 0) {
    control_plane.port = 0;
    control_plane.shared_port = 0;
    control_plane.advertise = options.exchange.control_advertise;
  }
  // Peers of one job start within seconds of each other.
  control_plane.join_timeout = std::min<Duration>(control_plane.join_timeout, std::chrono::seconds(15));
  const auto control = Control::start(std::move(control_plane), log);
  if (!control) return;
  const SteadyClock clock;
  Time next_log = clock.now() + std::chrono::seconds(1);
  (*control)->decline(error.message, [&] {
    if (clock.now() > next_log) {
      next_log = clock.now() + std::chrono::hours(1);
      log.error("cannot join the run: {}; waiting a few seconds to notify the other peers", error.message);
    }
    return interrupted && interrupted();
  });
}

}  // namespace gossamer
