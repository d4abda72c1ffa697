// What a Channels object knows about each remote peer. Internal.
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
#include <vector>

#include "transports/channel/environment.h"

namespace gossamer::channel {

// A payload that was passed to Channels::send(), and is not yet acknowledged.
struct Unacked {
  PayloadHeader header;
  std::uint32_t buffer = 0;  // its index in the SendBufferPool
  bool zero_copy = false;    // the receiver reads the send buffer in place
  // It pins the buffer for a future put. A put in flight holds its own pin.
  bool retained = true;
  bool in_flight = false;
  bool awaits_ack = false;  // sent over a reliable link, and retransmitted only if that link breaks
  bool unreadable = false;  // a device read error has been reported
  Time ready;               // time of the send() call
  std::optional<Time> last_attempt = {};
  unsigned attempts = 0;  // puts and failed device reads
  // The `hop` of send(), until the payload has arrived. Zero-copy payloads have none.
  std::optional<std::uint32_t> pending_hop = {};

  // Whether it has yet to be put, or will be put again if no acknowledgement arrives in time.
  bool awaits_put() const { return retained && !in_flight && !awaits_ack; }
};

// The payloads that go to one peer. Sender maintains it.
struct SendState {
  // A zero-copy payload that the peer has not released.
  struct ZeroCopySend {
    Sequence sequence = 0;
    std::uint32_t buffer = 0;
  };

  Sequence sent = 0;                         // the number of the latest payload
  Sequence received = 0;                     // the peer has received all payloads up to this one
  Sequence consumed = 0;                     // the peer has released all payloads up to this one
  std::deque<Unacked> unacked;               // sorted by sequence number
  std::deque<ZeroCopySend> zero_copy_sends;  // sorted by sequence number
  bool copy_only = false;                    // the peer cannot map our memory

  // On an unreliable fabric, a probe asks the peer to repeat an acknowledgement that may have been lost.
  PayloadHeader newest;  // the header of the latest payload, which serves as the probe
  unsigned probes = 0;   // unanswered probes
  Time probed;           // time of the last acknowledgement or probe
};

// Bounds on the number of payloads in flight that saturate a link; see Channels::busy(). The minimum is two,
// so that the next payload is sent while the previous completion is pending.
inline constexpr std::size_t kMinPipelineDepth = 2;
inline constexpr std::size_t kMaxPipelineDepth = 64;

// Measurements of the link to one peer. Pacer maintains it.
struct PacingState {
  std::size_t pipeline_depth = kMaxPipelineDepth;
  Duration sending_time{};            // see Channels::sending_times()
  std::optional<Time> sending_since;  // the end of `sending_time`, while a payload is on its way
  // A moving average of the time that one payload of a hop takes to arrive, once it is the first in line.
  Duration hop_transfer_time{};
  int timed_transfers = 0;  // the length of that average
  std::optional<Time> last_hop_arrival;
};

// The send buffer of a peer on this host, mapped for zero-copy reads.
struct MappedBuffer {
  std::unique_ptr<Mapping> mapping;
  std::size_t held = 0;        // unreleased payloads in this buffer
  std::uint64_t last_use = 0;  // a value of ReceiveState::lru_clock; 0 before the first use
};
using MappedBuffers = std::map<std::string, MappedBuffer>;  // by the region's key

// A received payload, stored in the sender's buffer or in a mailbox slot.
struct StoredPayload {
  PayloadHeader header;
  MappedBuffer* mapped = nullptr;  // null if the payload is in the mailbox
  std::size_t offset = 0;
  bool released = false;
};

// The payloads that come from one peer. Receiver maintains it.
struct ReceiveState {
  Sequence received = 0;                           // all payloads up to this one have been returned by poll()
  Sequence consumed = 0;                           // all payloads up to this one have been released
  std::map<Sequence, StoredPayload> out_of_order;  // waiting for an earlier payload
  std::map<Sequence, StoredPayload> held;          // returned by poll(), not yet counted in `consumed`
  MappedBuffers mapped_buffers;
  std::uint64_t lru_clock = 0;  // counts the zero-copy payloads
  std::set<Sequence> declined;  // unmappable zero-copy payloads, not yet reported to the sender
  bool ack_due = false;
};

// The permission to write to a mailbox. The hello grants epoch 0. Afterwards, odd epochs revoke the mailbox
// and even epochs grant one.
struct Grant {
  std::uint64_t epoch = 0;
  bool acknowledged = true;
  std::optional<Time> last_attempt = {};
  unsigned attempts = 0;

  bool revoked() const { return epoch % 2 == 1; }
  void advance() { *this = {.epoch = epoch + 1, .acknowledged = false}; }
};

// The memory on this peer to which a remote peer writes. MailboxPool maintains it.
struct LocalMailbox {
  bool is_wanted = false;  // this peer expects payloads from the remote one
  std::unique_ptr<Region> region;
  Grant grant;
  std::size_t payload_size = 0;         // the largest payload that the remote peer may send
  std::size_t wanted_payload_size = 0;  // see Channels::enlarge_mailbox()
  // Smaller predecessors of `region`, which may contain payloads that have not been released.
  std::vector<std::unique_ptr<Region>> replaced;

