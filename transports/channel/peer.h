// Internal state of Channels, shared by its send and receive paths.
#pragma once

#include <algorithm>
#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <utility>

#include "base/serial.h"
#include "transports/channel.h"

namespace gossamer {

// The layout of control notifications is in gossip/PROTOCOL.md.
inline constexpr std::uint32_t kControlMagic = 0x43535347;  // "GSSC"
enum class NotificationKind : std::uint16_t {
  hello = 1,
  ack = 2,
  zero_copy = 3,
  declined = 4,
  request = 5,
  ping = 6,
  grant = 7,
  grant_ack = 8
};

inline Writer begin_notification(NotificationKind kind, const ChannelsSetup& setup, Incarnation to) {
  Writer writer;
  writer.put(kControlMagic);
  writer.put(kWireVersion);
  writer.put(kind);
  writer.put(setup.self);
  writer.put(setup.incarnation);
  writer.put(to);
  return writer;
}

// Fields common to all control notifications. They follow the magic number, version and kind.
struct Channels::Prefix {
  PeerId sender = 0;
  Incarnation incarnation = 0;  // the sender's incarnation
  Incarnation to = 0;           // the receiver's incarnation, as known to the sender
};

inline void write_region(Writer& writer, const RemoteRegion& region) {
  writer.put(region.address);
  writer.put(region.size);
  writer.text(region.key);
}
inline RemoteRegion read_region(Reader& reader) {
  RemoteRegion region;
  region.address = reader.get<std::uint64_t>();
  region.size = reader.get<std::uint64_t>();
  region.key = reader.text();
  return region;
}

// Returns the checksum of a payload; never 0, which means "no checksum". Device memory is copied to the host
// in chunks. Errors: see DeviceMemory::copy().
Result<std::uint32_t> payload_checksum(PayloadBytes<const std::byte> bytes);

// Size of a mailbox slot or send buffer, in bytes. Large sizes are rounded up to an odd multiple of 8 KiB:
// regions tend to be adjacent, and mixing runs at half speed when its inputs are a multiple of 256 MiB apart
// (see docs/concepts/benchmark.md).
inline std::size_t slot_size(std::size_t payload_size) {
  constexpr std::size_t kLine = 64, kTwoPages = 8192, kLarge = std::size_t{1} << 20;
  const std::size_t payload = std::max<std::size_t>(payload_size, 1);
  const auto units = [&](std::size_t unit) { return (payload + unit - 1) / unit; };
  return payload < kLarge ? units(kLine) * kLine : (units(kTwoPages) | 1) * kTwoPages;
}
inline std::size_t slot_size(const ChannelsSetup& setup) { return slot_size(setup.payload_size_max); }

struct Channels::Buffer {
  std::unique_ptr<Region> region;
  // Reference count: the caller of lease(), unacknowledged payloads, puts in flight and zero-copy receivers.
  std::uint32_t pins = 0;
  std::uint32_t zero_copy_readers = 0;  // receivers that read it in place
  // A receiver disconnected without releasing the buffer and may still read it, so it must not be reused.
  bool tainted = false;
};

// A payload that was sent and is not yet acknowledged.
struct Channels::Unacked {
  Sequence sequence = 0;
  PayloadHeader header;
  std::uint32_t buffer = 0;
  bool zero_copy = false;  // the receiver reads the send buffer in place
  // Pins the buffer for a future put. A put in flight holds its own pin.
  bool retained = true;
  bool in_flight = false;
  bool awaits_ack = false;   // sent over a reliable link, and retransmitted only if that link breaks
  Time ready;                // time of the send() call
  bool unreadable = false;   // a device read error has been reported
  std::optional<Time> sent;  // time of the last attempt
  unsigned attempts = 0;     // puts and failed device reads
  // The `hop` of send(), until the payload has arrived. Zero-copy payloads have none.
  std::optional<std::uint32_t> pending_hop = {};

  // Whether `earlier` belongs to the previous hop, and both have yet to arrive.
  bool follows(const Unacked& earlier) const {
    if (!pending_hop || !earlier.pending_hop) return false;
    if (*pending_hop == 0) return earlier.header.round + 1 == header.round && *earlier.pending_hop > 0;
    return earlier.header.round == header.round && earlier.header.bucket == header.bucket &&
           *earlier.pending_hop + 1 == *pending_hop;
  }
};

// A local peer's send buffer, mapped for zero-copy reads.
struct Channels::MappedBuffer {
  std::unique_ptr<Mapping> mapping;
  std::size_t held = 0;    // unreleased payloads in this buffer
  std::uint64_t used = 0;  // logical time of the last use, for LRU eviction
};

// A received payload, stored in the sender's buffer or in a mailbox slot.
struct Channels::StoredPayload {
  PayloadHeader header;
  MappedBuffer* from = nullptr;  // null if the payload is in the mailbox
  std::size_t offset = 0;
  bool released = false;
};

// Bounds on the number of in-flight payloads that saturate a link; see Channels::busy(). The minimum is two,
// so that the next payload is sent while the previous completion is pending.
inline constexpr std::size_t kMinPipelineDepth = 2, kMaxPipelineDepth = 64;

struct Channels::Peer {
  PeerId id = 0;
  // Unique within a Channels object, so that a late Completion is not attributed to a re-added peer.
  std::uint64_t generation = 0;
  std::string address;
  Incarnation incarnation = 0;
  Incarnation announced = 0;  // the newest incarnation that was reported as restarted
  std::unique_ptr<Link> link;
  bool gone = false;

