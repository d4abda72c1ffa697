// One-sided messages over the data transport, for asynchronous algorithms that a program implements itself.
//
// Unlike a transfer (transfers.h), a message needs no matching call. send() queues it and returns.
// Engine::step() moves it slice by slice into a queue in the receiver's host memory, where it stays until
// receive() takes it. The messages of one sender arrive exactly once, and in order.
//
// A message is "unread" from send() until receive(). The number and the bytes of the unread messages from one
// peer to another are limited. The receiver reports how many it has taken, and the sender stays within the
// limits. The receiver can therefore always empty its mailbox, so messages never hold up other payloads. It
// also enforces the limits, because the sender may be dishonest.
//
// Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <map>
#include <optional>
#include <vector>

#include "base/message_bytes.h"
#include "kernels/vector.h"
#include "transports/channel.h"

namespace gossamer {

class MessageQueues {
 public:
  struct Message {
    PeerId from = 0;
    MessageBytes bytes;
    bool is_restored = false;  // it comes from a checkpoint, so its sender does not count it
  };

  // The Request::view with which a sender asks for a mailbox and a report, and that of the report.
  static constexpr std::uint32_t kQuery = 0;
  static constexpr std::uint32_t kReport = 1;

  // The limits on the unread messages from one peer to another.
  static constexpr std::size_t kUnreadMessagesMax = 1024;
  static std::size_t unread_bytes_max(std::size_t model_bytes);

  // `bucket` is the ID used in payload headers. All references must outlive this object.
  MessageQueues(std::uint32_t bucket, std::size_t model_bytes, const Clock& clock, Channels& channels,
                Stream& stream)
      : bucket_(bucket),
        bytes_max_(unread_bytes_max(model_bytes)),
        clock_(clock),
        channels_(channels),
        stream_(stream) {}

  // Queues a message for a peer that the transport knows. Errors, after which nothing has been queued:
  // would_block if that peer has too many unread messages; invalid_argument if this one alone is too large.
  Result<> send(PeerId to, MessageBytes bytes);
  // Whether receive() would return a message.
  bool has_message(std::optional<PeerId> from) const;
  // Removes and returns the messages of one sender or of all, in the order of their arrival.
  std::vector<Message> receive(std::optional<PeerId> from);
  // Discards the messages that have arrived and all later ones, so that no sender runs out of room.
  void close();

  // Whether all messages have been passed to the transport.
  bool all_sent() const { return sending_ == 0; }
  // The number of messages that have arrived so far.
  std::uint64_t arrivals() const { return arrivals_; }

  // For checkpoints: the messages that receive() has not taken, and the way to put them back.
  const std::deque<Message>& queued() const { return queued_; }
  void restore(PeerId from, MessageBytes bytes);

  // Called by Engine::step(). Fail on protocol violations and device errors, and if a receiver is lost.
  Result<> take(const Request& request);
  Result<> take(const Arrival& arrival);
  Result<> advance();
  // The time at which advance() must run even if nothing arrives.
  Time next_deadline() const;

 private:
  struct Outgoing {
    std::deque<MessageBytes> unsent;
    std::size_t sent_bytes = 0;            // of the first unsent message
    std::deque<std::size_t> unread_sizes;  // includes the unsent messages
    std::size_t unread_bytes = 0;
    std::uint64_t taken = 0;  // according to the latest report
    bool is_full = false;     // send() has failed since then
    Time query_due = {};
    Duration query_interval = {};

    // Queries and reports may be lost, so the sender repeats its query while it needs something.
    bool needs_answer() const { return is_full || !unsent.empty(); }
  };

  struct Incoming {
    std::optional<std::size_t> size;  // of the message that is arriving
    MessageBytes bytes;               // its slices so far
    std::size_t unread_messages = 0;  // includes that message
    std::size_t unread_bytes = 0;
    std::uint64_t taken = 0;
  };

  bool has_room(std::size_t unread_messages, std::size_t unread_bytes, std::uint64_t size) const;
  Result<> store(const Arrival& arrival);
  Result<> take_report(PeerId from, std::uint64_t taken);
  void report(PeerId to);
  Result<> send_slices(PeerId to, Outgoing& outgoing);

  const std::uint32_t bucket_;
  const std::size_t bytes_max_;
  const Clock& clock_;
  Channels& channels_;
  Stream& stream_;
  std::map<PeerId, Outgoing> outgoing_;
  std::map<PeerId, Incoming> incoming_;
  std::deque<Message> queued_;
  std::size_t sending_ = 0;  // the unsent messages for all receivers
  std::uint64_t arrivals_ = 0;
  bool is_closed_ = false;
};

}  // namespace gossamer
