// State shared by the TCP, UCX and libfabric backends. Internal; see core_fabric.h.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <unordered_map>
#include <utility>
#include <vector>

#include "transports/common/fragment_writer.h"
#include "transports/common/region_memory.h"
#include "transports/common/waiter.h"
#include "transports/common/wire.h"
#include "transports/device_memory.h"
#include "transports/fabric.h"

namespace gossamer {

// Maximum number of unsent standalone notifications per link. Beyond it, notify() returns would_block.
inline constexpr std::size_t kNotificationsInFlightMax = 256;
// Interval, in polls, between checks for exited processes when the caller never sleeps.
inline constexpr unsigned kPollsPerProcessCheck = 256;

// Number of destroyed regions with pinned pages that stay registered; see CoreState::keep_registered().
inline constexpr std::size_t kRetiredPinned = 8;

// The error for DevicePath::direct. `cause` is a FabricRoute::staging_cause.
inline Failure cannot_be_direct(const std::string& cause) {
  return fail(Errc::unsupported, "cannot transfer payloads directly from device memory, because " + cause +
                                     "; set transport.gpu_memory to auto or staged to copy them through host "
                                     "memory");
}

// The local end of a link. Links to the same fabric share one Endpoint (connection).
template <class Endpoint>
struct LinkTo {
  std::uint32_t id = 0;
  std::shared_ptr<Endpoint> endpoint;  // null if the peer could not be reached
  std::size_t puts = 0;                // accepted puts that poll() has not reported as complete
  std::size_t notifications = 0;       // standalone notifications not yet sent
  bool down = false;
  bool reported_down = false;
};

// The host memory into which a put from device memory is downloaded. Null if the network reads the device.
using Staging = Result<std::shared_ptr<std::byte[]>>;

// The bytes that a backend sends for a put. Null if there are none.
inline const std::byte* data_of(const Put& put, const RegionMemory* source,
                                const std::shared_ptr<std::byte[]>& staged) {
  if (staged) return staged.get();
  return put.size > 0 ? source->memory.data + put.source_offset : nullptr;
}

// Events that poll() has not returned yet.
template <class LinkState, class RegionState>
struct PendingEvents {
  struct CompletedPut {
    Completion completion;
    std::shared_ptr<LinkState> link;
    std::shared_ptr<RegionState> source;
  };
  std::vector<CompletedPut> completions;
  std::vector<Notification> notifications;
  std::vector<std::uint32_t> down;

  bool empty() const { return completions.empty() && notifications.empty() && down.empty(); }

  // Marks a link as down and reports it once.
  void mark_lost(LinkState& link) {
    link.down = true;
    if (!std::exchange(link.reported_down, true)) down.push_back(link.id);
  }

  void flush_events(FabricEvents* events) {
    for (const CompletedPut& put : completions) {
      --put.link->puts;
      events->completions.push_back(put.completion);
    }
    events->notifications.insert(events->notifications.end(), notifications.begin(), notifications.end());
    events->down.insert(events->down.end(), down.begin(), down.end());
    notifications.clear();
    down.clear();
    discard_completions();
  }

  // Discards pending completions, so that their source regions may be destroyed.
  void discard_completions() {
    for (const CompletedPut& put : completions)
      if (put.source) --put.source->pending_puts;
    completions.clear();
  }
};

// Base class of each backend's Core.
template <class Endpoint, class Region, class Options>
class CoreState {
 public:
  using LinkState = LinkTo<Endpoint>;
  using RegionState = Region;
  static constexpr bool kPutsNeedPolling = true;  // see FabricLimits

  const Options& options() const { return options_; }
  // True if processes on this host are reached through shared memory, without the library.
  bool uses_shared_memory() const { return machine_ != 0 && options_.use_shared_memory; }
  std::uint64_t nonce() const { return nonce_; }
  const Traffic& traffic() const { return traffic_; }
  std::set<FabricRoute>& routes() { return routes_; }
  // IdlePoller::Setup::patience, if the core's connections can fail because its owner does not poll.
  std::optional<std::chrono::milliseconds> idle_poll_after() const { return std::nullopt; }
  // Hold the result during every call into the library.
  DeviceScope select_device() const { return DeviceScope(options_.device); }
  int wait_fd() const { return waiter_.fd(); }
  // Adds a descriptor to the set that wakes wait_fd().
  Result<> watch(int descriptor) { return waiter_.watch(descriptor); }

  // Returns a region key without RMA information.
  wire::RegionKey key(const Region& region) const {
    return {.nonce = nonce_,
            .region = region.id,
            .address = reinterpret_cast<std::uintptr_t>(region.memory.data),
            .size = region.memory.size,
            .memory = region.shared.handle(),
            .on_device = region.device != nullptr};
  }
  // Why no connection can access device memory. Empty if some may.
  const std::string& staging_cause() const { return staging_cause_; }
  // The queue of RegionMemory::upload(). Null if there is no device.
  const std::shared_ptr<CopyQueue>& uploads() const { return uploads_; }
  // Reports all links as down.
  void lose_links() {
    for (const auto& [id, link] : links_) pending_.mark_lost(*link);
  }

 protected:
  explicit CoreState(Options options) : options_(std::move(options)) {
    if (options_.device.memory) uploads_ = options_.device.memory->make_queue();
    if (options_.device.memory && !options_.device.allows_direct()) staging_cause_ = kStagedBySetting;
  }

