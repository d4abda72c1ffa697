// The Fabric implementation shared by the UCX and libfabric backends. Internal.
//
// CoreFabric validates each request and routes it either through the network library (the Core) or, for peers
// on the same host, through shared memory (see shm_transport.h).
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
#include <optional>
#include <string>
#include <string_view>
#include <typeinfo>
#include <utility>

#include "base/check.h"
#include "transports/fabric.h"
#include "transports/common/shm_transport.h"
#include "transports/common/shared_memory.h"
#include "transports/common/wire.h"

namespace gossamer {

template <class Core>
class CoreFabric final : public Fabric {
  using RegionState = typename Core::RegionState;
  using LinkState = typename Core::LinkState;
  using RemoteState = typename Core::RemoteState;

  // Shared by a fabric and its regions and links.
  struct Shared {
    std::shared_ptr<Core> core;
    std::shared_ptr<ShmTransport> neighbours;  // null if all puts go through the library
  };

  class OwnRegion final : public Region {
   public:
    OwnRegion(Shared shared, std::shared_ptr<RegionState> state)
        : shared_(std::move(shared)), state_(std::move(state)) {
      if (shared_.neighbours && !state_->device) shared_.neighbours->add_region(state_->id, state_->memory);
    }
    ~OwnRegion() override {
      GOSSAMER_CHECK(state_->puts_named == 0, "region destroyed while a put from it is in flight");
      if (shared_.neighbours) shared_.neighbours->remove_region(state_->id);
      shared_.core->retire(state_);
    }

    MemoryView memory() const override { return state_->memory; }
    RemoteRegion remote() const override {
      const wire::RegionKey key = shared_.core->key(*state_);
      return {wire::pack(key), key.address, key.size};
    }
    const std::shared_ptr<RegionState>& state() const { return state_; }
    const Core* core() const { return shared_.core.get(); }

   private:
    Shared shared_;
    std::shared_ptr<RegionState> state_;
  };

  class OwnMapping final : public Mapping {
   public:
    explicit OwnMapping(SharedMemory memory) : memory_(std::move(memory)) {}
    std::span<const std::byte> bytes() const override { return memory_.bytes(); }

   private:
    SharedMemory memory_;
  };

  class OwnLink;

  // A peer's region, either mapped into this process or accessed through the library.
  class OwnTarget final : public Target {
   public:
    OwnTarget(OwnLink& link, const wire::RegionKey& key, SharedMemory mapped,
              std::optional<RemoteState> by_library)
        : link_(link), key_(key), mapped_(std::move(mapped)), by_library_(std::move(by_library)) {
      ++link_.targets_;
    }
    ~OwnTarget() override { --link_.targets_; }

    std::uint64_t size() const override { return key_.size; }
    bool mapped() const override { return !by_library_; }
    const OwnLink* link() const { return &link_; }
    std::uint64_t region() const { return key_.region; }
    std::span<std::byte> bytes() const { return mapped_.bytes(); }
    const RemoteState* by_library() const { return by_library_ ? &*by_library_ : nullptr; }

   private:
    OwnLink& link_;
    wire::RegionKey key_;
    SharedMemory mapped_;
    std::optional<RemoteState> by_library_;  // set if the region is not mapped
  };

  // A link to a local peer uses its ring, and falls back to the library only for memory that cannot be
  // mapped. All other links use only the library.
  class OwnLink final : public Link {
   public:
    // Exactly one of `shm_link` and `library` is set. A local link connects through the library on demand.
    OwnLink(Shared shared, wire::Address address, std::shared_ptr<ShmTransport::LinkState> neighbour,
            std::shared_ptr<LinkState> library)
        : shared_(std::move(shared)),
          address_(std::move(address)),
          neighbour_(std::move(neighbour)),
          library_(std::move(library)) {}
    ~OwnLink() override {
      GOSSAMER_CHECK(targets_ == 0, "a link was destroyed before its targets");
      if (neighbour_) shared_.neighbours->forget(neighbour_);
      if (library_) shared_.core->forget(library_);
    }

    Result<std::unique_ptr<Target>> open(const RemoteRegion& remote) override {
      const auto gone = [] { return fail(Errc::peer_gone, "cannot open the region: the peer has disconnected"); };
      if (down()) return gone();
      GOSSAMER_TRY_ASSIGN(const wire::RegionKey key, wire::check_key(remote, address_.nonce));
      if (neighbour_ && key.memory.size != 0)
        if (SharedMemory mapped = shared_.neighbours->map(key); !mapped.bytes().empty())
          return std::make_unique<OwnTarget>(*this, key, std::move(mapped), std::nullopt);
      if (!library_) {
        GOSSAMER_TRY_ASSIGN(library_, shared_.core->connect(address_, id()));
      }
      if (library_->down) return gone();
      return std::make_unique<OwnTarget>(*this, key, SharedMemory(), shared_.core->reach(*library_, key));
    }

