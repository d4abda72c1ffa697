// Chunking, reassembly and flow control for application messages.
//
// A sender keeps a bounded number of unacknowledged bytes in flight per peer. A receiver withholds
// acknowledgements while its EventQueue is full. Heartbeats and membership changes bypass flow control.
// A message is kept until it is acknowledged, so that sending can resume after a reconnection.
#pragma once

#include <deque>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "runtime/control/mesh/event_queue.h"
#include "runtime/control/mesh/peer_connections.h"
#include "runtime/control/mesh/send_window.h"

namespace gossamer::control {

inline constexpr std::uint64_t kMessageLimit = std::uint64_t{4} << 30;
inline constexpr std::size_t kTopicLimit = 255;

class MessageChannel {
 public:
  MessageChannel(std::size_t peers, const MemberTable& members, PeerConnections& connections,
                 EventQueue& event_queue, SendWindow& send_window, Log& log);

  // REQUIRES: the message has acquired space in the SendWindow.
  void send(PeerId to, Incarnation incarnation, std::string topic, std::shared_ptr<const std::string> bytes);
  // Writes queued chunks as far as the connection and flow control allow.
  void flush(PeerId rank);
  bool has_undelivered(PeerId rank) const;

  // Errors: corrupt if the frame violates the protocol.
  Result<> on_chunk(PeerId rank, const wire::Chunk& chunk, const std::string& payload);
  Result<> on_ack(PeerId rank, const wire::Ack& ack);
  // Sends the acknowledgements that were withheld while the EventQueue was full.
  void resume_receiving();

  // The cumulative cost of all chunks received from a peer.
  std::uint64_t received_from(PeerId rank) const { return receivers_[rank].received; }
  // Requeues the chunks that were lost with a connection. Errors: corrupt.
  Result<> resume(PeerId rank, std::uint64_t received);

  // If the rank has departed, drops the messages that can no longer be completed.
  void drop_undeliverable(PeerId rank);
  // Clears all state for a new incarnation.
  void reset(PeerId rank);

 private:
  struct Outgoing {
    std::string topic;
    std::shared_ptr<const std::string> bytes;
    std::size_t offset = 0;
  };
  struct Unacked {
    std::uint64_t end = 0;  // Sender::sent after the last chunk
    Outgoing message;
  };
  // The counters are cumulative sums of cost_of(chunk size).
  struct Sender {
    std::deque<Outgoing> queue;
    std::deque<Unacked> unacked;
    std::uint64_t sent = 0;
    std::uint64_t acked = 0;
  };
  struct Receiver {
    std::optional<Message> partial;
    std::uint64_t received = 0;
    bool ack_withheld = false;
  };

  void acknowledge(PeerId rank);

  const MemberTable& members_;
  PeerConnections& connections_;
  EventQueue& event_queue_;
  SendWindow& send_window_;
  Log& log_;
  std::vector<Sender> senders_;
  std::vector<Receiver> receivers_;
};

}  // namespace gossamer::control
