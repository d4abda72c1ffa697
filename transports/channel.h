// Payloads between peers, delivered exactly once and in order, over any Fabric.
//
// A Transport has one channel per direction and peer. The receiver grants each sender a mailbox of `window`
// slots, and a sender may have that many payloads waiting there. A slot is free again when the receiver
// releases the arrival. Without a free slot the sender has no credit (has_credit) and must not send.
//
// Large payloads to a neighbour, a peer on the same machine (Target::mapped), are lent instead of copied:
// they stay in the send buffer, the neighbour reads them there, and only a notice travels. One buffer serves
// all its receivers and is free again when each has released the payload. If a receiver disconnects without
// releasing it, the receiver may still be reading: that memory is never written again, and the buffer gets
// new memory.
//
// If TransportSetup::memory is a device, mailboxes and send buffers are memory of the fabric's device.
// Payloads then go from device to device (docs/transports.md) and are never lent. The caller orders the
// device's work: writes to a buffer end before send(); reads of an arrival start after poll() and end before
// release(). Peers that use host memory and peers that use device memory understand each other.
//
// The messages are described in gossip/PROTOCOL.md. Every message is validated before it is used. A message
// that breaks the protocol is dropped and reported as a Fault that names the peer; the channel stays open.
//
// On an unreliable fabric (FabricLimits::reliable is false), payloads that are not acknowledged in time are
// sent again. Repeated and reordered payloads are dropped and sorted here.
//
// No call blocks. A Transport belongs to the thread of its fabric.
#pragma once

#include <cstddef>
#include <cstdint>
#include <limits>
#include <map>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/clock.h"
#include "base/ids.h"
#include "base/memory.h"
#include "base/payload.h"
#include "base/result.h"
#include "transports/fabric.h"
#include "transports/payload_bytes.h"

namespace gossamer {

class Reader;  // base/serial.h

inline constexpr std::size_t kZeroCopyDisabled = std::numeric_limits<std::size_t>::max();

struct TransportSetup {
  PeerId self = 0;
  std::size_t peers = 0;
  Incarnation incarnation = 1;
  std::uint64_t run = 0;             // the same for all peers of a run; peers with another number are refused
  std::size_t payload_size_max = 0;  // bytes of the largest payload of this run
  std::uint32_t window = 2;          // slots that each sender gets in its mailbox here, 1..64
  std::size_t send_buffers_max = 256;
  // Payloads of at least this size are lent to neighbours; smaller ones are copied. kZeroCopyDisabled: copy all.
  std::size_t zero_copy_min_bytes = std::size_t{64} << 10;
  // How long to wait for an acknowledgement on an unreliable fabric, and for the answer to a hello on any
  // fabric.
  Duration resend_after = std::chrono::milliseconds(200);
  // Computes and compares an XXH3 of every payload. Payloads in device memory are copied to the host for
  // this.
  bool checksum = false;
  // Where mailboxes and send buffers lie. cuda: on the fabric's device; without one, open() and lease() fail.
  // Each mailbox then takes device memory for `window` payloads as soon as it is opened.
  MemoryKind memory = MemoryKind::host;
};

// Memory to encode a payload into. The Transport owns it; pass it to send() or give_back().
struct SendBuffer {
  std::uint32_t index = 0;
  PayloadBytes<std::byte> bytes;  // payload_size_max
};

// A received payload. `bytes` stays valid and unchanged until release(), even if its sender is dropped, dies
// or restarts. Until then it occupies a slot of the sender's credit or, if it was lent, the sender's buffer.
struct Arrival {
  PeerId from = 0;
  PayloadHeader header;
  PayloadBytes<const std::byte> bytes;
};

// The outcome of one send.
struct Delivery {
  PeerId to = 0;
  Sequence sequence = 0;
  Errc status = Errc::ok;  // ok: the payload has arrived; peer_gone: it may or may not have
};

// Asks a peer to take part in a round. Needed if no payload tells the peer that the round is open. Takes no
// credit.
struct Request {
  PeerId peer = 0;         // the one that is asked; in an event the one that asks
  std::uint32_t bucket = 0;  // as in the header of that round's payloads, like the next two
  std::uint32_t view = 0;
  Round round = 0;
};

struct Fault {
  // This peer itself if the message does not name its sender, or if this peer's own device has failed.
  PeerId peer = 0;
  Error error;
};

struct TransportEvents {
  std::vector<Arrival> arrivals;
  std::vector<Delivery> deliveries;
  std::vector<Request> requests;
  std::vector<PeerId> gone;  // the fabric lost the link to this peer; reported once per incarnation
  // A new incarnation of this peer has said hello; reported once. set_peer() accepts it.
  std::vector<PeerId> restarted;
  std::vector<Fault> faults;  // protocol violations of peers, and failures of this peer's device

