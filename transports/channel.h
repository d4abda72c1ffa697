// Exactly-once, in-order payload delivery between peers, over any Fabric.
//
// Flow control is credit-based. A Channels object has one channel per peer and direction. The receiver
// allocates a mailbox of `window` slots for each sender. Each payload occupies one slot until the receiver
// releases it. A sender without a free slot has no credit (see has_credit()) and must not send.
//
// Mailboxes come from a pool shared by all senders. On a time-varying graph the receiver revokes the
// mailboxes of past senders and grants them to upcoming ones (see set_active_senders()), so memory depends on
// the number of concurrent senders rather than on the number of peers.
//
// Slots are sized for the payloads of the model. For larger messages, the receiver can replace one sender's
// mailbox by one with larger slots (see enlarge_mailbox()).
//
// Large payloads for a peer on the same host (Target::mapped()) use zero-copy: only a notification is sent,
// and the receiver reads the payload directly from the send buffer. All receivers share one buffer, which is
// reused after each of them has released the payload. A receiver that disconnects without releasing may still
// be reading, so the sender replaces that buffer's memory instead of overwriting it.
//
// If ChannelsSetup::memory is MemoryKind::cuda, mailboxes and send buffers are allocated on the fabric's
// device, and zero-copy is not used (see docs/reference/clusters.md). The caller synchronizes the device:
// writes to a buffer must finish before send(), and reads of an arrival must happen between poll() and
// release(). Peers that use host memory interoperate with peers that use device memory.
//
// gossip/PROTOCOL.md specifies the messages. Every message is validated before use. An invalid message is
// dropped and reported as a Fault; the channel stays open.
//
// On an unreliable fabric (see FabricLimits::reliable), the sender retransmits unacknowledged payloads, and
// the receiver discards duplicates and restores the order. The same happens after a network link broke and
// was reopened (see ChannelsSetup::reconnect_timeout).
//
// All calls are non-blocking. Use a Channels object only on the thread that polls its fabric.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <limits>
#include <map>
#include <memory>
#include <optional>
#include <set>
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

// The parts of a Channels object, in transports/channel/.
namespace channel {
struct Environment;
class Handshake;
class LinkMonitor;
class MailboxPool;
class Pacer;
struct Peer;
class PeerTable;
struct Prefix;
class Receiver;
class SendBufferPool;
class Sender;
}  // namespace channel

inline constexpr std::size_t kZeroCopyDisabled = std::numeric_limits<std::size_t>::max();

struct ChannelsSetup {
  PeerId self = 0;
  std::size_t peers = 0;
  Incarnation incarnation = 1;
  std::uint64_t run = 0;             // run ID; peers with a different ID are rejected
  std::size_t payload_size_max = 0;  // size of the largest payload in bytes, unless a mailbox is enlarged
  std::uint32_t window = 2;          // mailbox slots per sender, 1 to 64
  // Size of the mailbox pool. open() never waits for another peer to return a mailbox: if none is free, it
  // allocates an extra one, and the pool shrinks again when the next is returned.
  std::size_t mailboxes_max = std::numeric_limits<std::size_t>::max();
  std::size_t send_buffers_max = 256;
  // Minimum payload size for zero-copy transfers to local peers. kZeroCopyDisabled copies all payloads.
  std::size_t zero_copy_min_bytes = std::size_t{64} << 10;
  // Initial retransmission timeout. Applies to hellos on every fabric, and to payloads on unreliable fabrics.
  Duration resend_after = std::chrono::milliseconds(200);
  // How long to keep reopening a broken link (see Link::can_reset()) before the peer is reported as gone.
  // Payloads on such links pin their buffers until they are acknowledged. Zero disables reconnection.
  Duration reconnect_timeout{};
  // After that timeout and one failed attempt, report an Outage, but keep the peer and continue to try.
  bool keeps_reconnecting = false;
  // Verifies every payload with an XXH3 checksum. Device payloads are copied to the host for hashing.
  bool checksum = false;
  // Location of mailboxes and send buffers. MemoryKind::cuda requires a fabric with a device, and allocates
  // device memory for `window` payloads as soon as a mailbox is opened.
  MemoryKind memory = MemoryKind::host;
  // Whether all peers go through the same rounds, so that the payloads of an earlier one are more urgent.
  // Asynchronous peers count their own rounds, and one exchange must not wait for another.
  bool shares_rounds = true;
  // The bytes up to which enlarge_mailbox() lets a mailbox grow. Must be equal on all peers.
  std::size_t mailbox_size_max = 0;
  // Optional. Lets a peer be registered when it is first used, or says hello. It should call set_peer().
  std::function<Result<>(PeerId)> register_peer = {};
};

// A buffer to encode a payload into, owned by the Channels object. Pass it to send() or return_buffer().
struct SendBuffer {
  std::uint32_t index = 0;
  PayloadBytes<std::byte> bytes;  // at least payload_size_max bytes
};

