// The receiving half of the channels. Internal.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <vector>

#include "transports/channel/notifications.h"
#include "transports/channel/peer.h"

namespace gossamer::channel {

// Validates incoming payloads, discards duplicates, restores their order and acknowledges them. Keeps their
// memory alive until they are released.
class Receiver {
 public:
  Receiver(const Environment& environment, const PeerTable& peers)
      : environment_(environment), peers_(peers) {}

  // Stores a payload that is in its mailbox. Returns its sender, or null if it is invalid or not new.
  Peer* on_payload(const PayloadHeader& header, TransportEvents* events);

  struct ZeroCopyOutcome {
    Peer* sender = nullptr;  // null if the payload is invalid or not new
    bool is_stored = false;  // false if the sender's buffer cannot be mapped
  };
  // Stores a payload that is in its sender's buffer.
  ZeroCopyOutcome on_zero_copy(const Prefix& prefix, Reader& reader, TransportEvents* events);

  // Returns the next payload in sequence, if it has been stored. It must be passed to release().
  std::optional<Arrival> take_next(Peer& peer);
  // Returns the reason why an arrival must be discarded, if there is one.
  std::optional<Fault> verify_checksum(const Arrival& arrival) const;
  // See Channels::release(). Returns the sender, or null if it was dropped or has restarted.
  Peer* release(const Arrival& arrival);

  // Sends an acknowledgement if one is due.
  void send_ack(Peer& peer);
  // Asks for copies of the zero-copy payloads that could not be mapped.
  void send_declined(Peer& peer);
  // When one of these two next has work to do.
  Time next_deadline(const Peer& peer) const;

  // Discards the payloads of a lost peer that wait for an earlier one.
  static void discard_out_of_order(Peer& peer);
  // Takes over the memory of the unreleased arrivals of a peer that is about to be dropped.
  void retire(Peer& peer);

  std::uint64_t zero_copy_bytes() const { return zero_copy_bytes_; }

 private:
  // The memory of a dropped peer, which is kept until its arrivals are released.
  struct Retired {
    LocalMailbox mailbox;
    MappedBuffers mapped_buffers;
    std::size_t unreleased = 0;
  };

  Peer* check_payload(const PayloadHeader& header, TransportEvents* events);
  Result<MappedBuffer*> map_buffer(Peer& peer, const RemoteRegion& region);
  void evict_mappings(Peer& peer);
  void release_retired(const std::byte* address);

  const Environment& environment_;
  const PeerTable& peers_;
  std::vector<Retired> retired_;
  std::uint64_t zero_copy_bytes_ = 0;
};

}  // namespace gossamer::channel