  void clear() {
    arrivals.clear();
    deliveries.clear();
    requests.clear();
    gone.clear();
    restarted.clear();
    faults.clear();
  }
};

class Transport {
 public:
  // The fabric and the clock must outlive the Transport.
  Transport(TransportSetup setup, Fabric& fabric, const Clock& clock);
  ~Transport();
  Transport(const Transport&) = delete;
  Transport& operator=(const Transport&) = delete;

  // Sets the address of a peer. A larger incarnation replaces the earlier one with all its state; a smaller
  // one is outdated and ignored.
  Result<> set_peer(PeerId peer, std::string address, Incarnation incarnation);
  // Drops a peer and its channels. The next poll() reports its unfinished sends as peer_gone.
  void drop_peer(PeerId peer);

  // Connects to a peer; `receive` also grants it a mailbox here. May be called again. Sending is possible
  // once the peer has granted a mailbox in turn (has_credit).
  // Errors: invalid_argument before set_peer(); peer_gone; unsupported if `memory` is a device's and the
  // fabric has none; errors of the fabric.
  Result<> open(PeerId peer, bool receive);

  bool has_credit(PeerId to) const;

  // So many payloads are on the way to this peer that another one would only wait behind them.
  bool busy(PeerId to) const;

  // Returns a buffer to encode into. Errors: would_block if all buffers are in use; unsupported as in open();
  // errors of the fabric.
  Result<SendBuffer> lease();
  void give_back(SendBuffer buffer);

  // Sends the first header.used bytes of the buffer to each peer in `to`. Do not write to the buffer
  // afterwards. The caller sets codec, phase, kind, round, view, count and used of the header; the Transport
  // sets the rest.
  // If `last` is true, the buffer returns to the pool once all its sends have ended and all borrowers have
  // released it. If `last` is false, call send() again, or give_back().
  // REQUIRES: has_credit() of each receiver.
  void send(const SendBuffer& buffer, const PayloadHeader& header, std::span<const PeerId> to, bool last);

  // All slots that this peer has granted to `from` are occupied.  They are free again in their order.
  bool mailbox_full(PeerId from) const;

  // A request may be lost, and is lost before open(): repeat it until the peer answers.
  void request(const Request& request);

  // Gives the slot or the lent buffer of an arrival back to its sender.
  void release(const Arrival& arrival);

  // Makes progress on all channels, and appends what happened to `events`.
  void poll(TransportEvents* events);

  // True if all sent payloads have been acknowledged, and all acknowledgements of received ones have been
  // sent.
  bool drained() const;

  // When to call poll() next, even if the fabric's descriptor does not become readable.
  Time next_deadline() const;

  std::size_t payload_size_max() const { return setup_.payload_size_max; }
  // The fabric's traffic. Lent payloads count as if they had been sent.
  Traffic traffic() const;
  // By receiver: bytes of the payloads that were handed to send(), without headers.
  const std::map<PeerId, std::uint64_t>& sent_to() const { return sent_to_; }