// A received payload. `bytes` stays valid and unchanged until release(), even if the sender is dropped, dies
// or restarts. Until then it uses one of the sender's credits and, with zero-copy, pins its send buffer.
struct Arrival {
  PeerId from = 0;
  PayloadHeader header;
  PayloadBytes<const std::byte> bytes;
};

// The outcome of one send.
struct Delivery {
  PeerId to = 0;
  Sequence sequence = 0;
  Errc status = Errc::ok;  // ok: delivered; peer_gone: delivery is unknown
};

// Asks a peer to participate in a round. Needed when the peer receives no payload that would signal the start
// of the round. Does not consume a credit.
struct Request {
  PeerId peer = 0;           // the recipient when sending, the sender in TransportEvents
  std::uint32_t bucket = 0;  // this field and the next two match the round's PayloadHeader
  std::uint32_t view = 0;
  Round round = 0;
};

struct Fault {
  // The peer at fault. The local rank if the sender is unknown or the local device failed.
  PeerId peer = 0;
  Error error;
};

// A link failure that has ended or has timed out.
struct Outage {
  PeerId peer = 0;
  Incarnation incarnation = 0;
  bool restored = false;  // otherwise reconnection timed out
  Duration duration{};
  std::string cause;  // may be empty
};

struct TransportEvents {
  std::vector<Arrival> arrivals;
  std::vector<Delivery> deliveries;
  std::vector<Request> requests;
  std::vector<PeerId> gone;  // Peers whose link failed, reported once per incarnation.
  // Peers that sent a hello with a newer incarnation, reported once. Call set_peer() to accept them.
  std::vector<PeerId> restarted;
  std::vector<Fault> faults;  // protocol violations and local device errors

  void clear() {
    arrivals.clear();
    deliveries.clear();
    requests.clear();
    gone.clear();
    restarted.clear();
    faults.clear();
  }
};

class Channels {
 public:
  // The fabric and the clock must outlive the Channels object.
  Channels(ChannelsSetup setup, Fabric& fabric, const Clock& clock);
  ~Channels();
  Channels(const Channels&) = delete;
  Channels& operator=(const Channels&) = delete;

  // Allocates mailboxes and send buffers in advance. Both pools still grow on demand.
  // Errors: unsupported as in open(); any fabric error.
  Result<> reserve(std::size_t mailboxes, std::size_t send_buffers);

  // Registers a peer's fabric address. A newer incarnation replaces all state of the previous one; an older
  // one is ignored. Errors: invalid_argument if `peer` is out of range or the local rank.
  Result<> set_peer(PeerId peer, std::string address, Incarnation incarnation);
  // The registered incarnation of a peer, or 0 if there is none.
  Incarnation incarnation(PeerId peer) const;
  // Drops a peer and its channels. The next poll() reports its unfinished sends as peer_gone.
  void drop_peer(PeerId peer);
  // Declares that an incarnation has died or left, so that it is reported as gone as soon as its link breaks.
  void stop_reconnecting(PeerId peer, Incarnation incarnation);
  // Declares that the link is not in use, so that neither drained() nor other payloads wait for the peer. The
  // channel is kept.
  void set_excluded(PeerId peer, bool excluded);
  // Returns the outages since the last call. has_outages() may be called from any thread.
  std::vector<Outage> take_outages();
  bool has_outages() const;

  // Connects to a peer and, if `receive` is set, allocates a mailbox for it. Idempotent. Sending becomes
  // possible once the peer has granted a mailbox in return (see has_credit()).
  // Errors: invalid_argument before set_peer(); those of ChannelsSetup::register_peer; peer_gone; unsupported
  // if device memory was requested but the fabric has no device; any fabric error.
  Result<> open(PeerId peer, bool receive);

  // Whether the pool is too small to give every peer a permanent mailbox.
  bool shares_mailboxes() const { return setup_.mailboxes_max < setup_.peers - 1; }

  // Declares the peers that are sending now or will send next. If the pool is running out, the mailboxes of
  // all others are revoked. Active senders that open() has connected get a mailbox as soon as one is free.
  void set_active_senders(const std::set<PeerId>& senders);

  // The payload size with which consecutive messages of this many bytes do not wait for credit, as far as
  // ChannelsSetup::mailbox_size_max allows. It is at least payload_size_max(), and equal on all peers.
  std::size_t payload_size_for(std::size_t message_size) const;
  // Lets `from` send payloads of a size that payload_size_for() has returned. If they do not fit, the next
  // open() or poll() begins to replace its mailbox, which pauses the sender for a round trip.
  void enlarge_mailbox(PeerId from, std::size_t payload_size);
  // The size of the largest payload that the peer accepts. It never decreases for one incarnation.
  std::size_t payload_size_to(PeerId to) const;

  bool has_credit(PeerId to) const;  // true if the peer's mailbox has a free slot

  // True if the link to this peer is saturated, so that another payload would only be queued.
  bool busy(PeerId to) const;

  // Takes a send buffer from the pool, which holds payload_size_max() bytes, or `size` if that is more.
  // Errors: would_block if all buffers are in use; unsupported as in open(); any fabric error.
  Result<SendBuffer> lease(std::size_t size = 0);
  void return_buffer(SendBuffer buffer);

