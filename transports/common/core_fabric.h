// The Fabric implementation shared by the TCP, UCX and libfabric backends. Internal.
//
// CoreFabric validates each request and routes it either through the network library (the Core) or, for peers
// on the same host, through shared memory (see shm_transport.h). Device memory that the route cannot access
// is staged (see stager.h).
//
// A Core provides the member functions used below, and these types:
// - RegionState and LinkState: see core_state.h.
// - RemoteState: a region on a remote peer.
//
// The fabric and its links, targets and regions share ownership of the Core, so they may outlive each other.
// Core::shutdown() stops all communication; the library makes no progress afterwards.
#pragma once

#include <algorithm>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <string_view>
#include <typeinfo>
#include <utility>

#include "base/check.h"
#include "transports/common/core_state.h"
#include "transports/common/idle_poller.h"
#include "transports/common/shared_memory.h"
#include "transports/common/shm_transport.h"
#include "transports/common/stager.h"
#include "transports/common/wire.h"
#include "transports/fabric.h"

namespace gossamer {

template <class Core>
class CoreFabric final : public Fabric {
  using RegionState = typename Core::RegionState;
  using LinkState = typename Core::LinkState;
  using RemoteState = typename Core::RemoteState;

  // Shared by a fabric and its regions and links.
  struct Shared {
    std::shared_ptr<Core> core;
    std::shared_ptr<ShmTransport> shm;  // null if all puts go through the library
    std::shared_ptr<Stager> stager;     // null if there is no device
    std::shared_ptr<std::mutex> mutex;  // set if there is an IdlePoller, but no stager with its own mutex

    // Hold the result while using any member. The threads of the stager and the IdlePoller use them too.
    std::unique_lock<std::mutex> lock() const {
      if (stager) return stager->lock();
      return mutex ? std::unique_lock(*mutex) : std::unique_lock<std::mutex>();
    }
  };

  class CoreRegion final : public Region {
   public:
    CoreRegion(Shared shared, std::shared_ptr<RegionState> state)
        : shared_(std::move(shared)), state_(std::move(state)) {
      if (shared_.shm && (!state_->device || !state_->shared.bytes().empty()))
        shared_.shm->add_region(state_->id, state_->memory, state_->device ? state_.get() : nullptr);
    }
    ~CoreRegion() override {
      const auto lock = shared_.lock();
      if (state_->device) shared_.stager->flush();
      GOSSAMER_CHECK(state_->pending_puts == 0, "region destroyed while a put from it is in flight");
      if (shared_.shm) shared_.shm->remove_region(state_->id);
      const DeviceScope scope = shared_.core->select_device();
      shared_.core->retire(std::exchange(state_, nullptr));
    }

    MemoryView memory() const override { return state_->memory; }
    RemoteRegion remote() const override {
      const auto lock = shared_.lock();
      const wire::RegionKey key = shared_.core->key(*state_);
      return {wire::pack(key), key.address, key.size};
    }
    const std::shared_ptr<RegionState>& state() const { return state_; }
    const Core* core() const { return shared_.core.get(); }

   private:
    Shared shared_;
    std::shared_ptr<RegionState> state_;
  };

  class CoreMapping final : public Mapping {
   public:
    explicit CoreMapping(SharedMemory memory) : memory_(std::move(memory)) {}
    std::span<const std::byte> bytes() const override { return memory_.bytes(); }

   private:
    SharedMemory memory_;
  };

  class CoreLink;

  // A peer's region, accessed either through shared memory or through the library. A staged put may outlive
  // its Target, and shares this with it.
  struct Destination {
    wire::RegionKey key;
    SharedMemory mapped;
    std::optional<RemoteState> remote;         // set if puts use the library
    std::optional<std::shared_ptr<void>> pin;  // of `mapped`, from the first download on
  };

  class CoreTarget final : public Target {
   public:
    CoreTarget(CoreLink& link, Destination destination)
        : link_(link), destination_(std::make_shared<Destination>(std::move(destination))) {
      ++link_.targets_;
    }
    ~CoreTarget() override { --link_.targets_; }