  // Lasts from a link failure until the reply to a ping over a new link.
  struct Reconnection {
    Time since;
    std::string cause;
    unsigned attempts = 0;
    Time attempt_at;         // time of the next attempt or, if `connected`, the current one
    bool connected = false;  // `link` is new and has not failed
    bool timed_out = false;
  };
  std::optional<Reconnection> reconnection;
  bool resettable = false;  // the link is reopened if it breaks
  bool departed = false;    // see stop_reconnecting()
  bool excluded = false;    // see set_excluded()
  Time pinged;              // see ping_deadline()
  unsigned pings = 0;

  bool link_down() const { return reconnection && !reconnection->connected; }
  // Whether payloads can be expected to arrive. No payload for another peer may wait for them otherwise.
  bool reachable() const { return !gone && !departed && !excluded && !reconnection; }
  void restart_pings(Time now) {
    pinged = now;
    pings = 0;
  }

  // Send state.
  RemoteRegion remote_mailbox;
  std::unique_ptr<Target> target;  // the remote mailbox; null unless currently granted
  std::uint64_t slot_size = 0;
  std::uint32_t slots = 0;
  std::size_t remote_payload_size = 0;  // see payload_size_to()
  Sequence sent = 0;
  Sequence remote_consumed = 0;  // the peer has released all payloads up to this one
  Sequence remote_received = 0;  // the peer has received all payloads up to this one
  std::deque<Unacked> unacked;   // sorted by sequence number
  // Unreleased zero-copy payloads and their buffer indices, sorted by sequence number.
  std::deque<std::pair<Sequence, std::uint32_t>> zero_copy_sends;
  bool copy_only = false;  // the peer cannot map our memory
  std::size_t pipeline_depth = kMaxPipelineDepth;
  PayloadHeader newest;               // header of the last payload sent; see needs_probe()
  unsigned probes = 0;                // unanswered probes
  Time probed;                        // time of the last acknowledgement or probe; used on unreliable fabrics
  Duration sending_time{};            // see sending_times()
  std::optional<Time> sending_since;  // the end of `sending_time`, while a payload is on its way
  // A moving average of the time that one payload of a hop takes to arrive, once it is the first in line.
  Duration hop_transfer_time{};
  int timed_transfers = 0;  // the length of that average
  std::optional<Time> last_hop_arrival;

  // Receive state.
  bool receive = false;
  std::unique_ptr<Region> mailbox;
  Sequence received = 0;                           // all payloads up to this one have been returned by poll()
  Sequence consumed = 0;                           // all payloads up to this one have been released
  std::map<Sequence, StoredPayload> out_of_order;  // waiting for an earlier payload
  std::map<Sequence, StoredPayload> held;          // returned by poll(), not yet counted in `consumed`
  std::map<std::string, MappedBuffer> mapped_buffers;  // by the region's key
  std::uint64_t lru_clock = 0;
  std::set<Sequence> declined;  // unmappable zero-copy payloads, not yet reported to the sender
  bool ack_due = false;

  std::size_t payload_size = 0;                             // the largest that the peer may send
  std::size_t wanted_payload_size = 0;                      // see enlarge_mailbox()
  std::vector<std::unique_ptr<Region>> replaced_mailboxes;  // they may contain payloads in `held`
  bool needs_larger_mailbox() const { return wanted_payload_size > payload_size; }

  // A mailbox grant. The hello grants epoch 0; afterwards odd epochs revoke and even epochs grant.
  struct Grant {
    std::uint64_t epoch = 0;
    bool acknowledged = true;
    std::optional<Time> sent = {};
    unsigned attempts = 0;

    bool revoked() const { return epoch % 2 == 1; }
    void advance() { *this = {.epoch = epoch + 1, .acknowledged = false}; }
  };
  Grant grant;         // the mailbox that we granted to the peer
  Grant remote_grant;  // the mailbox that the peer granted to us

  // A revocation is acknowledged only after the last put into the mailbox has completed and arrived.
  bool grant_ack_due() const {
    return !remote_grant.acknowledged && (!remote_grant.revoked() || unacked.empty());
  }

  bool hello_due = false;
  bool hello_confirmed = false;  // the peer has confirmed our current hello
  std::optional<Time> hello_sent;
  unsigned hellos = 0;            // retransmissions so far
  std::optional<Time> granted;    // when the first hello with a mailbox was sent
  bool round_trip_valid = false;  // the peer was already polling when it answered that hello
  bool hello_received = false;    // at least one hello has arrived

  std::optional<Duration> round_trip;  // minimum over the handshake and all pings
  void record_round_trip(Duration elapsed) { round_trip = std::min(round_trip.value_or(elapsed), elapsed); }
};

}  // namespace gossamer