  // Sends the first header.used bytes of the buffer to each peer in `to`. Do not modify the buffer
  // afterwards. The caller sets the header's codec, phase, kind, round, view, count and used fields;
  // send() sets the rest.
  // If `last` is true, the buffer returns to the pool once all sends have completed and all zero-copy
  // receivers have released it. Otherwise call send() again, or return_buffer().
  //
  // `hop` orders the payloads for different receivers. On a saturated link, hop h waits for the arrival of
  // hop h - 1 of the same round and bucket, and hop 0 for the later hops of the previous round. The wait is
  // limited to a few transfer times, and ends if that link fails. Only poll() ends it, so the caller must
  // keep polling.
  // REQUIRES: each receiver has_credit(), and header.used is at most its payload_size_to().
  void send(const SendBuffer& buffer, const PayloadHeader& header, std::span<const PeerId> to, bool last,
            std::optional<std::uint32_t> hop = {});

  // True if all mailbox slots for `from` are occupied. Slots are freed in sequence order.
  bool mailbox_full(PeerId from) const;

  // Sends a request on a best-effort basis; it is dropped before open(). Retry until the peer responds.
  void request(const Request& request);

  // Returns the arrival's credit, and any zero-copy buffer, to its sender.
  void release(const Arrival& arrival);

  // Drives the channels that have work, and appends new events to `events`.
  void poll(TransportEvents* events);

  // True if every sent payload has been acknowledged and no acknowledgement is waiting to be sent. Ignores
  // peers that are lost, excluded or have departed.
  bool drained() const;
  // True if a payload will not reach its peer unless poll() is called again.
  bool must_poll_for_sends() const;

  // The time by which poll() must be called, even if the fabric's descriptor does not become readable.
  Time next_deadline() const;

  std::uint32_t window() const { return setup_.window; }
  std::size_t payload_size_max() const { return setup_.payload_size_max; }
  // The fabric's traffic counters, plus zero-copy payloads.
  Traffic traffic() const;
  // Payload bytes passed to send() for each receiver, excluding headers.
  const std::map<PeerId, std::uint64_t>& sent_to() const;
  // Restarts the byte counts of traffic() and sent_to() at zero.
  void reset_traffic();
  // The bytes that traffic() leaves out because of reset_traffic().
  const Traffic& traffic_before_reset() const { return traffic_at_reset_; }
  // When poll() last saw payload bytes leave or arrive. Hellos, requests and pings do not count, because they
  // continue during a stall.
  std::optional<Time> last_moved() const { return last_moved_; }
  // For each receiver: the total time in which a payload was on its way there, as of the last poll().
  std::map<PeerId, Duration> sending_times() const;
  // The total time in which a payload was on its way to any receiver, as of the last poll().
  Duration sending_time() const { return sending_time_; }
  // Whether a payload is on its way to this peer over a working link, or waits for its first put.
  bool is_sending_to(PeerId to) const;
  // The shortest round trip to this peer so far, or zero if none has been measured.
  Duration round_trip(PeerId to) const;
  // The payload bytes of a PayloadHeader::bucket that were passed to send(), and may not have arrived yet.
  std::uint64_t unacknowledged_bytes(PeerId to, std::uint32_t bucket) const;

 private:
  Result<> register_if_new(PeerId id) const;
  Time next_deadline(const channel::Peer& peer) const;
  bool is_idle(const channel::Peer& peer) const;
  void send_pending(channel::Peer& peer);
  void poll_fabric(TransportEvents* events);
  void on_notification(std::span<const std::byte> notification, TransportEvents* events);
  void on_control(const channel::Prefix& prefix, Reader& reader, TransportEvents* events);
  void on_hello(const channel::Prefix& prefix, Reader& reader, TransportEvents* events);
  void on_zero_copy(const channel::Prefix& prefix, Reader& reader, TransportEvents* events);
  void on_request(PeerId sender, Reader& reader, TransportEvents* events);
  void deliver_arrivals(channel::Peer& peer, TransportEvents* events);

  ChannelsSetup setup_;
  // Each part uses only those before it.
  std::unique_ptr<channel::Environment> environment_;
  std::unique_ptr<channel::PeerTable> peers_;
  std::unique_ptr<channel::SendBufferPool> buffers_;
  std::unique_ptr<channel::MailboxPool> mailboxes_;
  std::unique_ptr<channel::Pacer> pacer_;
  std::unique_ptr<channel::Sender> sender_;
  std::unique_ptr<channel::Receiver> receiver_;
  std::unique_ptr<channel::LinkMonitor> link_monitor_;
  std::unique_ptr<channel::Handshake> handshake_;

  std::vector<Delivery> dropped_;  // sends to dropped peers, reported by the next poll()
  FabricEvents fabric_events_;     // a member, so that poll() reuses its memory
  Traffic traffic_at_reset_;
  std::optional<Time> last_moved_;
  Duration sending_time_{};
};

}  // namespace gossamer
