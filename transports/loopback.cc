#include "transports/loopback.h"

#include <sys/eventfd.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <charconv>
#include <cstring>
#include <mutex>
#include <shared_mutex>
#include <string>
#include <unordered_map>
#include <utility>

#include "base/check.h"
#include "base/serial.h"

namespace gossamer {
namespace {

constexpr std::string_view kAddressPrefix = "loopback:";
// Maximum number of unread notifications per link. Beyond it, put() and notify() return would_block, and the
// receiver's next poll wakes the sender.
constexpr std::size_t kNotificationsQueuedMax = 1024;

// Registered memory, as senders see it. Senders copy under the shared lock. The owner takes the exclusive
// lock to retire the region, so no put writes to it after its Region is destroyed.
struct SharedRegion {
  std::shared_mutex mutex;
  bool retired = false;  // guarded by mutex
  MemoryView memory;
  // Backs `memory` on the host. Mappings keep it alive.
  AlignedBuffer<std::byte> owned;
  std::shared_ptr<DeviceMemory> device;  // null for host memory
  std::size_t pending_puts = 0;          // puts in flight from it; used by the owner's thread only

  SharedRegion() = default;
  SharedRegion(const SharedRegion&) = delete;
  SharedRegion& operator=(const SharedRegion&) = delete;
  ~SharedRegion() {
    if (device && memory.data != nullptr) device->release(memory.data);
  }
};

class LoopbackMapping final : public Mapping {
 public:
  explicit LoopbackMapping(std::shared_ptr<SharedRegion> region) : region_(std::move(region)) {}
  std::span<const std::byte> bytes() const override { return region_->memory.bytes(); }

 private:
  std::shared_ptr<SharedRegion> region_;
};

struct Endpoint;

// The part of a link that both ends access.
struct SharedLink {
  std::uint32_t id = 0;
  std::weak_ptr<Endpoint> sender;
  std::size_t queued = 0;  // notifications in the receiver's inbox; guarded by the receiver's mutex
  bool blocked = false;    // the sender found the inbox full; guarded by the receiver's mutex
  std::atomic<bool> peer_gone{false};
  // Used by the sender's thread only.
  std::size_t puts = 0;     // puts that poll() has not reported as complete
  std::size_t targets = 0;  // number of open targets
};

struct InboxEntry {
  InboxEntry(std::span<const std::byte> notification, std::uint64_t bytes, std::shared_ptr<SharedLink> link)
      : notification(notification), bytes(bytes), link(std::move(link)) {}

  Notification notification;
  std::uint64_t bytes;  // notification plus put data
  std::shared_ptr<SharedLink> link;
};

// The part of a fabric that other threads access. No thread ever locks two endpoints at the same time.
struct Endpoint {
  std::uint64_t id = 0;
  int event = -1;

  std::mutex mutex;  // guards everything below
  bool open = true;
  bool state_changed = false;  // a link has gone down, or a full inbox has room again
  bool armed = false;          // the owner sleeps on `event`, or will sleep soon
  std::vector<InboxEntry> inbox;
  std::vector<std::shared_ptr<SharedLink>> incoming;
  std::unordered_map<std::uint64_t, std::shared_ptr<SharedRegion>> regions;
  std::uint64_t last_region = 0;  // regions are numbered from 1

  ~Endpoint() {
    if (event >= 0) ::close(event);
  }

  void signal_locked() {
    if (!std::exchange(armed, false)) return;
    const std::uint64_t one = 1;
    // The counter cannot overflow: arm() empties it and only one signal follows each arm().
    while (::write(event, &one, sizeof one) < 0 && errno == EINTR) {
    }
  }

