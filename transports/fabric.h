// The interface implemented by every transport backend: loopback, TCP, UCX, libfabric and the simulator.
//
// A put copies data from local registered memory into a peer's registered memory, and then delivers a small
// notification. The receiver posts no buffers; it only polls. There is one ordering guarantee: when poll()
// returns a notification, all data of the corresponding put is visible.
//
// Separate puts and notifications may arrive in any order. If FabricLimits::reliable is set, every put
// arrives exactly once unless its link goes down. Otherwise a put may be lost and its notification may be
// duplicated. On every fabric, a put writes no more data after its Completion. transports/channel.h adds
// exactly-once, in-order delivery on top.
//
// All calls are non-blocking. If a queue is full, a call returns Errc::would_block and has no effect; call
// poll() and retry.
//
// Not thread-safe: use a Fabric and the objects that it creates on the thread that polls it.
#pragma once

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/memory.h"
#include "base/result.h"
#include "transports/route.h"

namespace gossamer {

class DeviceMemory;  // transports/device_memory.h

// Maximum notification size in bytes. Fits a payload header, or a hello with a region key.
inline constexpr std::size_t kNotificationSizeMax = 512;

// A serializable reference to a peer's registered memory.
struct RemoteRegion {
  std::string key;  // opaque and backend-specific; at most 256 bytes
  std::uint64_t address = 0;
  std::uint64_t size = 0;
};

// Registered memory. Destroying a Region while a put from it is in flight aborts the process.
class Region {
 public:
  virtual ~Region() = default;
  virtual MemoryView memory() const = 0;
  virtual RemoteRegion remote() const = 0;
};

// A RemoteRegion, opened for use on one link. Destroy the Target before its link.
class Target {
 public:
  virtual ~Target() = default;
  virtual std::uint64_t size() const = 0;
  // True if the region is host memory of a process on this host, mapped into this process. The owner can then
  // usually map this peer's memory too (Link::map).
  virtual bool mapped() const { return false; }
};

// Memory of another process on this host, mapped into this process for reading. The mapping stays valid until
// it is destroyed, even if the peer, the link and this fabric are gone. Bytes that the peer wrote before it
// sent a notification are visible when poll() returns that notification.
class Mapping {
 public:
  virtual ~Mapping() = default;
  virtual std::span<const std::byte> bytes() const = 0;
};

struct Put {
  const Region* source = nullptr;
  std::size_t source_offset = 0;
  std::size_t size = 0;  // bytes; 0 sends only the notification, but still yields a Completion
  const Target* target = nullptr;
  std::size_t target_offset = 0;
  std::span<const std::byte> notification;  // copied before put() returns; at most kNotificationSizeMax
  std::uint64_t token = 0;                  // chosen by the caller, returned in Completion
  // An earlier put may have written the same bytes to this range, and the peer may be reading them.
  bool retransmission = false;
};

// Validates a put: the notification fits, a non-empty put has a source and a target, and the range is inside
// both.
inline bool within_bounds(const Put& put) {
  const auto inside = [&](std::size_t offset, std::size_t size) {
    return offset <= size && put.size <= size - offset;
  };
  if (put.notification.size() > kNotificationSizeMax || (put.size > 0 && (!put.source || !put.target)))
    return false;
  return (!put.source || inside(put.source_offset, put.source->memory().size)) &&
         (!put.target || inside(put.target_offset, put.target->size()));
}

class Link {
 public:
  virtual ~Link() = default;

  // Opens one of the peer's regions for puts. Errors: corrupt if the peer's fabric did not create the key;
  // unsupported if DevicePath::direct is required but impossible on this link; peer_gone.
  virtual Result<std::unique_ptr<Target>> open(const RemoteRegion& region) = 0;

  // Maps, read-only, host memory that the peer obtained from allocate(). Errors: unsupported if it cannot be
  // mapped; corrupt and peer_gone as in open(); io.
  virtual Result<std::unique_ptr<Mapping>> map(const RemoteRegion& region);

  // Starts a put. Returns:
  // - ok: the put has started, and a Completion with its token will follow.
  // - would_block: the queue is full.
  // - peer_gone: the link is permanently down.
  // - invalid_argument: the range exceeds the source or target, or the notification is too long.
  // - io: a device copy failed and nothing was sent; Fabric::description() includes the cause. A fabric
  //   that copies in the background reports this in the Completion instead.
  virtual Errc put(const Put& put) = 0;

  // Sends a notification without a put. Returns the same codes as put(); no Completion follows.
  virtual Errc notify(std::span<const std::byte> notification) = 0;

  // True if the link can go down while the peer is alive, as a network connection can. Messages may be lost
  // even if their puts completed, and the fabric may notice only when the link is next used.
  virtual bool can_reset() const { return false; }