  bool is_granted() const { return region && !grant.revoked(); }
  bool is_too_small() const { return wanted_payload_size > payload_size; }
};

// The memory on a remote peer to which this peer writes. Handshake maintains it.
struct RemoteMailbox {
  RemoteRegion region;
  std::unique_ptr<Target> target;  // `region`, opened on the link; null unless it is currently granted
  Grant grant;
  std::uint32_t slots = 0;  // 0 until the first grant
  std::uint64_t slot_size = 0;
  std::size_t payload_size = 0;  // see Channels::payload_size_to()
};

// The exchange of hellos with one peer. Handshake maintains it.
struct HelloState {
  bool due = false;
  bool confirmed = false;  // the peer has confirmed our current hello
  bool received = false;   // at least one hello has arrived
  std::optional<Time> last_attempt;
  unsigned retransmissions = 0;
  std::optional<Time> first_grant;  // when the first hello with a mailbox was sent
  // The peer was already polling when it answered that hello, so the delay was a true round trip.
  bool timed_round_trip = false;
};

// Lasts from a link failure until the reply to a ping over a new link. LinkMonitor maintains it.
struct Reconnection {
  Time since;
  std::string cause;
  unsigned attempts = 0;
  Time attempt_at = {};    // time of the next attempt or, if `connected`, the current one
  bool connected = false;  // the link is new and has not failed
  bool timed_out = false;
};

struct Peer {
  PeerId id = 0;
  // Unique within a Channels object, so that a late Completion is not attributed to a re-added peer.
  std::uint64_t generation = 0;
  std::string address;
  Incarnation incarnation = 0;
  Incarnation announced = 0;  // the newest incarnation that was reported as restarted
  bool gone = false;          // it has been reported as lost
  bool departed = false;      // see Channels::stop_reconnecting()
  bool excluded = false;      // see Channels::set_excluded()
  bool is_active = false;     // see PeerTable

  std::unique_ptr<Link> link;  // null before Channels::open()
  bool resettable = false;     // the link is reopened if it breaks
  std::optional<Reconnection> reconnection;
  Time pinged;                         // time of the last ping, or of the last use of the link
  unsigned pings = 0;                  // pings since that use
  std::optional<Duration> round_trip;  // minimum over the handshake and all pings

  HelloState hello;
  RemoteMailbox remote_mailbox;
  SendState outgoing;
  PacingState pacing;
  LocalMailbox mailbox;
  ReceiveState incoming;

  bool link_down() const { return reconnection && !reconnection->connected; }
  // Whether payloads can be expected to arrive. No payload for another peer may wait for them otherwise.
  bool reachable() const { return !gone && !departed && !excluded && !reconnection; }
  void restart_pings(Time now) {
    pinged = now;
    pings = 0;
  }
  void record_round_trip(Duration elapsed) { round_trip = std::min(round_trip.value_or(elapsed), elapsed); }
};

inline bool may_lose_messages(const Environment& environment, const Peer& peer) {
  return !environment.is_reliable || peer.resettable;
}

// Sends a ping or its reply, unless the link refuses it. `time` is in nanoseconds on the initiator's clock.
void send_ping(const Environment& environment, Peer& peer, std::int64_t time, bool is_reply);

// Owns the peers, and finds them by rank or by link. Iterates over pairs of a rank and a Peer, by rank.
//
// On a random graph, a peer has met many others, but only a few have work. A peer is therefore *active* from
// the time that it is looked up, which precedes every change of it, until deactivate_if() finds it idle.
class PeerTable {
 public:
  // Return null if there is no such peer.
  Peer* find(PeerId id) const {
    const auto found = peers_.find(id);
    if (found == peers_.end()) return nullptr;
    activate(*found->second);
    return found->second.get();
  }
  Peer* find_by_link(std::uint32_t link) const;

  // REQUIRES: the table has no peer with this rank.
  Peer& add(PeerId id);
  // Closes the peer's link, and destroys the peer.
  void remove(Peer& peer);
  // Sets or replaces the peer's link. REQUIRES: the peer has no Target on its previous link.
  void set_link(Peer& peer, std::unique_ptr<Link> link);
  // Closes all links, which aborts their puts.
  void close_links();

  // Call this after changing a peer that an iteration has yielded.
  void activate(Peer& peer) const {
    if (!std::exchange(peer.is_active, true)) active_.emplace(peer.id, &peer);
  }
  // Peers may be looked up while this is iterated over.
  const std::map<PeerId, Peer*>& active() const { return active_; }
  template <class Predicate>
  void deactivate_if(const Predicate& is_idle) {
    std::erase_if(active_, [&](const auto& entry) {
      entry.second->is_active = !is_idle(*entry.second);
      return !entry.second->is_active;
    });
  }

  auto begin() const { return peers_.begin(); }
  auto end() const { return peers_.end(); }

 private:
  std::map<PeerId, std::unique_ptr<Peer>> peers_;
  mutable std::map<PeerId, Peer*> active_;
  std::map<std::uint32_t, PeerId> links_;  // by Link::id()
  std::uint64_t next_generation_ = 1;
};

}  // namespace gossamer::channel