  void notify_state_change() {
    const std::lock_guard lock(mutex);
    state_changed = true;
    signal_locked();
  }
};

std::string pack_key(std::uint64_t endpoint, std::uint64_t region) {
  Writer writer;
  writer.put(endpoint);
  writer.put(region);
  return writer.string();
}

struct Pending {
  Completion completion;
  std::shared_ptr<SharedLink> link;
  std::shared_ptr<SharedRegion> source;  // null for a zero-length put
};

// Shared by a fabric and its links and regions; used by one thread only.
struct Local {
  std::shared_ptr<Endpoint> endpoint;
  LoopbackOptions options;
  std::vector<Pending> completions;
  std::vector<std::shared_ptr<SharedLink>> watched;  // links that are not yet reported as down
  Traffic traffic;
  std::uint32_t next_link = 0;
  std::string device_error;  // the last device copy error
};

class LoopbackRegion final : public Region {
 public:
  LoopbackRegion(std::shared_ptr<Local> local, std::shared_ptr<SharedRegion> shared)
      : local_(std::move(local)), shared_(std::move(shared)) {
    const std::lock_guard lock(local_->endpoint->mutex);
    id_ = ++local_->endpoint->last_region;
    local_->endpoint->regions.emplace(id_, shared_);
  }

  ~LoopbackRegion() override {
    GOSSAMER_CHECK(shared_->pending_puts == 0, "region destroyed while a put from it is in flight");
    {
      const std::lock_guard lock(local_->endpoint->mutex);
      local_->endpoint->regions.erase(id_);
    }
    const std::unique_lock lock(shared_->mutex);
    shared_->retired = true;
  }

  MemoryView memory() const override { return shared_->memory; }
  RemoteRegion remote() const override {
    return {pack_key(local_->endpoint->id, id_), reinterpret_cast<std::uintptr_t>(shared_->memory.data),
            shared_->memory.size};
  }
  const Local* owner() const { return local_.get(); }
  const std::shared_ptr<SharedRegion>& shared() const { return shared_; }

 private:
  std::shared_ptr<Local> local_;
  std::uint64_t id_;
  std::shared_ptr<SharedRegion> shared_;
};

class LoopbackTarget final : public Target {
 public:
  LoopbackTarget(std::shared_ptr<SharedRegion> region, std::shared_ptr<SharedLink> link)
      : region_(std::move(region)), link_(std::move(link)) {
    ++link_->targets;
  }
  ~LoopbackTarget() override { --link_->targets; }
  std::uint64_t size() const override { return region_->memory.size; }
  bool mapped() const override { return region_->device == nullptr; }
  SharedRegion& region() const { return *region_; }
  const SharedLink* link() const { return link_.get(); }

 private:
  std::shared_ptr<SharedRegion> region_;
  std::shared_ptr<SharedLink> link_;
};

class LoopbackLink final : public Link {
 public:
  LoopbackLink(std::shared_ptr<Local> local, std::shared_ptr<Endpoint> peer,
               std::shared_ptr<SharedLink> shared)
      : local_(std::move(local)), peer_(std::move(peer)), shared_(std::move(shared)) {}

  ~LoopbackLink() override {
    GOSSAMER_CHECK(shared_->targets == 0, "a link was destroyed before its targets");
    // A link that is destroyed is not reported as down.
    std::erase(local_->watched, shared_);
    if (!peer_) return;
    const std::lock_guard lock(peer_->mutex);
    std::erase(peer_->incoming, shared_);
  }

  Result<std::unique_ptr<Target>> open(const RemoteRegion& remote) override {
    GOSSAMER_TRY_ASSIGN(auto region, find(remote));
    return std::make_unique<LoopbackTarget>(std::move(region), shared_);
  }

  Result<std::unique_ptr<Mapping>> map(const RemoteRegion& remote) override {
    GOSSAMER_TRY_ASSIGN(auto region, find(remote));
    if (region->device) return fail(Errc::unsupported, "cannot map the region: it is device memory");
    return std::make_unique<LoopbackMapping>(std::move(region));
  }

