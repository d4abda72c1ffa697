// Shared-memory communication between fabrics on one host, bypassing the network library. Internal; see
// core_fabric.h.
//
// The sender's thread copies a put directly into the receiver's mapped region. The notification, and the data
// of a small put, go through a ring (ring.h). A put into device memory goes to a staging area in shared
// memory, from which the receiver's poll() starts its upload (stager.h).
//
// Two fabrics use one ring per direction, regardless of the number of links. The sender owns the ring, so it
// can write before the receiver has opened it, and rings are only allocated where there is traffic.
//
// A fabric's address contains handles to its doorbell and its ring registry (shm_registry.h). A sender
// announces a ring by storing its PID and file descriptor in the registry with one compare-and-swap, so a
// crash cannot leave a partial entry. The receiver opens and validates the ring.
//
// A peer closes its doorbell on graceful shutdown; a crash is detected by watch_process(). In both cases the
// messages remaining in its ring are delivered first.
//
// poll() reads the recently active rings and checks the others round-robin, so its cost is independent of the
// number of peers. After a sleep it checks all of them.
#pragma once

#include <array>
#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <unordered_map>
#include <utility>
#include <vector>

#include "transports/common/core_state.h"
#include "transports/common/doorbell.h"
#include "transports/common/ring.h"
#include "transports/common/shared_memory.h"
#include "transports/common/waiter.h"
#include "transports/common/wire.h"
#include "transports/device_memory.h"
#include "transports/fabric.h"

namespace gossamer {

struct RegistryLayout;

class ShmTransport {
 public:
  // Another fabric on this host, with the rings to it and from it.
  struct LocalPeer;
  using LinkState = LinkTo<LocalPeer>;

  struct LocalPeer {
    std::uint64_t nonce = 0;
    std::optional<RemoteDoorbell> bell;
    bool gone = false;
    bool active = false;

    SharedMemory out_memory;
    std::optional<ring::Writer> out;
    bool ring_accepted = false;  // the local peer has mapped `out_memory`
    bool blocked = false;        // a caller got would_block for this ring

    SharedMemory in_memory;
    std::optional<ring::Reader> in;
    // wake_blocked_writer() has not run since the last read.
    bool wake_check_due = false;
  };

  // Creates the transport for fabric `nonce`. Errors: io; unsupported if other processes cannot access this
  // process's memory.
  static Result<std::shared_ptr<ShmTransport>> make(std::uint64_t nonce, std::size_t puts_in_flight_max = 64);
  ~ShmTransport() { close(); }

  // The value of wire::Address::shm_address.
  std::string address() const;

  // Connects to a local peer. Returns null if the peer is reachable only through the network library.
  std::shared_ptr<LinkState> connect(const wire::Address& address);
  void forget(const std::shared_ptr<LinkState>& link);
  // Marks a link as down after its library connection broke. False if this is not a link to a local peer.
  bool lose_link(std::uint32_t id);
  // Reports all links as down.
  void lose_links();

  // Registers a target for puts from local peers. For device memory, they write to `on_device->shared`, and
  // no upload from there may be in flight when the region is removed.
  void add_region(std::uint64_t id, MemoryView memory, const RegionMemory* on_device = nullptr) {
    regions_.emplace(id, Destination{memory, on_device});
  }
  void remove_region(std::uint64_t id) {
    regions_.erase(id);
    pins_.erase(id);
    last_region_ = {};
  }

  // Whether the data of a put goes through the ring. Copying a small put to its target would move more cache
  // lines between cores.
  static bool is_inline(const Put& put) { return put.size <= ring::kBytesMax - put.notification.size(); }
  // `to` is the mapped target region, and may be empty for an empty put. `data` is in host memory. Unless the
  // put is inline, it may be the target itself. REQUIRES: the caller has checked all bounds.
  Errc put(const std::shared_ptr<LinkState>& link, const Put& put, const std::byte* data,
           std::uint64_t region, std::span<std::byte> to);
  Errc notify(const std::shared_ptr<LinkState>& link, std::span<const std::byte> notification);

  void poll(FabricEvents* events);
  bool arm();
  void disarm();
  int fd() const { return waiter_.fd(); }
  // Waits up to 200 ms for peers to open rings with unread messages, then notifies them of the shutdown.
  void close();