  // Allocates a region that is not yet registered with the library.
  Result<std::shared_ptr<Region>> new_region(std::size_t size, MemoryKind kind) {
    auto region = std::make_shared<Region>();
    region->id = next_region_++;
    region->memory = {nullptr, size, kind};
    if (kind != MemoryKind::host) {
      region->device = options_.device.memory;
      region->uploads = uploads_;
    }
    if (size == 0) return region;
    if (region->device) {
      GOSSAMER_TRY_ASSIGN(region->memory.data, region->device->allocate(size));
      // Its pages are committed only if a peer on this host writes to them.
      if (uses_shared_memory() && !staging_cause_.empty()) {
        GOSSAMER_TRY_ASSIGN(region->shared, SharedMemory::create(size));
      }
    } else {
      GOSSAMER_TRY_ASSIGN(region->shared, uses_shared_memory() ? SharedMemory::create(size)
                                                               : SharedMemory::create_unshared(size));
      region->memory.data = region->shared.bytes().data();
    }
    return region;
  }

  // Allocates the shadow of a device region. It is not yet registered with the library.
  static std::shared_ptr<Region> new_shadow(const Region& region) {
    auto shadow = std::make_shared<Region>();
    shadow->pinned = region.device->staging_buffer(region.memory.size);
    shadow->memory = {shadow->pinned.get(), region.memory.size};
    return shadow;
  }

  // Returns the region that a message addresses, or null if it is unknown or the range is not inside it.
  Region* target_of(const wire::Header& header) const {
    const auto found = regions_.find(header.region);
    if (found == regions_.end()) return nullptr;
    const std::size_t size = found->second->memory.size;
    return header.offset <= size && header.size <= size - header.offset ? found->second.get() : nullptr;
  }

  // Makes `size` bytes at `offset` visible to the device after a peer has written them to `region`, or starts
  // their upload if it has written them to a `shadow`. On failure, returns false and sets device_error_.
  bool finish_write(const Region& region, const Region* shadow, std::size_t offset, std::size_t size) {
    if (!region.device) return true;
    if (shadow) return region.upload(shadow->pinned_from(offset), offset, size, &device_error_);
    const Result<> done = region.device->flush_remote_writes();
    if (!done) device_error_ = done.error().message;
    return done.has_value();
  }

  // Keeps the last `count` destroyed regions registered, so that a peer's late writes are harmless.
  void keep_registered(std::shared_ptr<Region> region, std::size_t count) {
    retired_.push_back(std::move(region));
    if (retired_.size() > count) retired_.pop_front();
  }

  // Creates a link over `endpoint`. The link starts as down if `endpoint` is null or has failed.
  std::shared_ptr<LinkState> new_link(std::uint32_t id, std::shared_ptr<Endpoint> endpoint) {
    auto link = std::make_shared<LinkState>();
    link->id = id;
    link->endpoint = std::move(endpoint);
    links_.emplace(id, link);
    if (!link->endpoint || link->endpoint->failed) pending_.mark_lost(*link);
    return link;
  }

  // Removes and returns the connection to fabric `nonce`, and marks its links as down. Returns null if there
  // is no such connection.
  std::shared_ptr<Endpoint> remove_endpoint(std::uint64_t nonce) {
    const auto found = endpoints_.extract(nonce);
    if (!found) return nullptr;
    const std::shared_ptr<Endpoint>& endpoint = found.mapped();
    endpoint->failed = true;
    waiter_.forget(nonce);
    fragment_writer_.forget(nonce);
    for (const auto& [id, link] : links_)
      if (link->endpoint == endpoint) pending_.mark_lost(*link);
    return endpoint;
  }

  // The device's part of Fabric::description().
  std::string device_text() const {
    const Device& device = options_.device;
    if (!device.memory) return {};
    std::string text = "; device memory on " + device.memory->name();
    if (!staging_cause_.empty()) text += " (staged through host memory)";
    if (!device_error_.empty()) text += " (last device error: " + device_error_ + ")";
    return text;
  }

  const Options options_;
  std::uint64_t nonce_ = 0;    // random ID of this fabric
  std::uint64_t machine_ = 0;  // as in wire::Address
  Waiter waiter_;
  bool slept_ = false;  // arm() has succeeded since the last poll
  unsigned polls_ = 0;
  std::unordered_map<std::uint64_t, std::shared_ptr<Region>> regions_;      // by id
  std::unordered_map<std::uint64_t, std::shared_ptr<Endpoint>> endpoints_;  // by nonce
  std::unordered_map<std::uint32_t, std::shared_ptr<LinkState>> links_;     // by id
  std::deque<std::shared_ptr<Region>> retired_;                             // see keep_registered()
  std::set<FabricRoute> routes_;
  std::string staging_cause_;
  std::shared_ptr<CopyQueue> uploads_;
  PendingEvents<LinkState, Region> pending_;
  FragmentWriter fragment_writer_;
  Traffic traffic_;
  std::uint64_t rejected_ = 0;  // received messages that were invalid or addressed an unknown region
  std::string device_error_;    // the last device copy error
  std::uint64_t next_region_ = 1;
};

}  // namespace gossamer