  Errc put(const Put& put) override {
    const auto* source = dynamic_cast<const LoopbackRegion*>(put.source);
    const auto* target = dynamic_cast<const LoopbackTarget*>(put.target);
    if ((put.source && (!source || source->owner() != local_.get())) ||
        (put.target && (!target || target->link() != shared_.get())))
      return Errc::invalid_argument;
    if (!within_bounds(put)) return Errc::invalid_argument;
    if (down()) return Errc::peer_gone;
    if (shared_->puts >= local_->options.puts_in_flight_max) return Errc::would_block;
    if (const Errc room = inbox_has_room(); room != Errc::ok) return room;

    Errc status = Errc::ok;
    if (put.size > 0) {
      const std::shared_lock lock(target->region().mutex);
      const std::byte* const from = source->memory().data + put.source_offset;
      std::byte* const to = target->region().memory.data + put.target_offset;
      DeviceMemory* device = target->region().device.get();
      if (device == nullptr) device = source->shared()->device.get();
      if (target->region().retired) {
        status = Errc::peer_gone;  // a network adapter would also break the link after an access error
      } else if (device == nullptr) {
        std::memmove(to, from, put.size);
      } else if (!copy_bytes(device, from, to, put.size, &local_->device_error)) {
        return Errc::io;
      }
    }
    if (status == Errc::ok) status = deliver(put.notification, put.size);
    if (status != Errc::ok) mark_down();

    ++shared_->puts;
    if (source) ++source->shared()->pending_puts;
    local_->traffic.count(put);
    local_->completions.push_back({{put.token, status}, shared_, source ? source->shared() : nullptr});
    return Errc::ok;
  }

  Errc notify(std::span<const std::byte> notification) override {
    if (notification.size() > kNotificationSizeMax) return Errc::invalid_argument;
    if (down()) return Errc::peer_gone;
    if (const Errc room = inbox_has_room(); room != Errc::ok) return room;
    if (deliver(notification, 0) != Errc::ok) return Errc::peer_gone;
    local_->traffic.count_notification(notification);
    return Errc::ok;
  }

  std::uint32_t id() const override { return shared_->id; }

 private:
  Result<std::shared_ptr<SharedRegion>> find(const RemoteRegion& remote) {
    if (down()) return fail(Errc::peer_gone, "cannot open the region: the peer has disconnected");
    Reader reader(remote.key);
    const auto endpoint = reader.get<std::uint64_t>();
    const auto id = reader.get<std::uint64_t>();
    if (!reader.ok() || reader.left() != 0) return fail(Errc::corrupt, "the region key is malformed");
    if (endpoint != peer_->id)
      return fail(Errc::corrupt,
                  "the region key belongs to another fabric or to an earlier process of the peer");
    const std::lock_guard lock(peer_->mutex);
    if (id == 0 || id > peer_->last_region)
      return fail(Errc::corrupt, "the region key refers to an unknown region");
    // A peer that stops frees its regions before it closes its fabric, while their keys may be in transit.
    const auto found = peer_->regions.find(id);
    if (found == peer_->regions.end())
      return fail(Errc::peer_gone, "cannot open the region: the peer has freed it");
    if (found->second->memory.size != remote.size)
      return fail(Errc::corrupt, "the region key does not match the region's size");
    return found->second;
  }

  bool down() const { return shared_->peer_gone.load(std::memory_order_acquire); }

  void mark_down() {
    if (!shared_->peer_gone.exchange(true, std::memory_order_acq_rel))
      local_->endpoint->notify_state_change();
  }

  Errc inbox_has_room() {
    const std::lock_guard lock(peer_->mutex);
    if (!peer_->open) return Errc::peer_gone;
    if (shared_->queued < kNotificationsQueuedMax) return Errc::ok;
    shared_->blocked = true;
    return Errc::would_block;
  }

  // Queues a notification. The limit is per link, so the space found by inbox_has_room() is still free.
  Errc deliver(std::span<const std::byte> notification, std::uint64_t put_size) {
    const std::lock_guard lock(peer_->mutex);
    if (!peer_->open) return Errc::peer_gone;
    peer_->inbox.emplace_back(notification, put_size + notification.size(), shared_);
    ++shared_->queued;
    peer_->signal_locked();
    return Errc::ok;
  }