    std::uint64_t size() const override { return destination_->key.size; }
    bool mapped() const override { return !destination_->remote && !destination_->key.on_device; }
    const CoreLink* link() const { return &link_; }
    const std::shared_ptr<Destination>& destination() const { return destination_; }

   private:
    CoreLink& link_;
    std::shared_ptr<Destination> destination_;
  };

  // A link to a local peer uses its ring. It falls back to the library for device memory that the library can
  // access, and if mapping fails. All other links use only the library.
  class CoreLink final : public Link {
   public:
    // Exactly one of `shm_link` and `library` is set. A local link connects through the library on demand.
    CoreLink(Shared shared, wire::Address address, std::shared_ptr<ShmTransport::LinkState> shm_link,
             std::shared_ptr<LinkState> library)
        : shared_(std::move(shared)),
          address_(std::move(address)),
          shm_link_(std::move(shm_link)),
          library_(std::move(library)) {}
    ~CoreLink() override {
      GOSSAMER_CHECK(targets_ == 0, "a link was destroyed before its targets");
      const auto lock = shared_.lock();
      if (shared_.stager) shared_.stager->forget(this);
      if (shm_link_) shared_.shm->forget(shm_link_);
      if (library_) shared_.core->forget(library_);
    }

    Result<std::unique_ptr<Target>> open(const RemoteRegion& remote) override {
      const auto gone = [] {
        return fail(Errc::peer_gone, "cannot open the region: the peer has disconnected");
      };
      const auto lock = shared_.lock();
      if (down()) return gone();
      GOSSAMER_TRY_ASSIGN(const wire::RegionKey key, wire::check_key(remote, address_.nonce));
      const bool must_be_direct = key.on_device && shared_.core->options().device.is_direct();
      if (shm_link_ && key.memory.size != 0 && !must_be_direct) {
        SharedMemory mapped = shared_.shm->map(key);
        if (!mapped.bytes().empty()) {
          FabricRoute route{.transport = "shared memory"};
          if (key.on_device) route.staging_cause = shared_.core->staging_cause();
          shared_.core->routes().insert(route);
          return std::make_unique<CoreTarget>(*this, Destination{.key = key, .mapped = std::move(mapped)});
        }
      }
      if (!library_) {
        const DeviceScope scope = shared_.core->select_device();
        GOSSAMER_TRY_ASSIGN(library_, shared_.core->connect(address_, id()));
      }
      if (library_->down) return gone();
      const FabricRoute route = shared_.core->route(*library_->endpoint);
      if (shared_.core->options().device.is_direct() && !route.direct)
        return cannot_be_direct(route.staging_cause);
      shared_.core->routes().insert(route);
      return std::make_unique<CoreTarget>(
          *this, Destination{.key = key, .remote = shared_.core->open_remote(*library_, key)});
    }

    Result<std::unique_ptr<Mapping>> map(const RemoteRegion& remote) override {
      const auto lock = shared_.lock();
      if (down()) return fail(Errc::peer_gone, "cannot map the region: the peer has disconnected");
      GOSSAMER_TRY_ASSIGN(const wire::RegionKey key, wire::check_key(remote, address_.nonce));
      if (!shm_link_)
        return fail(Errc::unsupported,
                    "cannot map the region: the peer runs on another host or as another user");
      if (key.memory.size == 0 || key.on_device)
        return fail(Errc::unsupported, "cannot map the region: it is not in shared memory");
      if (key.memory.size != key.size)
        return fail(Errc::corrupt, "the region size does not match its shared-memory handle");
      GOSSAMER_TRY_ASSIGN(SharedMemory memory, SharedMemory::open(key.memory, SharedMemory::Access::read));
      return std::make_unique<CoreMapping>(std::move(memory));
    }