  // Identifies this link in FabricEvents::down; unique within its fabric.
  virtual std::uint32_t id() const = 0;
};

inline Result<std::unique_ptr<Mapping>> Link::map(const RemoteRegion&) {
  return fail(Errc::unsupported, "this fabric cannot map peer memory");
}

// Reports that a put has finished and its source may be reused. With status ok, the data has reached the peer
// or will do so before the notification, as far as the fabric can tell. With peer_gone or timed_out, delivery
// is unknown. With io, the source could not be read and nothing was sent.
struct Completion {
  std::uint64_t token = 0;
  Errc status = Errc::ok;
};

struct Notification {
  Notification() {}  // user-provided, so that emplace_back() does not zero `data`
  // REQUIRES: at most kNotificationSizeMax bytes.
  explicit Notification(std::span<const std::byte> bytes) : size(static_cast<std::uint16_t>(bytes.size())) {
    std::copy(bytes.begin(), bytes.end(), data.begin());
  }
  std::uint16_t size = 0;
  std::array<std::byte, kNotificationSizeMax> data;  // only the first `size` bytes are set
  std::span<const std::byte> bytes() const { return {data.data(), size}; }
};

struct FabricEvents {
  std::vector<Completion> completions;
  std::vector<Notification> notifications;
  std::vector<std::uint32_t> down;  // IDs of failed links, each reported once
  // Part of a put was sent or received since the last poll(). On a slow link, this shows progress long before
  // the put completes. It wakes nobody, and a backend that cannot see partial puts leaves it false.
  bool moved_data = false;

  bool empty() const { return completions.empty() && notifications.empty() && down.empty(); }
  void clear() {
    completions.clear();
    notifications.clear();
    down.clear();
    moved_data = false;
  }
};

struct FabricLimits {
  std::size_t put_size_max = 0;
  std::size_t puts_in_flight_max = 0;  // per link
  bool device_memory = false;          // allocate_device() works
  bool reliable = true;
  bool puts_need_polling = false;  // a put may not reach the peer unless the sender polls until it completes
};

// Bytes sent and received through this fabric, notifications included.
struct Traffic {
  std::uint64_t bytes_sent = 0;
  std::uint64_t bytes_received = 0;
  std::uint64_t puts_sent = 0;
  std::uint64_t notifications_sent = 0;

  void count(const Put& put) {
    bytes_sent += put.size;
    puts_sent += 1;
    count_notification(put.notification);
  }
  void count_notification(std::span<const std::byte> notification) {
    bytes_sent += notification.size();
    notifications_sent += 1;
  }
};

class Fabric {
 public:
  virtual ~Fabric() = default;

  virtual std::string_view name() const = 0;
  // The devices and protocols in use, on one line, for --verbose. The part before the first semicolon is a
  // summary.
  virtual std::string description() const = 0;
  // If traffic to other hosts uses TCP instead of RDMA, returns the cause and a remedy; otherwise an empty
  // string. Meant for hosts that have RDMA devices, and most accurate once links are connected.
  virtual std::string tcp_fallback_cause() const { return {}; }
  // The most recent error message of the network library or the device, or empty. Explains failed links.
  virtual std::string last_error() const { return {}; }
  virtual FabricLimits limits() const = 0;
  virtual Traffic traffic() const = 0;
  // The device used by allocate_device(), or null. Valid for the lifetime of the fabric.
  virtual DeviceMemory* device() const { return nullptr; }

  // An opaque address for connect() on another fabric of the same backend.
  virtual std::string address() const = 0;

  // Allocates `size` zeroed bytes of host memory, registered as a source and target of puts.
  virtual Result<std::unique_ptr<Region>> allocate(std::size_t size) = 0;
  // Like allocate(), but on the fabric's device. Access the memory from the CPU only through
  // DeviceMemory::copy().
  // Device writes to a put's source must finish before put(). Device work that starts after poll() returns a
  // notification sees the data of that put. Notifications are always in host memory.
  // Errors: unsupported if the fabric has no device.
  virtual Result<std::unique_ptr<Region>> allocate_device(std::size_t size);

  // Starts connecting; puts may follow immediately. If the peer cannot be reached, the link goes down.
  virtual Result<std::unique_ptr<Link>> connect(std::string_view address) = 0;

  // Drives in-flight operations and appends new events to `events`. Never blocks.
  virtual void poll(FabricEvents* events) = 0;

  // A descriptor that becomes readable when poll() may have work to do, or -1 if the fabric has none (the
  // simulator).
  virtual int wait_fd() const = 0;
  // Prepares for sleeping on wait_fd(). Returns false if events are pending; call poll() first.
  virtual bool arm() = 0;

  // The distinct routes of the links on which a Target has been opened, in sorted order. Empty for fabrics
  // that do not leave the process.
  virtual std::vector<FabricRoute> routes() const { return {}; }
};

inline Result<std::unique_ptr<Region>> Fabric::allocate_device(std::size_t) {
  return fail(Errc::unsupported,
              "the " + std::string(name()) + " fabric has no device; it was created for host memory only");
}

}  // namespace gossamer