 private:
  struct Prefix;
  struct Peer;
  struct Buffer;
  struct Unacked;
  struct Borrowed;
  struct StoredPayload;
  struct PutInFlight {
    PeerId peer = 0;
    std::uint64_t generation = 0;
    Sequence sequence = 0;
    std::uint32_t buffer = 0;
    std::size_t size = 0;  // 0: lent, which keeps no network busy
    Round round = 0;
    Time ready;              // when it was handed to send()
    bool overtaken = false;  // a payload of a later round has waited for it long enough
  };
  // The mailbox of a dropped peer and the memory that the peer lent, kept while arrivals in them are
  // unreleased.
  struct Retired {
    std::unique_ptr<Region> mailbox;
    std::map<std::string, Borrowed> borrowed;
    std::size_t held = 0;
  };

  Result<> check_memory() const;
  Result<std::unique_ptr<Region>> allocate(std::size_t size);
  PayloadBytes<std::byte> bytes_of(const Region& region) const;
  Peer* find(PeerId peer) const;
  void say_hello(Peer& peer);
  void acknowledge(Peer& peer);
  static std::size_t on_the_way(const Peer& peer);
  static void learn(Peer& peer, Duration took);
  void end_sends(Peer& peer, std::vector<Delivery>* deliveries);
  bool put(Peer& peer, Unacked& sent);
  Time may_overtake(const Unacked& sent) const;
  bool report_unreadable(Peer& peer, Unacked& sent, std::string_view why);
  Result<std::uint32_t> checksum_of(std::uint32_t buffer, std::size_t size) const;
  bool lends(const Peer& peer, const Buffer& buffer, std::size_t size) const;
  void lend(Peer& peer, Sequence sequence, std::uint32_t buffer);
  void take_back(Peer& peer, Sequence consumed);
  void take_back(std::uint32_t buffer);
  Borrowed* borrow(Peer& peer, const RemoteRegion& region, Error* error);
  void unmap_spare(Peer& peer);
  Duration retry_interval(unsigned repeated) const;
  void pump(Peer& peer);
  bool starved(const Peer& peer) const;
  void unpin(std::uint32_t buffer);
  void release_retained(Unacked& sent);
  void drop_acknowledged(Peer& peer);
  void fault(PeerId peer, Errc code, std::string text, TransportEvents* events) const;
  void on_notification(std::span<const std::byte> notification, TransportEvents* events);
  void on_hello(const Prefix& prefix, Reader& reader, TransportEvents* events);
  void on_ack(Peer& peer, Reader& reader, TransportEvents* events);
  void on_lent(const Prefix& prefix, Reader& reader, TransportEvents* events);
  void on_declined(Peer& peer, Reader& reader, TransportEvents* events);
  void on_request(Peer& peer, Reader& reader, TransportEvents* events);
  void ping(Peer& peer, std::int64_t time, bool answer);
  void on_ping(Peer& peer, Reader& reader, TransportEvents* events);
  Peer* check_payload(const PayloadHeader& header, TransportEvents* events);
  void arrive(Peer& peer, const StoredPayload& payload, TransportEvents* events);
  void deliver(Peer& peer, const StoredPayload& payload, TransportEvents* events);
  std::optional<Fault> checksum_fault(const Arrival& arrival) const;
  void lose(Peer& peer, TransportEvents* events);

  TransportSetup setup_;
  Fabric& fabric_;
  const Clock& clock_;
  bool reliable_;
  std::map<PeerId, std::unique_ptr<Peer>> peers_;
  std::vector<std::unique_ptr<Buffer>> buffers_;
  std::vector<std::uint32_t> free_buffers_;
  std::map<std::uint32_t, PeerId> links_;      // fabric link id -> peer
  std::map<std::uint64_t, PutInFlight> puts_;  // by token
  std::uint64_t next_token_ = 1;
  std::uint64_t next_generation_ = 1;
  std::size_t lent_buffers_ = 0;
  std::uint64_t bytes_lent_ = 0, bytes_borrowed_ = 0;
  std::map<PeerId, std::uint64_t> sent_to_;
  std::vector<Retired> retired_;
  std::vector<Delivery> dropped_;  // of dropped peers, reported by the next poll()
  std::vector<Fault> own_faults_;  // of this peer's device, reported by the next poll()
  FabricEvents fabric_events_;
};

}  // namespace gossamer