  std::shared_ptr<Local> local_;
  std::shared_ptr<Endpoint> peer_;  // null if no fabric had this address
  std::shared_ptr<SharedLink> shared_;
};

}  // namespace

struct LoopbackHub::Directory {
  std::mutex mutex;
  std::uint64_t next_id = 1;  // never reused, so that keys of a destroyed fabric match no region
  std::unordered_map<std::uint64_t, std::weak_ptr<Endpoint>> endpoints;
};

LoopbackHub::LoopbackHub() : directory_(std::make_unique<Directory>()) {}
LoopbackHub::~LoopbackHub() = default;

class LoopbackFabric final : public Fabric {
 public:
  LoopbackFabric(std::shared_ptr<LoopbackHub> hub, LoopbackOptions options, int event)
      : hub_(std::move(hub)) {
    local_->options = options;
    local_->endpoint = std::make_shared<Endpoint>();
    local_->endpoint->event = event;
    auto& directory = *hub_->directory_;
    const std::lock_guard lock(directory.mutex);
    local_->endpoint->id = directory.next_id++;
    directory.endpoints.emplace(local_->endpoint->id, local_->endpoint);
  }

  ~LoopbackFabric() override {
    auto& directory = *hub_->directory_;
    {
      const std::lock_guard lock(directory.mutex);
      directory.endpoints.erase(local_->endpoint->id);
    }
    std::vector<std::shared_ptr<SharedLink>> incoming;
    std::vector<InboxEntry> unread;
    {
      const std::lock_guard lock(local_->endpoint->mutex);
      local_->endpoint->open = false;
      incoming.swap(local_->endpoint->incoming);
      unread.swap(local_->endpoint->inbox);
    }
    for (const auto& link : incoming) {
      link->peer_gone.store(true, std::memory_order_release);
      if (const auto sender = link->sender.lock()) sender->notify_state_change();
    }
    // Links may outlive this object, but must not send any more.
    for (const auto& link : local_->watched) link->peer_gone.store(true, std::memory_order_release);
    for (const Pending& pending : local_->completions)
      if (pending.source) --pending.source->pending_puts;
    local_->completions.clear();
  }

  std::string_view name() const override { return "loopback"; }
  std::string description() const override {
    std::string text = "loopback (in-process copies)";
    if (const auto& device = local_->options.device.memory)
      text += " with device memory on " + device->name();
    if (!local_->device_error.empty()) text += " (last device error: " + local_->device_error + ")";
    return text;
  }
  FabricLimits limits() const override {
    return {.put_size_max = std::size_t{1} << 40,
            .puts_in_flight_max = local_->options.puts_in_flight_max,
            .device_memory = local_->options.device.memory != nullptr,
            .reliable = true};
  }
  Traffic traffic() const override { return local_->traffic; }
  DeviceMemory* device() const override { return local_->options.device.memory.get(); }
  std::string address() const override {
    return std::string(kAddressPrefix) + std::to_string(local_->endpoint->id);
  }

  Result<std::unique_ptr<Region>> allocate(std::size_t size) override {
    try {
      auto region = std::make_shared<SharedRegion>();
      region->owned = AlignedBuffer<std::byte>(size);
      region->memory = {region->owned.data(), size, MemoryKind::host};
      return std::make_unique<LoopbackRegion>(local_, std::move(region));
    } catch (const std::bad_alloc&) {
      return fail(Errc::io, "cannot allocate " + std::to_string(size) + " bytes: out of memory");
    }
  }

  Result<std::unique_ptr<Region>> allocate_device(std::size_t size) override {
    auto region = std::make_shared<SharedRegion>();
    region->device = local_->options.device.memory;
    if (!region->device) return Fabric::allocate_device(size);
    region->memory = {nullptr, size, MemoryKind::cuda};
    if (size > 0) {
      GOSSAMER_TRY_ASSIGN(region->memory.data, region->device->allocate(size));
    }
    return std::make_unique<LoopbackRegion>(local_, std::move(region));
  }

