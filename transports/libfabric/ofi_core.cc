#include "transports/libfabric/ofi_core.h"

#include <poll.h>
#include <rdma/fi_cm.h>
#include <rdma/fi_errno.h>
#include <rdma/fi_rma.h>
#include <sys/mman.h>
#include <sys/socket.h>

#include <algorithm>
#include <array>
#include <cstdlib>
#include <cstring>
#include <set>
#include <thread>

#include "base/interfaces.h"
#include "base/serial.h"
#include "transports/common/core_fabric.h"
#include "transports/common/registration.h"

namespace gossamer::ofi {
namespace {

// Number of posted receive buffers. Further messages are queued by the provider or the sender.
constexpr std::size_t kReceives = 128;
constexpr std::size_t kBodyMax = 8 << 10;  // below the providers' eager threshold
constexpr std::size_t kMessageOverhead = sizeof(wire::Header) + kNotificationSizeMax;
constexpr std::size_t kNameMax = 512;
// Number of destroyed regions that stay registered, so that late writes are harmless. A rejected write would
// affect more than one link: in libfabric 1.17, tcp resets the connection and shm hangs.
constexpr std::size_t kRetired = 256;
// These bound the flush at shutdown.
constexpr int kFlushRounds = 50;
constexpr int kFlushIntervalMs = 4;
constexpr int kDrainPollsMax = 1024;
constexpr int kDrainIdlePolls = 32;
constexpr long kSleepMinNs = 50'000;  // initial sleep; doubles while idle
constexpr long kSleepMaxNs = 10'000'000;
constexpr unsigned kEmptyWakesMax = 64;
constexpr unsigned kShortSleepsMax = 256;
constexpr long kSleepMaxUnwatchedNs = 5'000'000;
constexpr long kSleepMaxPollingNs = 1'000'000;  // for providers that must be polled

// These are missing from the headers of libfabric 1.17.
constexpr int kCudaApiPermitted = 10;                      // FI_OPT_CUDA_API_PERMITTED
constexpr std::uint64_t kDmabuf = std::uint64_t{1} << 40;  // FI_MR_DMABUF
struct DmabufRange {                                       // fi_mr_dmabuf
  int file;
  std::uint64_t offset;
  std::size_t size;
  void* base;
};

// Posts a write on an idle rail, and waits until it is delivered. Returns 0 or a libfabric error code.
long write_and_wait(const Rail& rail, const fi_msg_rma& write) {
  const auto deadline = std::chrono::steady_clock::now() + std::chrono::seconds(10);
  bool posted = false;
  while (std::chrono::steady_clock::now() < deadline) {
    if (!posted) {  // the provider may have to connect first
      const ssize_t error = fi_writemsg(rail.endpoint.get(), &write, FI_COMPLETION | FI_DELIVERY_COMPLETE);
      if (error != 0 && error != -FI_EAGAIN) return error;
      posted = error == 0;
    }
    fi_cq_msg_entry completion{};
    const ssize_t read = fi_cq_read(rail.completions.get(), &completion, 1);
    if (read == 1) return 0;
    if (Extended<fi_cq_err_entry> entry; read == -FI_EAVAIL)
      return fi_cq_readerr(rail.completions.get(), &entry.fields, 0) == 1 ? entry.fields.err : read;
    if (read != -FI_EAGAIN) return read;
    std::this_thread::sleep_for(std::chrono::nanoseconds(kSleepMinNs));
  }
  return -FI_ETIMEDOUT;
}

}  // namespace

Core::Core(OfiOptions options, Provider selected, const std::string& staging_cause)
    : CoreState(std::move(options)), provider_(std::move(selected)) {
  if (!staging_cause.empty()) staging_cause_ = staging_cause;
}

Core::~Core() { shutdown(); }

Result<std::shared_ptr<Core>> Core::make(const OfiOptions& options) {
  const auto open = [&](Result<Provider> selected,
                        const std::string& cause) -> Result<std::shared_ptr<Core>> {
    GOSSAMER_TRY(selected);
    std::shared_ptr<Core> core(new Core(options, std::move(*selected), cause));
    GOSSAMER_TRY(core->open());
    return core;
  };
  GOSSAMER_TRY_ASSIGN(Provider for_host, select_provider(options, false));
  if (!options.device.allows_direct()) return open(std::move(for_host), "");
  // Another provider with device support, such as shm, would not reach the same peers.
  OfiOptions same = options;
  same.provider = for_host.name();
  auto direct = open(select_provider(same, true), "");
  if (direct) return direct;
  if (options.device.is_direct()) return cannot_be_direct(direct.error().message);
  return open(std::move(for_host), direct.error().message);
}

Result<> Core::open_rail(fi_info& info, Rail& rail) {
  const auto check = [&](const char* what, int error) -> Result<> {
    if (error == 0) return {};
    return fail(Errc::unsupported, format_error("libfabric provider " + provider_.name() + " failed in " +
                                                    what + " on " + adapter_of(info),
                                                error));
  };
  fid_fabric* fabric = nullptr;
  GOSSAMER_TRY(check("fi_fabric", fi_fabric(info.fabric_attr, &fabric, nullptr)));
  rail.domain->fabric.reset(fabric);
  fid_domain* domain = nullptr;
  GOSSAMER_TRY(check("fi_domain", fi_domain(fabric, &info, &domain, nullptr)));
  rail.domain->domain.reset(domain);
  fid_av* addresses = nullptr;
  fi_av_attr table{};
  table.type = info.domain_attr->av_type == FI_AV_MAP ? FI_AV_MAP : FI_AV_TABLE;
  GOSSAMER_TRY(check("fi_av_open", fi_av_open(domain, &table, &addresses, nullptr)));
  rail.addresses.reset(addresses);
  GOSSAMER_TRY(open_queue(rail));

  fid_ep* endpoint = nullptr;
  GOSSAMER_TRY(check("fi_endpoint", fi_endpoint(domain, &info, &endpoint, nullptr)));
  rail.endpoint.reset(endpoint);
  GOSSAMER_TRY(check("fi_ep_bind (address vector)", fi_ep_bind(endpoint, &addresses->fid, 0)));
  GOSSAMER_TRY(check("fi_ep_bind (completion queue)",
                     fi_ep_bind(endpoint, &rail.completions->fid, FI_TRANSMIT | FI_RECV)));
  // Without GPUDirect RDMA, EFA accepts device memory and copies it with blocking CUDA calls. Forbidding
  // those calls fails in that case.
  if (const bool permitted = false;
      accesses_device() && provider_.name() == "efa" && api_version() >= FI_VERSION(1, 18) &&
      fi_setopt(&endpoint->fid, FI_OPT_ENDPOINT, kCudaApiPermitted, &permitted, sizeof permitted) != 0)
    return fail(Errc::unsupported, "the EFA adapter " + adapter_of(info) + " has no GPUDirect RDMA access");
  const auto query_name = [&]() -> Result<std::string> {
    std::array<char, kNameMax> name{};
    std::size_t size = name.size();
    GOSSAMER_TRY(check("fi_getname", fi_getname(&endpoint->fid, name.data(), &size)));
    return std::string(name.data(), std::min(size, name.size()));
  };
  // An shm address contains the PID, so an existing file with this name was left by a killed process with the
  // same PID. libfabric would mistake it for a live endpoint.
  if (provider_.local_only)
    if (const auto name = query_name()) remove_stale_shm_file(*name);
  if (const Result<> enabled = check("fi_enable", fi_enable(endpoint)); !enabled)
    return fail(Errc::unsupported,
                enabled.error().message +
                    "; check ulimit -l and ulimit -n, and set FI_UNIVERSE_SIZE=16 for Soft-RoCE");
  GOSSAMER_TRY_ASSIGN(rail.name, query_name());
  return {};
}

Result<> Core::open() {
  const fi_info* const info = &provider_.info();
  GOSSAMER_TRY_ASSIGN(waiter_, Waiter::make());
  // From libfabric 2.5, EFA has a descriptor, but only blocking reads reset it, so it would stay readable.
  can_wait_ = provider_.name() != "efa";
  for (const Info& rail : provider_.rails) GOSSAMER_TRY(open_rail(*rail, rails_.emplace_back()));
  if (can_wait_) {
    for (const Rail& rail : rails_) GOSSAMER_TRY(waiter_.watch(rail.queue_fd));
  } else {
    GOSSAMER_TRY_ASSIGN(bell_, Doorbell::make());
    GOSSAMER_TRY(waiter_.watch(bell_->fd()));
  }

  GOSSAMER_TRY(choose_message_size());
  protocol_id_ = "libfabric " + ofi_version() + " " + provider_.name() + ", protocol " +
                 std::to_string(info->ep_attr->protocol) + "." +
                 std::to_string(info->ep_attr->protocol_version) + ", messages of " +
                 std::to_string(kMessageOverhead + body_max_) + " bytes";
  read_own_network();
  if (accesses_device()) GOSSAMER_TRY(check_device_support());
  GOSSAMER_TRY(post_all_receives());
  nonce_ = wire::new_nonce();
  machine_ = wire::this_machine();
  open_ = true;
  return {};
}

// Sets the largest body of a message and the largest write.
Result<> Core::choose_message_size() {
  const std::size_t inject_size = provider_.info().tx_attr->inject_size;
  const std::size_t message_size_max = provider_.info().ep_attr->max_msg_size;
  if (message_size_max <= kMessageOverhead)
    return fail(Errc::unsupported, "libfabric provider " + provider_.name() + " limits messages to " +
                                       std::to_string(message_size_max) +
                                       " bytes, which is too small; choose another transport.provider");
  body_max_ = std::min(kBodyMax, message_size_max - kMessageOverhead);
  // Messages up to the provider's inject size complete immediately, so use it as the limit if it leaves room
  // for data.
  if (inject_size >= 2 * kMessageOverhead) body_max_ = std::min(body_max_, inject_size - kMessageOverhead);
  chunk_ = message_size_max;
  return {};
}

// Records the IP address of the first rail, if the provider uses IP addresses.
void Core::read_own_network() {
  const std::uint32_t format = provider_.info().addr_format;
  if (format != FI_SOCKADDR_IN && format != FI_SOCKADDR_IN6 && format != FI_SOCKADDR) return;
  sockaddr_storage address{};
  const std::string& name = rails_.front().name;
  std::memcpy(&address, name.data(), std::min(name.size(), sizeof address));
  const NetworkAddress network = network_address(reinterpret_cast<const sockaddr*>(&address));
  own_network_ = network.text;
  provider_.loopback = network.loopback;
}

// Opens the completion queue, with a descriptor that reports arrivals if the provider has one. Otherwise
// local peers ring a doorbell, and arm() uses short sleeps.
Result<> Core::open_queue(Rail& rail) {
  fi_cq_attr attributes{};
  attributes.format = FI_CQ_FORMAT_MSG;
  attributes.size = provider_.info().tx_attr->size + std::max(provider_.info().rx_attr->size, kReceives);
  attributes.wait_obj = FI_WAIT_FD;
  fid_cq* queue = nullptr;
  if (can_wait_ && fi_cq_open(rail.domain->domain.get(), &attributes, &queue, nullptr) == 0) {
    rail.completions.reset(queue);
    // Some providers accept FI_WAIT_FD, but have no descriptor.
    if (fi_control(&queue->fid, FI_GETWAIT, &rail.queue_fd) == 0 && rail.queue_fd >= 0) return {};
    rail.completions.reset();
  }
  can_wait_ = false;
  attributes.wait_obj = FI_WAIT_NONE;
  if (const int error = fi_cq_open(rail.domain->domain.get(), &attributes, &queue, nullptr))
    return fail(Errc::unsupported, format_error("libfabric cannot open a completion queue", error));
  rail.completions.reset(queue);
  return {};
}

Result<> Core::post_all_receives() {
  const std::size_t count = std::min(kReceives, std::max<std::size_t>(provider_.info().rx_attr->size, 1));
  const std::size_t size = kMessageOverhead + body_max_;
  GOSSAMER_TRY_ASSIGN(receive_memory_, SharedMemory::create_unshared(count * size));
  std::byte* const bytes = receive_memory_.bytes().data();
  GOSSAMER_TRY_ASSIGN(receive_memory_registered_,
                      register_memory(rails_.front(), {bytes, count * size}, FI_RECV));
  for (std::size_t i = 0; i < count; ++i) {
    Operation& operation = *receives_.emplace_back(std::make_unique<Operation>());
    operation.bytes = bytes + i * size;
    operation.descriptor = receive_memory_registered_.descriptor();
    if (!post_receive(operation)) unposted_.push_back(&operation);
  }
  return {};
}

// Whether device memory is passed to the provider as a dma-buf, if the driver can export one.
bool Core::registers_dmabufs() const {
  // cxi exports the memory itself. Before libfabric 2.5, it ignores the flag and registers an empty range.
  if (api_version() < FI_VERSION(1, 20) || provider_.name() == "cxi") return false;
  const char* const setting = std::getenv("FI_HMEM_CUDA_USE_DMABUF");  // libfabric's own switch
  return setting == nullptr || !std::set<std::string>{"0", "false", "no", "off"}.contains(setting);
}

// Registers memory with the provider, unless it is for local access that needs no registration.
Result<Registration> Core::register_memory(Rail& rail, MemoryView memory, std::uint64_t access) {
  const int mode = provider_.info().domain_attr->mr_mode;
  const bool on_device = memory.kind != MemoryKind::host;
  if ((access & FI_REMOTE_WRITE) == 0 && (mode & FI_MR_LOCAL) == 0 && !on_device) return Registration();
  fid_mr* registered = nullptr;
  const auto attempt = [&](const void* range, std::uint64_t flags) {
    Extended<fi_mr_attr> attributes;
    attributes.fields.mr_iov = static_cast<const iovec*>(range);
    attributes.fields.iov_count = 1;
    attributes.fields.access = access;
    attributes.fields.requested_key = next_region_++;
    if (on_device) {
      attributes.fields.iface = FI_HMEM_CUDA;
      attributes.fields.device.cuda = options_.device.memory->device();
    }
    return fi_mr_regattr(rail.domain->domain.get(), &attributes.fields, flags, &registered);
  };
  int error = -FI_ENOSYS;
  if (on_device && registers_dmabufs())
    if (const auto exported = options_.device.memory->export_dmabuf(memory); exported.file) {
      const DmabufRange range{exported.file.number(), exported.offset, memory.size,
                              memory.data - exported.offset};
      error = attempt(&range, kDmabuf);
    }
  if (const iovec bytes{memory.data, memory.size}; error != 0) error = attempt(&bytes, 0);
  Registration owned{rail.domain, Owned<fid_mr>(error == 0 ? registered : nullptr)};
  if (error == 0 && (mode & FI_MR_ENDPOINT) != 0) {
    error = fi_mr_bind(registered, &rail.endpoint->fid, 0);
    if (error == 0) error = fi_mr_enable(registered);
  }
  if (error == 0) return owned;
  std::string remedy = on_device ? explain_missing_cuda() : "";
  if (remedy.empty()) remedy = registration_remedy(memory.kind);
  const std::string what = "libfabric provider " + provider_.name() + " cannot register " +
                           std::to_string(memory.size) + " bytes" + (on_device ? " of device memory" : "");
  return fail(Errc::io, format_error(what, error) + "; " + remedy);
}

Result<> Core::register_region(RegionState& region) {
  std::uint64_t access = FI_SEND | FI_WRITE;
  if (provider_.writes) access |= FI_REMOTE_WRITE;
  for (Rail& rail : rails_) {
    GOSSAMER_TRY_ASSIGN(region.registered.emplace_back(), register_memory(rail, region.memory, access));
  }
  return {};
}

// A provider may claim support (FI_HMEM) although this libfabric was not built for this kind of device, and
// may even register memory that the adapter cannot reach.
Result<> Core::check_device_support() {
  for (std::size_t rail = 0; rail < rails_.size(); ++rail) GOSSAMER_TRY(check_device_writes(rail));
  return {};
}

// Lets an adapter copy the first half of some device memory to the second, and compares the two.
Result<> Core::check_device_writes(std::size_t rail_index) {
  constexpr std::size_t kSize = 64 << 10;  // too large for a provider to send inline
  Rail& rail = rails_[rail_index];
  GOSSAMER_TRY_ASSIGN(const auto probe, new_region(2 * kSize, MemoryKind::cuda));
  auto registered = register_memory(rail, probe->memory, FI_SEND | FI_WRITE | FI_REMOTE_WRITE);
  if (!registered) return fail(Errc::unsupported, registered.error().message);
  if (provider_.local_only) return {};  // it uses CUDA IPC, which does not work within one process

  const auto unusable = [&](const std::string& cause) {
    return fail(Errc::unsupported,
                "a test write to device memory through " + adapter_of(*provider_.rails[rail_index]) +
                    " failed (" + cause +
                    "; check the GPUDirect RDMA drivers, or try FI_HMEM_CUDA_USE_DMABUF=0)");
  };
  DeviceMemory& device = *probe->device;
  std::vector<std::byte> sent(kSize);
  std::vector<std::byte> arrived(kSize);
  for (std::size_t i = 0; i < kSize; ++i) sent[i] = static_cast<std::byte>(1 + i % 251);
  GOSSAMER_TRY(device.copy(sent.data(), probe->memory.data, kSize));

  fi_addr_t self = FI_ADDR_NOTAVAIL;
  if (fi_av_insert(rail.addresses.get(), rail.name.data(), 1, &self, 0, nullptr) != 1)
    return unusable("the adapter cannot address itself");
  const int mode = provider_.info().domain_attr->mr_mode;
  const std::uint64_t base =
      (mode & FI_MR_VIRT_ADDR) != 0 ? reinterpret_cast<std::uintptr_t>(probe->memory.data) : 0;
  const iovec from{probe->memory.data, kSize};
  const fi_rma_iov to{base + kSize, kSize, fi_mr_key(registered->region.get())};
  void* descriptor = registered->descriptor();
  fi_context2 context{};
  const fi_msg_rma write{&from, &descriptor, 1, self, &to, 1, &context, 0};
  if (const long error = write_and_wait(rail, write)) {
    // The write may still be in flight, and must end before its memory is freed. See close_rails() for
    // the order.
    if ((mode & FI_MR_ENDPOINT) != 0) registered->region.reset();
    rail.endpoint.reset();
    return unusable(format_error("fi_writemsg", error));
  }

  GOSSAMER_TRY(device.flush_remote_writes());
  GOSSAMER_TRY(device.copy(probe->memory.data + kSize, arrived.data(), kSize));
  if (arrived != sent) return unusable("the data did not arrive");
  return {};
}

Result<std::shared_ptr<RegionState>> Core::allocate(std::size_t size, MemoryKind kind) {
  if (!open_) return fail(Errc::peer_gone, "this fabric has been shut down");
  GOSSAMER_TRY_ASSIGN(auto region, new_region(size, kind));
  if (size > 0 && region->device && !accesses_device() && provider_.writes)
    region->shadow = new_shadow(*region);
  if (size > 0 && (!region->exposed().device || accesses_device()))
    GOSSAMER_TRY(register_region(region->exposed()));
  regions_.emplace(region->id, region);
  return region;
}

void Core::retire(const std::shared_ptr<RegionState>& region) {
  regions_.erase(region->id);
  if (!open_ || !provider_.writes) return;
  const bool pinned = (provider_.info().domain_attr->mr_mode & FI_MR_ALLOCATED) != 0 || region->device;
  // Free the pages now unless the provider pins them. Zero-copy readers keep their own mappings.
  if (!pinned) region->shared.stop_sharing();
  const std::size_t kept_regions = pinned ? kRetiredPinned : kRetired;
  keep_registered(region->shadow ? region->shadow : region, kept_regions);
}

wire::RegionKey Core::key(const RegionState& region) const {
  wire::RegionKey key = CoreState::key(region);
  if (!provider_.writes) return key;
  for (const Registration& rail : region.exposed().registered)
    key.rma_keys[key.rails++] = fi_mr_key(rail.region.get());
  if ((provider_.info().domain_attr->mr_mode & FI_MR_VIRT_ADDR) != 0)
    key.rma_base = reinterpret_cast<std::uintptr_t>(region.exposed().memory.data);
  return key;
}

FabricRoute Core::route(const Endpoint& endpoint) const {
  FabricRoute route{.transport = provider_.name(),
                    .one_sided = provider_.writes && endpoint.accepts_writes,
                    .staging_cause = staging_cause_};
  for (std::size_t i = 0; !provider_.local_only && i < endpoint.addresses.size(); ++i)
    route.adapters.push_back(adapter_of(*provider_.rails[i]));
  route.direct = accesses_device() && route.one_sided && endpoint.accesses_device;
  if (accesses_device() && !route.direct)
    route.staging_cause = "the peer's libfabric cannot access its device memory";
  return route;
}

std::string Core::address(std::string shm_address) const {
  if (!open_) return {};
  Writer endpoint;
  endpoint.text(rails_.front().name);
  endpoint.put(static_cast<std::uint8_t>(rails_.size()));
  for (const Rail& rail : std::span(rails_).subspan(1)) endpoint.text(rail.name);
  endpoint.put<std::uint8_t>(accesses_device());
  endpoint.put<std::uint8_t>(bell_.has_value());
  if (bell_) {
    const DoorbellHandle handle = bell_->handle();
    endpoint.array(std::span(&handle, 1));
  }
  const auto bytes = endpoint.view();
  return wire::pack({.nonce = nonce_,
                     .machine = machine_,
                     .network = provider_.loopback ? wire::this_network() : 0,
                     .process = wire::this_process(),
                     .protocol_id = protocol_id_,
                     .endpoint = {reinterpret_cast<const char*>(bytes.data()), bytes.size()},
                     .shm_address = std::move(shm_address)});
}

std::string Core::tcp_fallback_cause() const {
  return explain_socket_provider(provider_.name(), ofi_providers());
}

std::string Core::description() const {
  std::string text = protocol_id_;
  for (const Info& rail : provider_.rails)
    text += std::string(", domain ") + (rail->domain_attr->name != nullptr ? rail->domain_attr->name : "?");
  if (!own_network_.empty())
    text += "; advertises " + own_network_ + (provider_.loopback ? " (loopback: this host only)" : "");
  if (provider_.writes) {
    text += "; large puts use one-sided writes, with the notification sent ";
    text += provider_.ordered ? "immediately" : "after delivery";
  } else {
    text += "; puts use messages";
  }
  if (!connect_error_.empty()) text += " (last connection error: " + connect_error_ + ")";
  text += device_text();
  if (can_wait_) return text + "; waits on the provider's descriptor";
  if (provider_.local_only) return text + "; waits on a doorbell";
  return text + "; polls at least once per millisecond";
}

bool Core::has_blocked_work() const {
  return queued_ > 0 || !closing_.empty() || !unposted_.empty() || !early_.empty() ||
         (!can_wait_ && in_flight_ > abandoned_);
}

void Core::poll(FabricEvents* events) {
  if (!open_) return;
  const bool slept = std::exchange(slept_, false);
  if (slept && bell_) bell_->awake();
  if (progress() > 0) {
    sleep_ns_ = 0;
    empty_wakes_ = 0;
    watch_queue_fd(true);
  } else if (slept) {
    ++empty_wakes_;
  }
  if (slept || ++polls_ % kPollsPerProcessCheck == 0) check_processes();
  post_queued();
  sweep_closing();
  pending_.flush_events(events);
}

bool Core::arm() {
  if (!open_ || !pending_.empty()) return false;
  if (bell_) {
    bell_->will_sleep();
    if (progress() > 0 || !pending_.empty()) {  // something arrived before will_sleep()
      bell_->awake();
      return false;
    }
  } else {
    for (const Rail& rail : rails_)
      if (fid* queue = &rail.completions->fid; fi_trywait(rail.domain->fabric.get(), &queue, 1) != FI_SUCCESS)
        return false;
  }
  set_wake_up_timer();
  slept_ = true;
  return true;
}

// Limits the next sleep if an event could fail to end it.
void Core::set_wake_up_timer() {
  // Some descriptors stay readable with nothing to read (the net provider in libfabric 1.17). Replace such a
  // descriptor with short sleeps until the next event. Delay the backoff, because a large transfer also
  // causes many empty wake-ups.
  const bool unwatched = can_wait_ && empty_wakes_ >= kEmptyWakesMax;
  if (unwatched) watch_queue_fd(false);
  const bool must_poll = !can_wait_ && !provider_.local_only;
  if (!unwatched && !must_poll && !has_blocked_work()) return waiter_.wake_after(0);

  long longest = kSleepMaxNs;
  if (unwatched) longest = kSleepMaxUnwatchedNs;
  if (must_poll) longest = kSleepMaxPollingNs;
  // A network without a descriptor is polled at the shortest interval for as long as a round is active.
  if ((unwatched || must_poll) && empty_wakes_ < kEmptyWakesMax + kShortSleepsMax) {
    sleep_ns_ = kSleepMinNs;
  } else {
    sleep_ns_ = std::clamp(2 * sleep_ns_, kSleepMinNs, longest);
  }
  waiter_.wake_after(sleep_ns_);
}

void Core::watch_queue_fd(bool watched) {
  if (!can_wait_ || watched != ignores_queue_fd_) return;
  ignores_queue_fd_ = !watched;
  for (const Rail& rail : rails_) {
    waiter_.unwatch(rail.queue_fd);
    if (watched && !waiter_.watch(rail.queue_fd)) ignores_queue_fd_ = true;  // keep using short sleeps
  }
}

// Tells the peers about the shutdown, and waits for a bounded time until all accepted messages have left.
void Core::flush_endpoints() {
  std::vector<std::shared_ptr<Endpoint>> all;
  for (const auto& [nonce, endpoint] : endpoints_) all.push_back(endpoint);
  (void)progress();  // handle bye messages received since the last poll
  check_processes();
  for (const auto& endpoint : all)
    if (!endpoint->failed) (void)send(prepare(endpoint, {.kind = wire::Kind::bye}, {}));
  if (bell_) bell_->close();
  for (int round = 0; round < kFlushRounds; ++round) {
    (void)progress();
    post_queued();
    check_processes();
    sweep_closing();
    if (queued_ == 0 && in_flight_ <= abandoned_) break;
    pollfd none{-1, 0, 0};
    (void)::poll(&none, 1, kFlushIntervalMs);
  }
  // Closing a socket that has unread data resets it, and the peer's provider may then discard the bye. One
  // poll reads only a part of that data, and need not report it.
  int idle_polls = 0;
  for (int polls = 0; polls < kDrainPollsMax && idle_polls < kDrainIdlePolls; ++polls) {
    ++idle_polls;
    if (progress() > 0) idle_polls = 0;
  }
}

void Core::close_rails() {
  const auto deregister = [&] {
    for (const auto& [id, region] : regions_) region->exposed().registered.clear();
    for (const auto& region : retired_) region->registered.clear();
    for (const auto& outgoing : outgoing_)
      if (outgoing->source) outgoing->source->exposed().registered.clear();
    receive_memory_registered_.region.reset();
    for (Slab& slab : slabs_) slab.registered.region.reset();
  };
  // Registrations that are bound to the endpoint are closed before it, all others after it.
  if ((provider_.info().domain_attr->mr_mode & FI_MR_ENDPOINT) != 0) deregister();
  for (Rail& rail : rails_) rail.endpoint.reset();
  deregister();
  rails_.clear();
}

void Core::shutdown() {
  if (!open_) return;
  flush_endpoints();
  open_ = false;
  close_rails();

  for (const auto& [id, link] : links_) link->down = true;
  pending_.discard_completions();
  for (const auto& outgoing : outgoing_)
    if (outgoing->source && outgoing->is_put() && !outgoing->abandoned) --outgoing->source->pending_puts;
  closing_.clear();
  early_.clear();
  links_.clear();
  endpoints_.clear();
  retired_.clear();
  regions_.clear();
  outgoing_.clear();
  spare_.clear();
  slabs_.clear();
}

}  // namespace gossamer::ofi

namespace gossamer {

Result<std::unique_ptr<Fabric>> make_ofi(const OfiOptions& options) {
  const DeviceScope scope(options.device);
  GOSSAMER_TRY_ASSIGN(auto core, ofi::Core::make(options));
  return CoreFabric<ofi::Core>::make(std::move(core));
}

}  // namespace gossamer