    Errc put(const Put& put) override {
      const CoreRegion* source = nullptr;
      const CoreTarget* target = nullptr;
      if (!downcast(put.source, &source) || !downcast(put.target, &target)) return Errc::invalid_argument;
      if (source && source->core() != shared_.core.get()) return Errc::invalid_argument;
      if (target && target->link() != this) return Errc::invalid_argument;
      if (!within_bounds(put)) return Errc::invalid_argument;
      const auto lock = shared_.lock();
      const Destination* const to = target ? target->destination().get() : nullptr;
      if (shared_.stager) {
        const bool by_library = uses_library(put, to);
        if (down() || (by_library && library_->down)) return Errc::peer_gone;
        const std::size_t sent = by_library ? library_->puts : shm_link_->puts;
        if (sent + shared_.stager->unsent(this) >= shared_.core->options().puts_in_flight_max)
          return Errc::would_block;
        if (put.size > 0 && source->state()->device)
          return put_from_device(put, source->state(), target->destination());
      }
      return send(put, source ? source->state() : nullptr, to, nullptr);
    }

    Errc notify(std::span<const std::byte> notification) override {
      if (notification.size() > kNotificationSizeMax) return Errc::invalid_argument;
      const auto lock = shared_.lock();
      if (shm_link_) return shared_.shm->notify(shm_link_, notification);
      return shared_.core->notify(library_, notification);
    }

    bool can_reset() const override { return !shm_link_; }
    std::uint32_t id() const override { return shm_link_ ? shm_link_->id : library_->id; }

   private:
    friend class CoreTarget;

    bool down() const { return shm_link_ ? shm_link_->down : library_->down; }

    bool uses_library(const Put& put, const Destination* to) const {
      return !shm_link_ || (put.size > 0 && to->remote);
    }

    // Passes a put to its backend. `staged` holds its data if that was downloaded.
    Errc send(const Put& put, const std::shared_ptr<RegionState>& source, const Destination* to,
              const std::shared_ptr<std::byte[]>& staged) {
      if (down()) return Errc::peer_gone;
      if (!uses_library(put, to)) {
        const std::byte* const data = data_of(put, source.get(), staged);
        if (!to) return shared_.shm->put(shm_link_, put, data, 0, {});
        return shared_.shm->put(shm_link_, put, data, to->key.region, to->mapped.bytes());
      }
      const RemoteState* const remote = to && to->remote ? &*to->remote : nullptr;
      const DeviceScope scope = shared_.core->select_device();
      return shared_.core->put(library_, put, source, remote, staged);
    }

    Staging staging_for(const Put& put, RegionState& source, const std::shared_ptr<Destination>& to) {
      if (uses_library(put, to.get())) {
        const DeviceScope scope = shared_.core->select_device();
        return shared_.core->staging_for(*library_, put, source, *to->remote);
      }
      if (ShmTransport::is_inline(put)) return source.device->staging_buffer(put.size);
      if (!to->pin) to->pin = source.device->pin(to->mapped.bytes());
      return std::shared_ptr<std::byte[]>(to, to->mapped.bytes().data() + put.target_offset);
    }

    Errc put_from_device(const Put& put, const std::shared_ptr<RegionState>& source,
                         const std::shared_ptr<Destination>& to) {
      const Staging staging = staging_for(put, *source, to);
      if (!staging) return staging.error().code;
      if (!*staging) return send(put, source, to.get(), nullptr);
      // This runs after the download, when the objects that `put` refers to may be gone.
      const auto send_staged = [this, put, source, to, staged = *staging,
                                notification = Notification(put.notification)] {
        Put own = put;
        own.source = nullptr;
        own.target = nullptr;
        own.notification = notification.bytes();
        return send(own, source, to.get(), staged);
      };
      return shared_.stager->download(source->memory.data + put.source_offset, staging->get(), put.size,
                                      {.link = this, .token = put.token, .send = send_staged});
    }

    // Downcasts the source or target of a put. Returns false if it belongs to another backend.
    template <class Kind, class Interface>
    static bool downcast(const Interface* given, const Kind** result) {
      if (given == nullptr) return true;
      if (typeid(*given) != typeid(Kind)) return false;
      *result = static_cast<const Kind*>(given);
      return true;
    }

    Shared shared_;
    wire::Address address_;
    std::shared_ptr<ShmTransport::LinkState> shm_link_;
    std::shared_ptr<LinkState> library_;
    std::size_t targets_ = 0;  // number of open targets
  };