  Result<std::unique_ptr<Link>> connect(std::string_view address) override {
    const std::string_view digits = address.substr(std::min(address.size(), kAddressPrefix.size()));
    const char* const last = digits.data() + digits.size();
    std::uint64_t id = 0;
    const auto [end, error] = std::from_chars(digits.data(), last, id);
    if (!address.starts_with(kAddressPrefix) || error != std::errc() || end != last)
      return fail(Errc::corrupt, "not a valid loopback peer address");
    std::shared_ptr<Endpoint> peer;
    {
      const std::lock_guard lock(hub_->directory_->mutex);
      if (const auto found = hub_->directory_->endpoints.find(id); found != hub_->directory_->endpoints.end())
        peer = found->second.lock();
    }
    auto shared = std::make_shared<SharedLink>();
    shared->id = local_->next_link++;
    shared->sender = local_->endpoint;
    bool reachable = false;
    if (peer) {
      const std::lock_guard lock(peer->mutex);
      reachable = peer->open;
      if (reachable) peer->incoming.push_back(shared);
    }
    local_->watched.push_back(shared);
    if (!reachable) {
      peer.reset();
      shared->peer_gone.store(true, std::memory_order_release);
      local_->endpoint->notify_state_change();
    }
    return std::make_unique<LoopbackLink>(local_, std::move(peer), std::move(shared));
  }

  void poll(FabricEvents* events) override {
    bool state_changed = false;
    blocked_.clear();
    {
      const std::lock_guard lock(local_->endpoint->mutex);
      arrived_.swap(local_->endpoint->inbox);
      state_changed = std::exchange(local_->endpoint->state_changed, false);
      for (const InboxEntry& arrived : arrived_) {
        --arrived.link->queued;
        if (std::exchange(arrived.link->blocked, false)) blocked_.push_back(arrived.link);
      }
    }
    for (const auto& link : blocked_)
      if (const auto sender = link->sender.lock()) sender->notify_state_change();
    for (InboxEntry& arrived : arrived_) {
      local_->traffic.bytes_received += arrived.bytes;
      events->notifications.push_back(arrived.notification);
    }
    arrived_.clear();

    for (const Pending& pending : local_->completions) {
      --pending.link->puts;
      if (pending.source) --pending.source->pending_puts;
      events->completions.push_back(pending.completion);
    }
    local_->completions.clear();

    if (!state_changed) return;
    std::erase_if(local_->watched, [&](const std::shared_ptr<SharedLink>& link) {
      if (!link->peer_gone.load(std::memory_order_acquire)) return false;
      events->down.push_back(link->id);
      return true;
    });
  }

  int wait_fd() const override { return local_->endpoint->event; }

  bool arm() override {
    if (!local_->completions.empty()) return false;
    Endpoint& self = *local_->endpoint;
    const std::lock_guard lock(self.mutex);
    if (!self.inbox.empty() || self.state_changed) return false;
    std::uint64_t count = 0;
    while (::read(self.event, &count, sizeof count) < 0 && errno == EINTR) {
    }
    self.armed = true;
    return true;
  }

 private:
  std::shared_ptr<LoopbackHub> hub_;
  std::shared_ptr<Local> local_ = std::make_shared<Local>();
  std::vector<InboxEntry> arrived_;  // a member, to avoid reallocation in every poll
  std::vector<std::shared_ptr<SharedLink>> blocked_;
};

Result<std::unique_ptr<Fabric>> make_loopback(std::shared_ptr<LoopbackHub> hub, LoopbackOptions options) {
  GOSSAMER_CHECK(hub != nullptr, "a loopback fabric needs a hub");
  if (options.puts_in_flight_max == 0)
    return fail(Errc::invalid_argument, "a loopback fabric requires puts_in_flight_max to be at least 1");
  const int event = ::eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC);
  if (event < 0)
    return fail(Errc::io,
                std::string("cannot create the loopback fabric's eventfd: ") + std::strerror(errno));
  return std::make_unique<LoopbackFabric>(std::move(hub), options, event);
}

}  // namespace gossamer
