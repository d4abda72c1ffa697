#include "transports/ucx/ucx_core.h"

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <net/if.h>
#include <poll.h>
#include <sys/ioctl.h>
#include <sys/statvfs.h>
#include <sys/timerfd.h>

#include <algorithm>
#include <cstdlib>
#include <cstring>
#include <fstream>
#include <set>
#include <utility>

#include "base/interfaces.h"
#include "base/serial.h"
#include "transports/common/registration.h"

namespace gossamer::ucx {
namespace {

constexpr const char* kNever = "1000000s";
constexpr const char* kQueueElementSize = "1024";
// Bounds the ucp_worker_progress() calls per poll(), so that poll() always returns.
constexpr int kProgressMax = 256;
constexpr int kFlushRounds = 200;  // up to 1 ms each; bounds the flush at shutdown
constexpr int kQuiesceRounds = 20;
constexpr auto kTestWriteTimeout = std::chrono::seconds(10);
// Sleep duration while messages are queued; doubles while idle.
constexpr long kBlockedSleepMinNs = 100'000;
constexpr long kBlockedSleepMaxNs = 10'000'000;
constexpr long kPollingSleepMaxNs = 1'000'000;

std::string status_text(ucs_status_t status) {
  const std::string details = recent_errors();
  return api().ucs_status_string(status) + (details.empty() ? "" : " (" + details + ")");
}

// UCX reports a full /dev/shm only as a generic lack of resources, so add a hint.
const char* shared_memory_hint() {
  constexpr std::uint64_t kEnough = std::uint64_t{16} << 20;
  struct statvfs file_stat {};
  if (::statvfs("/dev/shm", &file_stat) == 0 &&
      std::uint64_t{file_stat.f_bavail} * file_stat.f_frsize >= kEnough)
    return "";
  return "; /dev/shm is almost full: remove stale files, or start the container with --shm-size=1g";
}

// Returns the value of UCX_<name> in the output of ucp_config_print(), or an empty string.
std::string setting(const std::string& config, std::string_view name) {
  const std::string key = "UCX_" + std::string(name) + "=";
  const std::size_t at = config.starts_with(key) ? 0 : config.find("\n" + key);
  if (at == std::string::npos) return {};
  const std::size_t from = config.find('=', at) + 1;
  return config.substr(from, config.find('\n', from) - from);
}

// True in a rootless container, where each task may have its own user namespace.
bool in_user_namespace() {
  std::uint64_t inside = 0;
  std::uint64_t outside = 0;
  std::uint64_t count = 0;
  return std::ifstream("/proc/self/uid_map") >> inside >> outside >> count && count != 0xffffffff;
}

// UCX ignores an interface without a carrier, and one that has just been set up may need a moment to get it.
void await_carrier(const std::string& interface) {
  constexpr int kAttempts = 100;
  constexpr int kIntervalMs = 50;
  const FileDescriptor socket(::socket(AF_INET, SOCK_DGRAM | SOCK_CLOEXEC, 0));
  ifreq request{};
  interface.copy(request.ifr_name, IFNAMSIZ - 1);
  for (int attempt = 0; attempt < kAttempts; ++attempt) {
    if (::ioctl(socket.number(), SIOCGIFFLAGS, &request) != 0) return;
    const bool lacks_carrier = (request.ifr_flags & (IFF_UP | IFF_RUNNING)) == IFF_UP;
    if (!lacks_carrier) return;
    (void)::poll(nullptr, 0, kIntervalMs);
  }
}

// Replaces some of UCX's defaults. UcxOptions::settings can override these.
void apply_defaults(ucp_config_t* config) {
  // Without this setting, connecting to a host that is switched off blocks for minutes. UCX 1.13 needs the
  // first name; 1.22 rejects it and needs the second.
  for (const char* name : {"CONN_NB", "TCP_CONN_NB"}) (void)api().ucp_config_modify(config, name, "y");
  // UCX opens a peer's segments through /proc/PID/fd, which another user namespace may not. Its names for
  // this setting differ as above. Named segments are not the default because a killed process leaves them
  // behind.
  if (in_user_namespace() && std::getenv("UCX_POSIX_USE_PROC_LINK") == nullptr)
    for (const char* name : {"USE_PROC_LINK", "POSIX_USE_PROC_LINK"})
      (void)api().ucp_config_modify(config, name, "n");
  // System V segments are writable by the user's group, which could then modify a peer's memory.
  if (std::getenv("UCX_TLS") == nullptr) (void)api().ucp_config_modify(config, "TLS", "^sysv");
  // Defer UCX's wire-up until the first message; see Endpoint.
  (void)api().ucp_config_modify(config, "RESOLVE_REMOTE_EP_ID", "n");
}

// UCX's registration cache learns about GPU memory through hooks in the CUDA runtime. If that library is
// missing, UCX silently omits them. Registrations then fail or, with UCX_MEMTYPE_CACHE=n, return the key of a
// freed buffer at the same address. Every transfer passes the handle of its region, so no cache is needed.
void disable_registration_cache(ucp_config_t* config, bool may_use_adapters) {
  (void)api().ucp_config_modify(config, "RCACHE_ENABLE", "n");
  if (!may_use_adapters) return;
  // UCX would otherwise add the time of a registration to each RDMA transfer when it compares lanes and
  // protocols. The names differ between its versions as in apply_defaults().
  for (const char* name : {"MEM_REG_OVERHEAD", "IB_MEM_REG_OVERHEAD"})
    (void)api().ucp_config_modify(config, name, "180ns");
  for (const char* name : {"MEM_REG_GROWTH", "IB_MEM_REG_GROWTH"})
    (void)api().ucp_config_modify(config, name, "0ns");
}

}  // namespace

Result<std::shared_ptr<Core>> Core::make(const UcxOptions& options) {
  GOSSAMER_TRY(load_ucx());
  clear_errors();
  std::shared_ptr<Core> core(new Core(options));
  GOSSAMER_TRY(core->open_context());
  const std::string description =
      capture_output([&](FILE* to) { api().ucp_context_print_info(core->context_->handle, to); });
  GOSSAMER_TRY_ASSIGN(const std::vector<Lane> resources, parse_resources(description));
  core->uses_rdma_ = std::ranges::any_of(resources, &Lane::is_rdma);
  GOSSAMER_TRY(core->check_devices(resources));
  if (options.device.allows_direct()) GOSSAMER_TRY(core->probe_device(resources));
  GOSSAMER_TRY(core->open_worker());
  clear_errors();
  core->nonce_ = wire::new_nonce();
  if (core->shared_memory_) core->machine_ = wire::this_machine();
  return core;
}

Result<> Core::open_context() {
  ucp_config_t* raw_config = nullptr;
  if (const ucs_status_t status = api().ucp_config_read(nullptr, nullptr, &raw_config); status != UCS_OK)
    return fail(Errc::invalid_argument, "invalid UCX_* environment variable: " + status_text(status));
  const Config config(raw_config);
  apply_defaults(config.get());
  GOSSAMER_TRY(apply_settings(config.get()));
  adapt_to_transports(config.get());
  return create_context(config.get());
}

// Passes the user's options to UCX.
Result<> Core::apply_settings(ucp_config_t* config) const {
  std::vector<std::pair<std::string, std::string>> settings = options_.settings;
  if (!options_.tls.empty()) settings.emplace_back("TLS", options_.tls);
  if (!options_.interface.empty()) {
    const std::vector<std::string> interfaces = interfaces_of(options_.interface);
    if (interfaces.empty())
      return fail(Errc::invalid_argument,
                  "no network interface has an address in `" + options_.interface +
                      "` (transport.interface); list the interfaces with `ip -brief address`");
    settings.emplace_back("NET_DEVICES", fmt::format("{}", fmt::join(interfaces, ",")));
  }
  for (const auto& [key, value] : settings) {
    const ucs_status_t status = api().ucp_config_modify(config, key.c_str(), value.c_str());
    if (status != UCS_OK)
      return fail(Errc::invalid_argument,
                  "invalid UCX setting UCX_" + key + "=" + value + ": " + status_text(status));
  }
  return {};
}

// Records which transports and devices the settings select, and configures UCX for them.
void Core::adapt_to_transports(ucp_config_t* config) {
  // A shared-memory queue element must fit any message without a body; see Endpoint.
  (void)api().ucp_config_modify(config, "MM_FIFO_ELEM_SIZE", kQueueElementSize);
  const std::string effective =
      capture_output([&](FILE* to) { api().ucp_config_print(config, to, nullptr, UCS_CONFIG_PRINT_CONFIG); });
  tls_ = setting(effective, "TLS");
  if (options_.device.allows_direct()) {
    tls_ = with_cuda(tls_);
    (void)api().ucp_config_modify(config, "TLS", tls_.c_str());
  }
  // wire_up_timeout replaces the UCX timeout; see Endpoint.
  const auto is_ud_timeout = [](const auto& entry) { return entry.first == "UD_TIMEOUT"; };
  if (may_wire_up(tls_) && std::ranges::none_of(options_.settings, is_ud_timeout))
    (void)api().ucp_config_modify(config, "UD_TIMEOUT", kNever);
  // With peer failure detection, UCX would use only those lanes for bulk data on which it can cancel a
  // rendezvous. That excludes CUDA IPC and several adapters.
  (void)api().ucp_config_modify(config, "RNDV_THRESH", "inf");
  disable_registration_cache(config, may_use_rdma(tls_));
  devices_ = setting(effective, "NET_DEVICES");
  shared_memory_ = allows_shared_memory(tls_);
  loopback_only_ = are_loopback(devices_);
  old_protocols_ = setting(effective, "PROTO_ENABLE") == "n";
  const std::vector<std::string> selected = expected_devices(devices_, tls_);
  for (const std::string& device : selected) await_carrier(device);
  // The default is one lane per write, but UCX opens two for a 400 Gbit/s adapter.
  if (std::getenv("UCX_MAX_RMA_RAILS") == nullptr) {
    const std::string rails = std::to_string(std::max<std::size_t>(selected.size(), 2));
    (void)api().ucp_config_modify(config, "MAX_RMA_RAILS", rails.c_str());
  }
}

Result<> Core::create_context(const ucp_config_t* config) {
  const bool may_write = may_use_rdma(tls_) || options_.device.allows_direct() || options_.writes_over_tcp;
  // Version numbers with two digits after the point compare like strings.
  if (may_write && old_protocols_ && protocol_id() >= "UCX 1.16")
    return fail(Errc::invalid_argument, "UCX " + ucx_version() +
                                            " needs its current protocols for one-sided transfers; unset "
                                            "UCX_PROTO_ENABLE");

  ucp_params_t params{};
  params.field_mask = UCP_PARAM_FIELD_FEATURES;
  params.features = UCP_FEATURE_AM | UCP_FEATURE_WAKEUP;
  if (may_write) params.features |= UCP_FEATURE_RMA;
  ucp_context_h context = nullptr;
  if (const ucs_status_t status =
          api().ucp_init_version(UCP_API_MAJOR, UCP_API_MINOR, &params, config, &context);
      status != UCS_OK)
    return fail(Errc::unsupported, "cannot initialize UCX with transports '" + tls_ + "' on devices '" +
                                       devices_ + "': " + status_text(status) +
                                       "; list the available transports with `ucx_info -d`");
  context_ = std::make_shared<Context>(context);
  sends_inline_ = old_protocols_ && memory_types(context) == UCS_BIT(UCS_MEMORY_TYPE_HOST);
  return {};
}

// UCX skips the devices and transports that it cannot use, even if only `self` remains.
Result<> Core::check_devices(const std::vector<Lane>& resources) const {
  std::vector<std::string> missing = expected_devices(devices_, tls_);
  const std::size_t opened = std::erase_if(missing, [&](const std::string& device) {
    return std::ranges::count(resources, device, &Lane::device) > 0;
  });
  // A site sets one UCX_NET_DEVICES for all of its hosts, so any entry of that list is enough.
  if (!missing.empty() && (opened == 0 || !options_.interface.empty()))
    return fail(
        Errc::unsupported,
        fmt::format("UCX cannot open {} ({}) with transports '{}'; check that the link is up and that "
                    "`ucx_info -d` lists it",
                    fmt::join(missing, ", "),
                    options_.interface.empty() ? "UCX_NET_DEVICES" : "transport.interface", tls_));
  const auto reaches_others = [](const Lane& resource) {
    return resource.transport != "self" && resource.device != "cuda";
  };
  if (tls_ == "self" || std::ranges::any_of(resources, reaches_others)) return {};
  return fail(Errc::unsupported,
              "UCX cannot reach other processes with transports '" + tls_ + "' on devices '" + devices_ +
                  "'; list the available transports with `ucx_info -d` (rc, ud and dc need "
                  "an RDMA device and rdma-core)");
}

// Sets probe_ if some connection could be direct, and staging_cause_ otherwise.
Result<> Core::probe_device(const std::vector<Lane>& resources) {
  constexpr std::size_t kProbeSize = 4096;
  staging_cause_ = explain_missing_cuda(context_->handle, tls_);
  if (staging_cause_.empty() && old_protocols_)
    staging_cause_ = "UCX " + ucx_version() + " cannot write device memory (install 1.16 or newer)";
  if (staging_cause_.empty()) {
    GOSSAMER_TRY_ASSIGN(auto probe, new_region(kProbeSize, MemoryKind::cuda));
    const Result<> mapped = map(*probe);
    const std::string key = mapped ? packed_key(*probe) : "";
    const DomainKeys domains = parse_key(key).value_or(DomainKeys());
    const auto accesses_device = [&](const Lane& resource) {
      return (resource.is_rdma() || resource.transport == "cuda_ipc") && domains.contains(resource.domain);
    };
    if (!mapped) {
      staging_cause_ = mapped.error().message;
    } else if (std::ranges::none_of(resources, accesses_device)) {
      staging_cause_ = "none of the UCX transports '" + tls_ +
                       "' can access device memory (that needs cuda_ipc, or RDMA with dma-buf or "
                       "nvidia-peermem)";
    } else if (const Result<> written = check_device_writes(resources, domains); !written) {
      staging_cause_ = written.error().message;
    } else {
      probe_ = std::move(probe);
      device_key_ = key;
      return {};
    }
  }
  if (options_.device.is_direct()) return cannot_be_direct(staging_cause_);
  return {};
}

// An adapter may register device memory that it cannot reach. UCX would serve a write within this process
// without the adapter, so the test uses a context that has no other transports.
Result<> Core::check_device_writes(const std::vector<Lane>& resources, const DomainKeys& domains) {
  std::set<std::string> transports;
  std::set<std::string> adapters;
  for (const Lane& resource : resources) {
    const bool stands_in = options_.writes_over_tcp && resource.transport == "tcp";
    if (!stands_in && !(resource.is_rdma() && domains.contains(resource.domain))) continue;
    transports.insert(resource.transport);
    adapters.insert(resource.device);
  }
  if (adapters.empty()) return {};  // only CUDA IPC is direct, which does not work within one process
  adapters_write_device_ = true;

  UcxOptions options = options_;
  options.tls = fmt::format("{},cuda_copy", fmt::join(transports, ","));
  options.interface = fmt::format("{}", fmt::join(adapters, ","));
  options.use_shared_memory = false;
  Core tester(options);
  const Result<> written = tester.write_test_pattern();
  if (written) return {};
  return fail(Errc::unsupported, "a test write to device memory through " + options.interface + " failed (" +
                                     written.error().message +
                                     "; check the GPUDirect RDMA drivers, or try UCX_CUDA_COPY_DMABUF=no)");
}

// Opens this core, copies the first half of some device memory to the second, and compares the two.
Result<> Core::write_test_pattern() {
  constexpr std::size_t kSize = 1 << 20;  // large enough for UCX to divide it between adapters
  GOSSAMER_TRY(open_context());
  GOSSAMER_TRY(open_worker());
  GOSSAMER_TRY_ASSIGN(const auto region, new_region(2 * kSize, MemoryKind::cuda));
  GOSSAMER_TRY(map(*region));
  DeviceMemory& device = *region->device;
  std::vector<std::byte> sent(kSize);
  std::vector<std::byte> arrived(kSize);
  for (std::size_t i = 0; i < kSize; ++i) sent[i] = static_cast<std::byte>(1 + i % 251);
  GOSSAMER_TRY(device.copy(sent.data(), region->memory.data, kSize));
  GOSSAMER_TRY(write_to_self(*region, kSize));
  GOSSAMER_TRY(device.flush_remote_writes());
  GOSSAMER_TRY(device.copy(region->memory.data + kSize, arrived.data(), kSize));
  if (arrived != sent) return fail(Errc::io, "the data did not arrive");
  return {};
}

// Writes the first `size` bytes of a region behind themselves, and then shuts the worker down.
Result<> Core::write_to_self(const RegionState& region, std::size_t size) {
  const auto deadline = std::chrono::steady_clock::now() + kTestWriteTimeout;
  const auto complete = [&](void* request) {
    if (!UCS_PTR_IS_PTR(request)) return UCS_PTR_RAW_STATUS(request);
    ucs_status_t status = UCS_INPROGRESS;
    const auto is_done = [&] {
      status = api().ucp_request_check_status(request);
      return status != UCS_INPROGRESS;
    };
    while (!progress_until(1, is_done) && std::chrono::steady_clock::now() < deadline) {
    }
    api().ucp_request_free(request);
    return status == UCS_INPROGRESS ? UCS_ERR_TIMED_OUT : status;
  };
  Endpoint self;
  self.core = this;
  const std::string worker = worker_address();
  const std::string packed = packed_key(region);
  // cuda_copy reaches its own worker, and would serve the write without the adapter. It cannot detect
  // failures, so requiring that keeps it out of the endpoint's lanes.
  if (worker.empty() || packed.empty() || !create_endpoint(worker, &self, /*detects_failures=*/true))
    return fail(Errc::io, "the adapter cannot address itself with failure detection: " + recent_errors());

  RemoteKey key;
  ucp_request_param_t put{};
  ucp_request_param_t flush{};
  put.op_attr_mask = UCP_OP_ATTR_FIELD_MEMORY_TYPE | UCP_OP_ATTR_FIELD_MEMH;
  put.memory_type = UCS_MEMORY_TYPE_CUDA;
  put.memh = region.handle;
  const auto target = reinterpret_cast<std::uintptr_t>(region.memory.data + size);
  ucs_status_t status = api().ucp_ep_rkey_unpack(self.handle, packed.data(), &key.handle);
  if (status == UCS_OK)
    status = complete(api().ucp_put_nbx(self.handle, region.memory.data, size, target, key.handle, &put));
  if (status == UCS_OK) status = complete(api().ucp_ep_flush_nbx(self.handle, &flush));
  if (key.handle != nullptr) api().ucp_rkey_destroy(std::exchange(key.handle, nullptr));
  if (status == UCS_OK) {
    shutdown();
    return {};
  }
  // UCX may abort if it destroys an endpoint in its wire-up, so the worker is leaked as in shutdown().
  context_->abandoned = true;
  worker_ = nullptr;
  return fail(Errc::io, status_text(status));
}

Result<> Core::open_worker() {
  ucp_worker_params_t worker_params{};
  worker_params.field_mask = UCP_WORKER_PARAM_FIELD_THREAD_MODE;
  // The trainer and engine threads both use the worker, but never concurrently.
  worker_params.thread_mode = UCS_THREAD_MODE_SERIALIZED;
  if (const ucs_status_t status = api().ucp_worker_create(context_->handle, &worker_params, &worker_);
      status != UCS_OK)
    return fail(Errc::unsupported, "cannot create a UCX worker for transports '" + tls_ +
                                       "': " + status_text(status) + shared_memory_hint());
  ucp_worker_attr_t attributes{};
  attributes.field_mask = UCP_WORKER_ATTR_FIELD_MAX_AM_HEADER;
  if (const ucs_status_t status = api().ucp_worker_query(worker_, &attributes); status != UCS_OK)
    return fail(Errc::internal, "cannot query the UCX worker: " + status_text(status));
  if (attributes.max_am_header < sizeof(Header) + kNotificationSizeMax)
    return fail(Errc::unsupported, "UCX transports '" + tls_ + "' limit message headers to " +
                                       std::to_string(attributes.max_am_header) + " bytes, but " +
                                       std::to_string(sizeof(Header) + kNotificationSizeMax) +
                                       " are required; change transport.ucx_tls");
  if (const ucs_status_t status = api().ucp_worker_get_efd(worker_, &worker_fd_); status != UCS_OK)
    return fail(Errc::unsupported,
                "UCX transports '" + tls_ + "' do not support wake-up events: " + status_text(status));
  GOSSAMER_TRY_ASSIGN(waiter_, Waiter::make());
  GOSSAMER_TRY(waiter_.watch(worker_fd_));
  rdma_timer_ = FileDescriptor(::timerfd_create(CLOCK_MONOTONIC, TFD_NONBLOCK | TFD_CLOEXEC));
  GOSSAMER_TRY(waiter_.watch(rdma_timer_.number()));

  ucp_am_handler_param_t handler{};
  handler.field_mask =
      UCP_AM_HANDLER_PARAM_FIELD_ID | UCP_AM_HANDLER_PARAM_FIELD_CB | UCP_AM_HANDLER_PARAM_FIELD_ARG;
  handler.id = kMessageId;
  handler.cb = &Core::on_message;
  handler.arg = this;
  if (const ucs_status_t status = api().ucp_worker_set_am_recv_handler(worker_, &handler); status != UCS_OK)
    return fail(Errc::unsupported, "cannot register the UCX active-message handler: " + status_text(status));
  return {};
}

Core::~Core() { shutdown(); }

// Returns an empty string on failure.
std::string Core::worker_address() const {
  ucp_address_t* worker = nullptr;
  std::size_t size = 0;
  if (worker_ == nullptr || api().ucp_worker_get_address(worker_, &worker, &size) != UCS_OK) return {};
  std::string bytes(reinterpret_cast<const char*>(worker), size);
  api().ucp_worker_release_address(worker_, worker);
  return bytes;
}

std::string Core::address(std::string shm_address) const {
  const std::string worker = worker_address();
  if (worker.empty()) return {};
  Writer endpoint;
  endpoint.text(worker);
  endpoint.text(device_key_);
  Address address{.nonce = nonce_,
                  .machine = machine_,
                  .protocol_id = protocol_id(),
                  .endpoint = endpoint.string(),
                  .shm_address = std::move(shm_address)};
  if (loopback_only_) address.network = wire::this_network();
  if (machine_ != 0) address.process = wire::this_process();
  return pack(address);
}

// Summarizes the transports in use, for example " over rc_mlx5/mlx5_0:1, tcp/eth0".
std::string Core::transport_summary() const {
  std::set<std::string> lane_names;
  for (const auto& [nonce, endpoint] : endpoints_)
    if (!endpoint->direct)
      for (const Lane& lane : endpoint->lanes) lane_names.insert(lane.transport + '/' + lane.device);
  return lane_names.empty() ? "" : fmt::format(" over {}", fmt::join(lane_names, ", "));
}

std::string Core::tcp_fallback_cause() const {
  if (!uses_rdma_) return explain_missing_rdma(ucx_resources(), *load_ucx(), tls_, devices_);
  for (const auto& [nonce, endpoint] : endpoints_)
    if (endpoint->route.transport == "tcp" && endpoint->detects_failures)
      return "UCX found no RDMA route to at least one peer; run `gossamer doctor` on every host";
  return {};
}

std::string Core::last_error() const {
  if (!device_error_.empty()) return device_error_;
  const std::string logged = recent_errors();
  return handshake_error_ + (handshake_error_.empty() || logged.empty() ? "" : "; ") + logged;
}

std::string Core::description() const {
  return "UCX " + ucx_version() + transport_summary() + "; transports " + tls_ + ", devices " + devices_ +
         (loopback_only_ ? " (loopback: this host only)" : "") + "; advertises " + advertised(devices_) +
         device_text();
}

Result<> Core::map(RegionState& region) {
  region.context = context_;
  ucp_mem_map_params_t params{};
  params.field_mask =
      UCP_MEM_MAP_PARAM_FIELD_ADDRESS | UCP_MEM_MAP_PARAM_FIELD_LENGTH | UCP_MEM_MAP_PARAM_FIELD_MEMORY_TYPE;
  params.address = region.memory.data;
  params.length = region.memory.size;
  params.memory_type = region.device ? UCS_MEMORY_TYPE_CUDA : UCS_MEMORY_TYPE_HOST;
  clear_errors();  // earlier ones would be quoted as the cause
  const ucs_status_t status = api().ucp_mem_map(context_->handle, &params, &region.handle);
  if (status == UCS_OK) return {};
  region.handle = nullptr;
  return fail(Errc::io, "UCX cannot register " + std::to_string(params.length) + " bytes" +
                            (region.device ? " of device memory: " : ": ") + status_text(status) + "; " +
                            registration_remedy(region.memory.kind));
}

Result<std::shared_ptr<RegionState>> Core::allocate(std::size_t size, MemoryKind kind) {
  GOSSAMER_TRY_ASSIGN(auto region, new_region(size, kind));
  if (size > 0 && (!region->device || probe_)) GOSSAMER_TRY(map(*region));
  regions_.emplace(region->id, region);
  return region;
}

void Core::retire(const std::shared_ptr<RegionState>& region) {
  regions_.erase(region->id);
  // UCX 1.13 has a second registration cache, so the key of host memory that is reused could stay valid.
  const std::shared_ptr<RegionState>& on_host = region->device ? region->shadow : region;
  if (worker_ != nullptr && on_host && on_host->exposed) keep_registered(on_host, kRetiredPinned);
}

void Core::forget(const std::shared_ptr<LinkState>& link) {
  links_.erase(link->id);
  link->down = link->reported_down = true;
  // The puts need a timeout only if UCX will not complete them itself.
  if (worker_ != nullptr && link->puts > 0 &&
      (!link->endpoint->fails_pending_sends() || !link->endpoint->is_open()))
    closing_.push_back({link, options_.abandon_polls});
}

template <class Predicate>
void Core::abort(Predicate&& matches) {
  for (const auto& outgoing : outgoing_) {
    if (!outgoing->link || outgoing->kind() == Kind::notification || outgoing->abandoned ||
        !matches(*outgoing->link))
      continue;
    outgoing->abandoned = true;
    if (std::exchange(outgoing->waits_for_room, false)) --waiting_for_room_;
    if (!outgoing->is_put()) continue;
    pending_.completions.push_back({{outgoing->token, Errc::peer_gone}, outgoing->link, outgoing->source});
  }
}

void Core::fail_endpoint(std::uint64_t nonce) {
  const std::shared_ptr<Endpoint> endpoint = remove_endpoint(nonce);
  if (!endpoint) return;
  received_fragments_.erase(nonce);
  failed_.push_back(endpoint);
  if (endpoint->needs_handshake && !endpoint->hello_sent) --unsent_hellos_;
  if (endpoint->wires_up) remove_rdma_endpoint();
  fail_held(*endpoint, nullptr);
  endpoint->keys.clear();
  if (!endpoint->detects_failures) abort([&](const LinkState& link) { return link.endpoint == endpoint; });
}

void Core::broken(Endpoint& endpoint) {
  if (!endpoint.failed) fail_endpoint(endpoint.nonce);
  endpoint.broken = true;
}

void Core::force_close(ucp_ep_h endpoint) {
  ucp_request_param_t params{};
  params.op_attr_mask = UCP_OP_ATTR_FIELD_FLAGS;
  params.flags = UCP_EP_CLOSE_FLAG_FORCE;
  void* request = api().ucp_ep_close_nbx(endpoint, &params);
  if (UCS_PTR_IS_PTR(request)) requests_.push_back(request);
}

void Core::sweep_requests() {
  std::erase_if(requests_, [](void* request) {
    if (api().ucp_request_check_status(request) == UCS_INPROGRESS) return false;
    api().ucp_request_free(request);
    return true;
  });
}

void Core::sweep_failures() {
  // An endpoint without error handling cannot be closed after its peer exits; UCX destroys it with the
  // worker. An endpoint in its wire-up is never closed, see Endpoint.
  std::erase_if(failed_, [&](const std::shared_ptr<Endpoint>& endpoint) {
    if (!endpoint->detects_failures || endpoint->handle == nullptr || endpoint->is_wiring()) return false;
    // Closing a TCP endpoint whose socket is still connected can abort UCX 1.13 (tcp_cm.c, ON_MATCH_CTX).
    if (endpoint->over_tcp() && !endpoint->broken) return false;
    force_close(std::exchange(endpoint->handle, nullptr));
    return true;
  });
}

void Core::sweep_closing() {
  std::erase_if(closing_, [&](Closing& closing) {
    if (closing.link->puts == 0) return true;
    if (closing.polls_left > 0) {
      --closing.polls_left;
      return false;
    }
    fail_held(*closing.link->endpoint, closing.link.get());
    if (!closing.link->endpoint->fails_pending_sends())
      abort([&](const LinkState& link) { return &link == closing.link.get(); });
    return true;
  });
}

void Core::poll(FabricEvents* events) {
  if (worker_ == nullptr) return;
  for (int i = 0; i < kProgressMax && api().ucp_worker_progress(worker_) != 0; ++i) {
    blocked_sleep_ns_ = 0;
    if (!pending_.empty()) break;  // over TCP, checking for more events costs a system call
  }
  const bool checks_peers = std::exchange(slept_, false) || ++polls_ % kPollsPerProcessCheck == 0;
  if (checks_peers)
    for (const std::uint64_t nonce : waiter_.take_exited()) fail_endpoint(nonce);
  sweep_failures();
  advance_connections();
  if (checks_peers && rdma_endpoints_ > 0) check_rdma_endpoints();  // a hello that has arrived is in time
  sweep_closing();
  sweep_requests();
  pending_.flush_events(events);
}

bool Core::arm() {
  if (worker_ == nullptr || !pending_.empty()) return false;
  if (api().ucp_worker_arm(worker_) != UCS_OK) return false;
  // Verbs only promise an event for completions that arrive after their queue is armed, and UCX does not look
  // for those that have arrived since the last poll.
  if (api().ucp_worker_progress(worker_) != 0 || !pending_.empty()) return false;
  // Over shared memory, UCX's descriptor does not report that a full queue has room again, because the
  // receiver does not know that the sender sleeps. While messages wait, sleeps are therefore short.
  // Not every transport reports the completion of a write either.
  const bool blocked = waiting_for_room_ > 0 || unsent_hellos_ > 0 || writes_ > 0 || must_poll_;
  const long longest = must_poll_ ? kPollingSleepMaxNs : kBlockedSleepMaxNs;
  if (blocked) blocked_sleep_ns_ = std::clamp(2 * blocked_sleep_ns_, kBlockedSleepMinNs, longest);
  waiter_.wake_after(blocked ? blocked_sleep_ns_ : 0);
  slept_ = true;
  return true;
}

std::optional<std::chrono::milliseconds> Core::idle_poll_after() const {
  if (!uses_rdma_ && !options_.writes_over_tcp) return std::nullopt;
  return options_.idle_poll_after;
}

// Drives UCX for as long as it has events, up to a limit.
void Core::make_progress() {
  for (int i = 0; i < kProgressMax; ++i)
    if (api().ucp_worker_progress(worker_) == 0) return;
}

// Drives UCX until done() returns true. Returns false after `rounds` waits of up to 1 ms.
template <class Done>
bool Core::progress_until(int rounds, Done&& done) {
  for (int round = 0;; ++round) {
    make_progress();
    sweep_requests();
    if (done()) return true;
    if (round >= rounds) return false;
    const bool armed = api().ucp_worker_arm(worker_) == UCS_OK;
    pollfd descriptor{worker_fd_, POLLIN, 0};
    (void)::poll(&descriptor, armed ? 1 : 0, 1);
  }
}

// True if the worker can be armed, which means that no message is waiting for shared-memory queue space.
bool Core::is_quiescent() { return api().ucp_worker_arm(worker_) == UCS_OK; }

bool Core::any_wiring() const {
  return std::ranges::any_of(endpoints_, [](const auto& one) { return one.second->is_wiring(); });
}

// Tells the peers about the shutdown, and waits for a bounded time until all accepted messages have left.
void Core::flush_endpoints() {
  // Handle pending bye messages, and wait for writes and for connections that are still opening. A very
  // recent hello from a local peer may be missed, because UCX polls an unconnected interface only after its
  // async thread wakes. That peer detects the shutdown when this process exits.
  (void)progress_until(kFlushRounds, [&] {
    sweep_failures();
    advance_connections();
    return all_sent() && !any_wiring();
  });
  // Iterate over copies, because each call may detect a failure and remove its endpoint.
  for (const auto& [nonce, endpoint] : std::unordered_map(endpoints_))
    if (!endpoint->detects_failures || (endpoint->wires_up && endpoint->is_open()))
      send_control(Kind::bye, *endpoint, 0);

  const auto flush = [&](ucp_ep_h endpoint) {
    ucp_request_param_t params{};
    void* request = api().ucp_ep_flush_nbx(endpoint, &params);
    if (UCS_PTR_IS_PTR(request)) requests_.push_back(request);
  };
  for (const auto& [nonce, endpoint] : std::unordered_map(endpoints_))
    if (!endpoint->failed && endpoint->is_open() && endpoint->used) flush(endpoint->handle);
  (void)progress_until(kFlushRounds, [&] {
    advance_connections();
    return requests_.empty() && all_sent();
  });
  sweep_failures();
}

// Closes the endpoints that can be closed. Returns whether it is safe to destroy the worker.
bool Core::close_endpoints() {
  bool quiescent = progress_until(kQuiesceRounds, [&] { return is_quiescent(); });
  for (const auto& [nonce, endpoint] : std::unordered_map(endpoints_)) {
    if (endpoint->is_wiring()) {
      quiescent = false;
    } else if (endpoint->detects_failures && !endpoint->failed) {
      force_close(std::exchange(endpoint->handle, nullptr));
    }
  }
  for (const auto& endpoint : failed_)
    if (endpoint->is_wiring()) quiescent = false;
  for (void* request : requests_) api().ucp_request_free(request);
  requests_.clear();
  return quiescent;
}

void Core::release_worker(bool may_destroy) {
  if (may_destroy) {
    // Destroy the worker immediately. If UCX made more progress, it would answer wire-up requests on new
    // endpoints, and these replies would wait for a connection (see Endpoint).
    release_keys();
    api().ucp_worker_destroy(worker_);
  } else {
    // UCX holds messages for a peer that is dead or does not receive. Destroying a worker that holds a
    // wire-up reply aborts the process (UCX 1.13.1, ucp_worker_destroy: "got REP message"). This worker is
    // therefore leaked: without progress it runs no callbacks, and its sockets and queues end with the
    // process.
    make_progress();  // lets pending endpoint closes finish
    release_keys();
    context_->abandoned = true;
  }
  worker_ = nullptr;
}

void Core::shutdown() {
  if (worker_ == nullptr) return;
  flush_endpoints();
  const bool may_destroy_worker = close_endpoints();
  release_worker(may_destroy_worker);

  for (const auto& [id, link] : links_) link->down = true;
  abort([](const LinkState&) { return true; });
  pending_.discard_completions();
  outgoing_.clear();
  spare_.clear();
  retired_.clear();
  probe_.reset();
  links_.clear();
  closing_.clear();
  endpoints_.clear();
  failed_.clear();
}

}  // namespace gossamer::ucx