 public:
  static Result<std::unique_ptr<Fabric>> make(std::shared_ptr<Core> core) {
    if (core->options().puts_in_flight_max == 0)
      return fail(Errc::invalid_argument,
                  "a " + std::string(Core::kName) + " fabric requires puts_in_flight_max to be at least 1");
    std::shared_ptr<ShmTransport> shm;
    if (core->uses_shared_memory()) {
      auto made = ShmTransport::make(core->nonce(), core->options().puts_in_flight_max);
      if (!made && made.error().code != Errc::unsupported) return Failure(made.error());
      if (made) {
        shm = std::move(*made);
        GOSSAMER_TRY(core->watch(shm->fd()));
      }
    }
    std::shared_ptr<Stager> stager;
    if (const auto& device = core->options().device.memory) {
      GOSSAMER_TRY_ASSIGN(stager, Stager::make(*device, core->uploads()));
      GOSSAMER_TRY(core->watch(stager->fd()));
    }
    const auto patience = core->idle_poll_after();
    const auto mutex = patience && !stager ? std::make_shared<std::mutex>() : nullptr;
    std::unique_ptr<CoreFabric> fabric(
        new CoreFabric({std::move(core), std::move(shm), std::move(stager), mutex}));
    if (patience) GOSSAMER_TRY(fabric->start_idle_poller(*patience));
    return std::unique_ptr<Fabric>(std::move(fabric));
  }
  ~CoreFabric() override {
    idle_poller_.reset();
    if (stager_) stager_->close();
    if (shm_) shm_->close();
    const DeviceScope scope = core_->select_device();
    core_->shutdown();
  }

  std::string_view name() const override { return Core::kName; }
  std::string description() const override {
    const auto lock = shared_.lock();
    const DeviceScope scope = core_->select_device();
    std::string text = core_->description();
    if (stager_ && !stager_->error().empty()) text += " (last device error: " + stager_->error() + ")";
    if (!shm_) return text;
    // The text before the first semicolon summarizes the transports in use.
    if (shm_->traffic().notifications_sent > 0)
      text = (core_->traffic().notifications_sent > 0 ? "shared memory and " : "shared memory; ") + text;
    text += "; peers on the same host use mapped memory and shared-memory rings";
    if (!shm_->device_error().empty()) text += " (last device error: " + shm_->device_error() + ")";
    if (!shm_->mapping_error().empty()) text += " (last mapping error: " + shm_->mapping_error() + ")";
    return text;
  }
  std::vector<FabricRoute> routes() const override {
    const auto lock = shared_.lock();
    return {core_->routes().begin(), core_->routes().end()};
  }
  std::string last_error() const override {
    const auto lock = shared_.lock();
    return stager_ && !stager_->error().empty() ? stager_->error() : core_->last_error();
  }
  std::string tcp_fallback_cause() const override {
    const auto lock = shared_.lock();
    const DeviceScope scope = core_->select_device();
    return core_->tcp_fallback_cause();
  }
  FabricLimits limits() const override {
    return {.put_size_max = std::size_t{1} << 40,
            .puts_in_flight_max = core_->options().puts_in_flight_max,
            .device_memory = core_->options().device.memory != nullptr,
            .reliable = true,
            .puts_need_polling = Core::kPutsNeedPolling};
  }
  Traffic traffic() const override {
    const auto lock = shared_.lock();
    Traffic total = core_->traffic();
    if (!shm_) return total;
    const Traffic& local = shm_->traffic();
    total.bytes_sent += local.bytes_sent;
    total.bytes_received += local.bytes_received;
    total.puts_sent += local.puts_sent;
    total.notifications_sent += local.notifications_sent;
    return total;
  }
  DeviceMemory* device() const override { return core_->options().device.memory.get(); }
  std::string address() const override {
    const auto lock = shared_.lock();
    const DeviceScope scope = core_->select_device();
    return core_->address(shm_ ? shm_->address() : std::string());
  }

