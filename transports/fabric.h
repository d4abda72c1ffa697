// The interface that a backend implements: loopback, UCX, libfabric, the simulator.
//
// A Fabric copies bytes from registered memory of this peer into exported memory of another peer, and then
// delivers a small notice. The receiver posts no buffers; it only polls. There is one promise about order:
//
//     when poll() returns a notice, every byte of the put that carried the notice is visible.
//
// Two puts, or a put and a bare notice, may arrive in either order. If the limits say `reliable`, every put
// arrives exactly once unless its link goes down. On other fabrics a put may be lost and its notice may
// arrive twice. On every fabric, a put writes no more bytes once it has ended (see Ended).
// transports/channel.h adds exactly-once delivery in order, for all backends.
//
// No call blocks. If a queue is full, the call returns Errc::would_block and has started nothing: poll() and
// try again.
//
// A Fabric and all objects made from it belong to one thread, the thread that polls.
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

namespace gossamer {

class DeviceMemory;  // transports/device_memory.h

// The longest notice: enough for a payload header, or for a hello with a region's key.
inline constexpr std::size_t kNotificationSizeMax = 512;

// Names memory on another peer. Plain data that travels in messages.
struct RemoteRegion {
  std::string key;  // opaque, made by the backend; at most 256 bytes
  std::uint64_t address = 0;
  std::uint64_t size = 0;
};

// Keeps memory registered. Destroying a Region while a put that names it is under way is a bug, and checked.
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
  // True if the region is host memory of a process on this machine, mapped into this process. The owner can
  // then usually map this peer's memory too (Link::map).
  virtual bool mapped() const { return false; }
};

// Memory of another process on this machine, mapped into this process for reading. The mapping stays valid
// until it is destroyed, even if the peer, the link and this fabric are gone. Bytes that the peer wrote
// before it sent a notice are visible when poll() returns that notice.
class Mapping {
 public:
  virtual ~Mapping() = default;
  virtual std::span<const std::byte> bytes() const = 0;
};

struct Put {
  const Region* source = nullptr;
  std::size_t source_offset = 0;
  std::size_t size = 0;  // 0: only the notice travels, and an Ended follows
  const Target* target = nullptr;
  std::size_t target_offset = 0;
  std::span<const std::byte> notification;  // copied before put() returns; at most kNotificationSizeMax
  std::uint64_t token = 0;            // chosen by the caller, returned in Ended
};

// What every backend checks before it starts a put: the notice is short enough, a put with bytes has source
// and target, and the put stays inside both.
inline bool within_bounds(const Put& put) {
  const auto inside = [&](std::size_t offset, std::size_t size) {
    return offset <= size && put.size <= size - offset;
  };
  if (put.notification.size() > kNotificationSizeMax || (put.size > 0 && (!put.source || !put.target))) return false;
  return (!put.source || inside(put.source_offset, put.source->memory().size)) &&
         (!put.target || inside(put.target_offset, put.target->size()));
}

class Link {
 public:
  virtual ~Link() = default;

  // Errors: corrupt if the key was not made by this peer's fabric; peer_gone.
  virtual Result<std::unique_ptr<Target>> open(const RemoteRegion& region) = 0;

  // For host memory that the peer got from allocate(). Errors: unsupported if this peer's memory cannot be
  // mapped; corrupt and peer_gone as in open(); io.
  virtual Result<std::unique_ptr<Mapping>> map(const RemoteRegion& region);

  // ok: the put has started, and an Ended with its token will follow.
  // would_block: nothing was started.
  // peer_gone: this link will never accept another put.
  // invalid_argument: the put exceeds its source or target, or its notice is too long.
  // io: memory of a device could not be copied, and nothing was started; description() has the reason.
  virtual Errc put(const Put& put) = 0;

  // Sends a notice without a put. Returns the same codes as put(); no Ended follows.
  virtual Errc notify(std::span<const std::byte> notification) = 0;