    Result<std::unique_ptr<Mapping>> map(const RemoteRegion& remote) override {
      if (down()) return fail(Errc::peer_gone, "cannot map the region: the peer has disconnected");
      GOSSAMER_TRY_ASSIGN(const wire::RegionKey key, wire::check_key(remote, address_.nonce));
      if (!neighbour_)
        return fail(Errc::unsupported,
                    "cannot map the region: the peer runs on another host or as another user");
      if (key.memory.size == 0)
        return fail(Errc::unsupported, "cannot map the region: it is caller-owned or device memory");
      if (key.memory.size != key.size) return fail(Errc::corrupt, "the region size does not match its shared-memory handle");
      GOSSAMER_TRY_ASSIGN(SharedMemory memory, SharedMemory::open(key.memory, SharedMemory::Access::read));
      return std::make_unique<OwnMapping>(std::move(memory));
    }

    Errc put(const Put& put) override {
      const OwnRegion* source = nullptr;
      const OwnTarget* target = nullptr;
      if (!is_own(put.source, &source) || !is_own(put.target, &target) ||
          (source && source->core() != shared_.core.get()) || (target && target->link() != this) ||
          !within_bounds(put))
        return Errc::invalid_argument;
      if (!neighbour_ || (put.size > 0 && !target->mapped()))
        return down() ? Errc::peer_gone
                      : shared_.core->put(library_, put, source ? source->state() : nullptr,
                                          target ? target->by_library() : nullptr);
      return shared_.neighbours->put(
          neighbour_, put, put.size > 0 ? source->state()->memory.data + put.source_offset : nullptr,
          source ? source->state()->device.get() : nullptr, target ? target->region() : 0,
          target ? target->bytes() : std::span<std::byte>());
    }

    Errc notify(std::span<const std::byte> notification) override {
      if (notification.size() > kNotificationSizeMax) return Errc::invalid_argument;
      return neighbour_ ? shared_.neighbours->notify(neighbour_, notification)
                        : shared_.core->notify(library_, notification);
    }

    std::uint32_t id() const override { return neighbour_ ? neighbour_->id : library_->id; }

   private:
    friend class OwnTarget;

    bool down() const { return neighbour_ ? neighbour_->down : library_->down; }

    // Downcasts the source or target of a put. Returns false if it belongs to another backend.
    template <class Kind, class Interface>
    static bool is_own(const Interface* given, const Kind** own) {
      if (given == nullptr) return true;
      if (typeid(*given) != typeid(Kind)) return false;
      *own = static_cast<const Kind*>(given);
      return true;
    }

    Shared shared_;
    wire::Address address_;
    std::shared_ptr<ShmTransport::LinkState> neighbour_;
    std::shared_ptr<LinkState> library_;
    std::size_t targets_ = 0;  // number of open targets
  };

 public:
  static Result<std::unique_ptr<Fabric>> make(std::shared_ptr<Core> core) {
    if (core->options().puts_in_flight_max == 0)
      return fail(Errc::invalid_argument, "a " + std::string(Core::kName) +
                                              " fabric requires puts_in_flight_max to be at least 1");
    std::shared_ptr<ShmTransport> neighbours;
    if (core->maps_neighbours()) {
      auto made = ShmTransport::make(core->nonce(), core->options().puts_in_flight_max);
      if (!made && made.error().code != Errc::unsupported) return Failure(made.error());
      if (made) {
        neighbours = std::move(*made);
        GOSSAMER_TRY(core->watch(neighbours->fd()));
      }
    }
    return std::unique_ptr<Fabric>(new CoreFabric(std::move(core), std::move(neighbours)));
  }
  ~CoreFabric() override {
    if (neighbours_) neighbours_->close();
    core_->shutdown();
  }

