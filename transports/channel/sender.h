// The sending half of the channels. Internal.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <span>
#include <string_view>
#include <vector>

#include "base/serial.h"
#include "transports/channel/pacer.h"
#include "transports/channel/peer.h"
#include "transports/channel/send_buffer_pool.h"

namespace gossamer::channel {

// Numbers the payloads, puts them into the receivers' mailboxes, and repeats that where messages can be lost,
// until they are acknowledged.
class Sender {
 public:
  Sender(const Environment& environment, const PeerTable& peers, SendBufferPool& buffers, const Pacer& pacer)
      : environment_(environment), peers_(peers), buffers_(buffers), pacer_(pacer) {}

  // See the methods of Channels with these names. send() leaves the caller's pin on the buffer.
  bool has_credit(const Peer& peer) const;
  void send(const SendBuffer& buffer, const PayloadHeader& header, std::span<const PeerId> to,
            std::optional<std::uint32_t> hop);

  // Starts the puts that were held back or refused, and the retransmissions and probes that are due.
  void send_pending(Peer& peer, Time now);
  // When send_pending() next has work to do.
  Time next_deadline(const Peer& peer) const;

  bool has_puts_in_flight() const { return !puts_.empty(); }
  void on_completion(const Completion& completion);
  void on_ack(Peer& peer, Reader& reader, TransportEvents* events);
  // The peer cannot map our send buffers, so its unacknowledged payloads and all later ones are copied.
  // Returns false if the notification is invalid.
  bool on_declined(Peer& peer, Reader& reader, TransportEvents* events);

  // Makes all unacknowledged payloads due again, because their link broke.
  static void prepare_retransmission(Peer& peer);
  // Gives up all unacknowledged payloads, and appends them to `deliveries` as peer_gone.
  void fail_sends(Peer& peer, std::vector<Delivery>* deliveries);
  // Appends the payloads that could not be read from the local device since the last call.
  void take_device_faults(std::vector<Fault>* faults);
  // Polls the fabric until it no longer reads any send buffer, for at most two seconds.
  // REQUIRES: all links have been closed.
  void wait_for_aborted_puts();

  std::uint64_t zero_copy_bytes() const { return zero_copy_bytes_; }
  // See Channels::sent_to().
  const std::map<PeerId, std::uint64_t>& sent_to() const { return sent_to_; }
  void reset_sent_to() { sent_to_.clear(); }

 private:
  void send_to(Peer& peer, PayloadHeader header, std::uint32_t buffer, std::optional<std::uint32_t> hop);
  bool can_zero_copy(const Peer& peer, std::uint32_t buffer, std::size_t size) const;
  Result<std::uint32_t> checksum_of(std::uint32_t buffer, std::size_t size) const;

  // Returns false if the put has not started; send_pending() then retries.
  bool start_put(Peer& peer, Unacked& payload);
  bool is_held_back(const Peer& peer, const Unacked& payload);
  Errc put_copy(Peer& peer, const Unacked& payload);
  Errc put_zero_copy(Peer& peer, const Unacked& payload);
  void record_put(Peer& peer, Unacked& payload);
  Time next_put_time(const Peer& peer, const Unacked& payload) const;
  void report_unreadable(const Peer& peer, Unacked& payload, std::string_view cause);

  void release_retained(Unacked& payload);
  void drop_acknowledged(Peer& peer);
  void switch_to_copy(Peer& peer, Unacked& payload);
  bool needs_probe(const Peer& peer) const;
  void send_probe(Peer& peer, Time now);

  const Environment& environment_;
  const PeerTable& peers_;
  SendBufferPool& buffers_;
  const Pacer& pacer_;
  std::map<std::uint64_t, PutInFlight> puts_;  // by token, so the oldest is first
  std::uint64_t next_token_ = 1;
  std::uint64_t zero_copy_bytes_ = 0;
  std::map<PeerId, std::uint64_t> sent_to_;
  std::vector<Fault> device_faults_;
};

}  // namespace gossamer::channel