  // Names this link in FabricEvents::down; unique within its fabric.
  virtual std::uint32_t id() const = 0;
};

inline Result<std::unique_ptr<Mapping>> Link::map(const RemoteRegion&) {
  return fail(Errc::unsupported, "this fabric maps no memory of its peers");
}

// The end of a put: its source may be written again. ok: as far as the fabric can tell, the bytes are at the
// peer or will be there before the notice. peer_gone, timed_out: the bytes may or may not have arrived.
struct Ended {
  std::uint64_t token = 0;
  Errc status = Errc::ok;
};

struct Notification {
  Notification() {}  // not defaulted, so that emplace_back() does not clear all bytes
  // REQUIRES: at most kNotificationSizeMax bytes.
  explicit Notification(std::span<const std::byte> bytes) : size(static_cast<std::uint16_t>(bytes.size())) {
    std::copy(bytes.begin(), bytes.end(), data.begin());
  }
  std::uint16_t size = 0;
  std::array<std::byte, kNotificationSizeMax> data;  // only the first `size` bytes are set
  std::span<const std::byte> bytes() const { return {data.data(), size}; }
};

struct FabricEvents {
  std::vector<Ended> ended;
  std::vector<Notification> notifications;
  std::vector<std::uint32_t> down;  // links that accept no more puts or notices; each is named once

  bool empty() const { return ended.empty() && notifications.empty() && down.empty(); }
  void clear() {
    ended.clear();
    notifications.clear();
    down.clear();
  }
};

struct FabricLimits {
  std::size_t put_size_max = 0;
  std::size_t puts_in_flight_max = 0;  // per link
  bool device_memory = false;          // allocate_device() works
  bool reliable = true;
};

// Bytes sent and received through this fabric, notices included.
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
  // The devices and protocols in use, on one line, for --verbose.  The part before the first semicolon is a
  // summary.
  virtual std::string description() const = 0;
  virtual FabricLimits limits() const = 0;
  virtual Traffic traffic() const = 0;
  // The device whose memory allocate_device() returns; it lives as long as the fabric. Null: there is none.
  virtual DeviceMemory* device() const { return nullptr; }

  // Opaque bytes that another fabric of the same kind needs for connect().
  virtual std::string address() const = 0;

  // Allocates zeroed memory, registered as source and as target of puts. The fabric chooses where it lies.
  virtual Result<std::unique_ptr<Region>> allocate(std::size_t size) = 0;
  // Like allocate(), on the device that the fabric was made with (transports/device_memory.h). The CPU must
  // not access this memory; DeviceMemory::copy() moves bytes in and out.
  // The device must have finished writing a put's source before put(). Device work that starts after a notice
  // was returned sees the bytes of its put. Notices themselves are always host memory.
  // Errors: unsupported without a device.
  virtual Result<std::unique_ptr<Region>> allocate_device(std::size_t size);
  // Registers memory of the caller, on the host or on the fabric's device. The memory must outlive the
  // Region.
  virtual Result<std::unique_ptr<Region>> add_region(MemoryView memory) = 0;

  // Starts connecting; puts may follow at once. If the peer cannot be reached, the link goes down.
  virtual Result<std::unique_ptr<Link>> connect(std::string_view address) = 0;

  // Makes progress on everything under way, and appends what happened to `events`. Never blocks.
  virtual void poll(FabricEvents* events) = 0;

  // A descriptor that becomes readable when poll() may have something to do. -1: the fabric has none, and its
  // user waits by other means (the simulator).
  virtual int wait_fd() const = 0;
  // Prepares for sleeping on wait_fd(). False: events are pending, so call poll() before sleeping.
  virtual bool arm() = 0;
};

inline Result<std::unique_ptr<Region>> Fabric::allocate_device(std::size_t) {
  return fail(Errc::unsupported,
              "the " + std::string(name()) + " fabric has no device: it was made for host memory only");
}

}  // namespace gossamer
