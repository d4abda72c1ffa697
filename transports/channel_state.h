// Private to Transport: what channel.cc and channel_notices.cc share.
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

// The layout of control notices is in gossip/PROTOCOL.md.
inline constexpr std::uint32_t kControlMagic = 0x43535347;  // "GSSC"
enum class NotificationKind : std::uint16_t { hello = 1, ack = 2, lent = 3, declined = 4, request = 5, ping = 6 };

inline Writer begin_notification(NotificationKind kind, const TransportSetup& setup, Incarnation to) {
  Writer writer;
  writer.put(kControlMagic);
  writer.put(kWireVersion);
  writer.put(kind);
  writer.put(setup.self);
  writer.put(setup.incarnation);
  writer.put(to);
  return writer;
}

// The beginning of a control notice, after magic number, version and kind.
struct Transport::Prefix {
  PeerId sender = 0;
  Incarnation incarnation = 0;  // of the sender
  Incarnation to = 0;           // of the receiver, as the sender knows it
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

// The checksum of a payload; never 0, because 0 means "no checksum". Bytes of a device are copied to the host
// in pieces. Errors: those of DeviceMemory::copy().
Result<std::uint32_t> payload_checksum(PayloadBytes<const std::byte> bytes);

// The size of a mailbox's slots and of send buffers. Large ones are an odd multiple of 8 KiB: regions tend to
// lie directly behind each other, and mixing reads several at once. Inputs whose distance is a multiple of
// 256 MiB are mixed half as fast (docs/measurements.md).
inline std::size_t slot_size(const TransportSetup& setup) {
  constexpr std::size_t kLine = 64, kTwoPages = 8192, kLarge = std::size_t{1} << 20;
  const std::size_t payload = std::max<std::size_t>(setup.payload_size_max, 1);
  const auto units = [&](std::size_t unit) { return (payload + unit - 1) / unit; };
  return payload < kLarge ? units(kLine) * kLine : (units(kTwoPages) | 1) * kTwoPages;
}

struct Transport::Buffer {
  std::unique_ptr<Region> region;
  // Uses of the buffer: by the caller of lease(), by unacknowledged payloads, by puts under way, and by
  // receivers that it is lent to.
  std::uint32_t pins = 0;
  std::uint32_t lent = 0;  // receivers that it is lent to
  // A receiver disconnected without releasing the buffer and may still read it: its memory is never written
  // again.
  bool tainted = false;
};

// A payload that was sent and is not yet acknowledged.
struct Transport::Unacked {
  Sequence sequence = 0;
  PayloadHeader header;
  std::uint32_t buffer = 0;
  bool lent = false;  // the receiver reads it in the send buffer; only a notice travels
  // Pins the buffer for a put that is still to start; a put under way has a pin of its own.
  bool retained = true;
  bool in_flight = false;
  Time ready;                // when it was handed to send()
  bool unreadable = false;   // its device memory could not be read; reported once
  std::optional<Time> sent;  // the last put, or the last failed attempt to read the memory
  unsigned attempts = 0;     // puts, or failures to read the memory
};

// A send buffer of a neighbour, mapped to read lent payloads in it.
struct Transport::Borrowed {
  std::unique_ptr<Mapping> mapping;
  std::size_t held = 0;    // payloads in it that have arrived and are not released
  std::uint64_t used = 0;  // number of its last use; the least recently used one is unmapped first
};

// A payload that has arrived. Its bytes lie in the sender's buffer or in a slot of this peer's mailbox.
struct Transport::StoredPayload {
  PayloadHeader header;
  Borrowed* from = nullptr;  // null: in the mailbox
  std::size_t offset = 0;
  bool released = false;
};

// How many payloads on the way to a peer keep that way busy, see Transport::busy(): at least two, because the
// next one leaves while this side has not yet heard that the last one has arrived.
inline constexpr std::size_t kKeepBusyLeast = 2, kKeepBusyMost = 64;

struct Transport::Peer {
  PeerId id = 0;
  // Unique among all Peers of a Transport, so that a late Ended is not taken for one of a later Peer.
  std::uint64_t generation = 0;
  std::string address;
  Incarnation incarnation = 0;
  Incarnation announced = 0;  // the newest incarnation that was reported as restarted
  std::unique_ptr<Link> link;
  bool gone = false;

  // Sending to the peer.
  std::unique_ptr<Target> target;  // its mailbox for this peer; null until its hello has arrived
  std::uint64_t slot_size = 0;
  std::uint32_t slots = 0;
  Sequence sent = 0;
  Sequence consumed_there = 0;  // the peer has released all payloads up to this one
  Sequence received_there = 0;  // the peer has received all payloads up to this one
  std::deque<Unacked> unacked;  // by ascending sequence
  // Payloads that the peer has not released, and the buffers that they are lent in; by ascending sequence.
  std::deque<std::pair<Sequence, std::uint32_t>> lent;
  bool declines = false;  // it cannot map this peer's memory, and gets copies
  std::size_t keep_busy = kKeepBusyMost;
  PayloadHeader newest;  // of the last payload sent; repeated as a probe, see starved()
  unsigned probes = 0;   // probes sent without an answer
  Time probed;           // time of the last acknowledgement or probe; used on unreliable fabrics

  // Receiving from the peer.
  bool receive = false;
  std::unique_ptr<Region> mailbox;
  Sequence received = 0;                     // all payloads up to this one have been returned by poll()
  Sequence consumed = 0;                     // all payloads up to this one have been released
  std::map<Sequence, StoredPayload> early;   // arrived before an earlier payload
  std::map<Sequence, StoredPayload> held;    // returned by poll(), not yet counted in `consumed`
  std::map<std::string, Borrowed> borrowed;  // by the region's key
  std::uint64_t borrows = 0;
  std::set<Sequence> declined;  // lent payloads that could not be mapped; the peer is not yet told
  bool ack_due = false;

  bool hello_due = false;
  bool hello_known = false;  // the peer has confirmed the present hello
  std::optional<Time> hello_sent;
  unsigned hellos = 0;          // repetitions so far
  std::optional<Time> granted;  // when the first hello with a mailbox left
  bool awake = false;           // the peer had said hello before it answered that, so the answer was prompt
  bool greeted = false;         // a hello has come

  std::optional<Duration> round_trip;  // the shortest that the answer to that, or to a ping, took
  void answered(Duration took) { round_trip = std::min(round_trip.value_or(took), took); }
};

}  // namespace gossamer