  // A local peer that has shut down or crashed. take_departures() returns each one once.
  struct Departure {
    std::uint64_t nonce = 0;
    bool died = false;  // its process exited without closing the fabric
  };
  std::vector<Departure> take_departures() { return std::exchange(departures_, {}); }

  const Traffic& traffic() const { return traffic_; }
  // The last error from mapping a local peer's memory.
  const std::string& mapping_error() const { return mapping_error_; }
  // The last device copy error.
  const std::string& device_error() const { return device_error_; }
  // Maps a local peer's region. The result is empty on failure.
  SharedMemory map(const wire::RegionKey& key);

 private:
  struct Destination {
    MemoryView memory;
    const RegionMemory* on_device;
  };
  struct CompletedPut {
    Completion completion;
    LinkState* link = nullptr;  // null if the link was destroyed
  };

  ShmTransport(std::uint64_t nonce, std::size_t puts_in_flight_max)
      : nonce_(nonce), puts_in_flight_max_(puts_in_flight_max) {}

  RegistryLayout& registry() const;
  bool announce_ring(const SharedHandle& registry_handle, LocalPeer& peer);
  void open_announced_rings();
  bool open_ring(std::uint64_t process, std::uint64_t descriptor);
  std::shared_ptr<LocalPeer> find_or_add_peer(std::uint64_t nonce, const wire::Process& process,
                                              const DoorbellHandle& bell);

  void wake_blocked_writer(LocalPeer& peer);
  // Delivers the messages in the local peer's ring.
  void drain(LocalPeer& peer, FabricEvents* events) {
    if (!peer.in) return;
    if (peer.in->pending()) {
      read_ring(peer, events);
    } else if (peer.wake_check_due) {
      wake_blocked_writer(peer);
    }
  }
  void read_ring(LocalPeer& peer, FabricEvents* events);
  bool deliver(const ring::Message& message, std::span<const std::byte> bytes, FabricEvents* events);
  bool store_inline_put(const ring::Message& message, std::span<const std::byte> body);
  bool finish_written_put(const ring::Message& message);
  const Destination* destination(const ring::Message& message);
  void reject(LocalPeer& peer, ring::ReaderStatus reader_status);
  void check(LocalPeer& peer, FabricEvents* events);
  bool has_events(LocalPeer& peer);
  void mark_lost(LocalPeer& peer, bool died, FabricEvents* events);
  void mark_lost(LinkState& link);
  void drop_ring(LocalPeer& peer);
  void mark_active(LocalPeer& peer);
  void remove_departed();

  Errc check_space(LocalPeer& peer);
  void flush_events(FabricEvents* events);
  bool all_rings_accepted();

  std::uint64_t nonce_;
  std::size_t puts_in_flight_max_;
  std::uint64_t user_ = 0;
  std::uint64_t machine_ = 0;
  bool open_ = true;
  Doorbell bell_;
  SharedMemory registry_;
  Waiter waiter_;
  bool asleep_ = false;  // asleep, or going to sleep
  bool slept_ = false;   // arm() was called since the last poll
  unsigned polls_ = 0;
  std::string mapping_error_;
  std::string device_error_;

  std::unordered_map<std::uint64_t, std::shared_ptr<LocalPeer>> peers_;  // by nonce
  std::vector<std::shared_ptr<LocalPeer>> poll_order_;  // the same peers, for round-robin polling
  std::array<LocalPeer*, 8> active_{};                  // recently active peers, read by every poll
  std::size_t next_active_ = 0;                         // the entry of active_ that is replaced next
  std::size_t next_ = 0;                                // the entry of poll_order_ that is checked next
  bool any_gone_ = false;

  std::unordered_map<std::uint64_t, Destination> regions_;
  std::unordered_map<std::uint64_t, std::shared_ptr<void>> pins_;  // of the staging areas that are in use
  std::pair<std::uint64_t, Destination> last_region_;  // most recently used region; the id is 0 if unset
  std::unordered_map<std::uint32_t, std::shared_ptr<LinkState>> links_;
  // Events that poll() has not returned yet.
  std::vector<CompletedPut> completions_;
  std::vector<std::uint32_t> down_;
  std::vector<Departure> departures_;
  Traffic traffic_;
  std::uint64_t rejected_ = 0;  // messages that were invalid or addressed an unknown region
  // Link IDs use the upper half of the range; the network library uses the lower half.
  std::uint32_t next_link_ = std::uint32_t{1} << 31;
};

}  // namespace gossamer