  std::string_view name() const override { return Core::kName; }
  std::string description() const override {
    std::string text = core_->description();
    if (!neighbours_) return text;
    // The text before the first semicolon summarizes the transports in use.
    if (neighbours_->traffic().notifications_sent > 0)
      text = (core_->traffic().notifications_sent > 0 ? "shared memory and " : "shared memory; ") + text;
    text +=
        "; peers on the same host use mapped memory and shared-memory rings";
    if (!neighbours_->device_trouble().empty())
      text += " (last device error: " + neighbours_->device_trouble() + ")";
    if (!neighbours_->why_not().empty()) text += " (last mapping error: " + neighbours_->why_not() + ")";
    return text;
  }
  FabricLimits limits() const override {
    return {.put_size_max = std::size_t{1} << 40,
            .puts_in_flight_max = core_->options().puts_in_flight_max,
            .device_memory = core_->options().device.memory != nullptr,
            .reliable = true};
  }
  Traffic traffic() const override {
    Traffic all = core_->traffic();
    if (!neighbours_) return all;
    const Traffic& more = neighbours_->traffic();
    all.bytes_sent += more.bytes_sent;
    all.bytes_received += more.bytes_received;
    all.puts_sent += more.puts_sent;
    all.notifications_sent += more.notifications_sent;
    return all;
  }
  DeviceMemory* device() const override { return core_->options().device.memory.get(); }
  std::string address() const override {
    return core_->address(neighbours_ ? neighbours_->address() : std::string());
  }

  Result<std::unique_ptr<Region>> allocate(std::size_t size) override {
    return new_region({nullptr, size, MemoryKind::host});
  }
  Result<std::unique_ptr<Region>> allocate_device(std::size_t size) override {
    return device() ? new_region({nullptr, size, MemoryKind::cuda}) : Fabric::allocate_device(size);
  }
  Result<std::unique_ptr<Region>> add_region(MemoryView memory) override {
    if (memory.kind != MemoryKind::host && !device()) return Fabric::allocate_device(memory.size);
    if (memory.data == nullptr && memory.size > 0)
      return fail(Errc::invalid_argument, "cannot register memory at a null address");
    return new_region(memory);
  }
  Result<std::unique_ptr<Link>> connect(std::string_view bytes) override {
    GOSSAMER_TRY_ASSIGN(const wire::Address address, wire::unpack(bytes));
    GOSSAMER_TRY(wire::check_reachable(address, core_->protocol_id()));
    if (neighbours_)
      if (auto state = neighbours_->connect(address)) {
        core_->reached_without_library(address);
        return std::make_unique<OwnLink>(shared(), address, std::move(state), nullptr);
      }
    GOSSAMER_TRY_ASSIGN(auto state, core_->connect(address, next_link_++));
    return std::make_unique<OwnLink>(shared(), address, nullptr, std::move(state));
  }

  void poll(FabricEvents* events) override {
    if (neighbours_) {
      neighbours_->poll(events);
      // Close the library connections of departed local peers, because the library may not detect their exit.
      for (const auto& [nonce, died] : neighbours_->left()) core_->left(nonce, died);
      // Polling the library costs more than polling all rings. While it has no connections, poll it only
      // occasionally to accept new ones.
      if (!std::exchange(armed_, false) && !core_->busy() && ++polls_ % kPollsPerLibrary != 0) return;
    }
    const auto known = static_cast<std::ptrdiff_t>(events->down.size());
    core_->poll(events);
    if (!neighbours_) return;
    // ShmTransport reports failed local links itself, so remove them here to avoid duplicates.
    events->down.erase(std::remove_if(events->down.begin() + known, events->down.end(),
                                      [&](std::uint32_t link) { return neighbours_->lose_link(link); }),
                       events->down.end());
  }
  int wait_fd() const override { return core_->wait_fd(); }
  bool arm() override {
    armed_ = true;
    if (neighbours_ && !neighbours_->arm()) return false;
    if (core_->arm()) return true;
    if (neighbours_) neighbours_->disarm();
    return false;
  }

 private:
  static constexpr unsigned kPollsPerLibrary = 256;

  CoreFabric(std::shared_ptr<Core> core, std::shared_ptr<ShmTransport> neighbours)
      : core_(std::move(core)), neighbours_(std::move(neighbours)) {}
  Result<std::unique_ptr<Region>> new_region(MemoryView memory) {
    GOSSAMER_TRY_ASSIGN(auto state, core_->map(memory));
    return std::make_unique<OwnRegion>(shared(), std::move(state));
  }
  Shared shared() const { return {core_, neighbours_}; }

  std::shared_ptr<Core> core_;
  std::shared_ptr<ShmTransport> neighbours_;
  std::uint32_t next_link_ = 0;  // ShmTransport uses the upper half of the ID range
  unsigned polls_ = 0;
  bool armed_ = false;
};

}  // namespace gossamer