  Result<std::unique_ptr<Region>> allocate(std::size_t size) override {
    return new_region(size, MemoryKind::host);
  }
  Result<std::unique_ptr<Region>> allocate_device(std::size_t size) override {
    return device() ? new_region(size, MemoryKind::cuda) : Fabric::allocate_device(size);
  }
  Result<std::unique_ptr<Link>> connect(std::string_view bytes) override {
    GOSSAMER_TRY_ASSIGN(const wire::Address address, wire::unpack(bytes));
    const auto lock = shared_.lock();
    GOSSAMER_TRY(wire::check_reachable(address, core_->protocol_id()));
    if (shm_)
      if (auto state = shm_->connect(address)) {
        core_->on_shm_connect(address);
        return std::make_unique<CoreLink>(shared_, address, std::move(state), nullptr);
      }
    const DeviceScope scope = core_->select_device();
    GOSSAMER_TRY_ASSIGN(auto state, core_->connect(address, next_link_++));
    return std::make_unique<CoreLink>(shared_, address, nullptr, std::move(state));
  }

  void poll(FabricEvents* events) override {
    const auto lock = shared_.lock();
    if (idle_poller_) idle_poller_->hand_over(events);
    poll_all(events);
  }
  int wait_fd() const override { return core_->wait_fd(); }
  bool arm() override {
    const auto lock = shared_.lock();
    armed_ = true;
    if (idle_poller_ && idle_poller_->has_polled()) return false;
    if (stager_ && stager_->has_events()) return false;
    if (shm_ && !shm_->arm()) return false;
    const DeviceScope scope = core_->select_device();
    if (core_->arm()) return true;
    if (shm_) shm_->disarm();
    return false;
  }

 private:
  static constexpr unsigned kPollsPerLibrary = 256;

  explicit CoreFabric(Shared shared) : shared_(std::move(shared)) {}

  Result<> start_idle_poller(std::chrono::milliseconds patience) {
    const auto poll_for_owner = [this](FabricEvents* events) {
      armed_ = true;  // so that the library is not skipped
      poll_all(events);
    };
    GOSSAMER_TRY_ASSIGN(idle_poller_,
                        IdlePoller::make({patience, [this] { return shared_.lock(); }, poll_for_owner}));
    const auto lock = shared_.lock();
    return core_->watch(idle_poller_->fd());
  }

  void poll_all(FabricEvents* events) {
    if (!stager_) return poll_backends(events);
    stager_->poll([this](FabricEvents* polled) { poll_backends(polled); }, events);
    // Dropping a put without a failure would violate exactly-once delivery.
    if (!stager_->lost_uploads()) return;
    core_->lose_links();
    if (shm_) shm_->lose_links();
  }

  void poll_backends(FabricEvents* events) {
    if (shm_) {
      shm_->poll(events);
      // Close the library connections of departed local peers, because the library may not detect their exit.
      for (const auto& [nonce, died] : shm_->take_departures()) core_->on_peer_left(nonce, died);
      // Polling the library costs more than polling all rings. While it has no connections, poll it only
      // occasionally to accept new ones.
      const bool has_slept = std::exchange(armed_, false);
      if (!has_slept && !core_->busy()) {
        ++polls_;
        if (polls_ % kPollsPerLibrary != 0) return;
      }
    }
    const auto known = static_cast<std::ptrdiff_t>(events->down.size());
    const DeviceScope scope = core_->select_device();
    core_->poll(events);
    if (!shm_) return;
    // ShmTransport reports failed local links itself, so remove them here to avoid duplicates.
    events->down.erase(std::remove_if(events->down.begin() + known, events->down.end(),
                                      [&](std::uint32_t link) { return shm_->lose_link(link); }),
                       events->down.end());
  }

  Result<std::unique_ptr<Region>> new_region(std::size_t size, MemoryKind kind) {
    const auto lock = shared_.lock();
    const DeviceScope scope = core_->select_device();
    GOSSAMER_TRY_ASSIGN(auto state, core_->allocate(size, kind));
    return std::make_unique<CoreRegion>(shared_, std::move(state));
  }

  const Shared shared_;
  Core* const core_ = shared_.core.get();
  ShmTransport* const shm_ = shared_.shm.get();
  Stager* const stager_ = shared_.stager.get();
  std::uint32_t next_link_ = 0;  // ShmTransport uses the upper half of the ID range
  unsigned polls_ = 0;
  bool armed_ = false;
  std::unique_ptr<IdlePoller> idle_poller_;  // null unless the core needs one
};

}  // namespace gossamer
