#include "runtime/control/mesh/message_channel.h"

#include <algorithm>
#include <utility>

namespace gossamer::control {

namespace {

constexpr std::uint64_t kMaxUnackedBytes = std::uint64_t{4} << 20;
// Limits the memory that a first chunk can claim by announcing a large message.
constexpr std::uint64_t kMaxReservedBytes = std::uint64_t{64} << 20;

}  // namespace

MessageChannel::MessageChannel(std::size_t peers, const MemberTable& members, PeerConnections& connections,
                               EventQueue& event_queue, SendWindow& send_window, Log& log)
    : members_(members),
      connections_(connections),
      event_queue_(event_queue),
      send_window_(send_window),
      log_(log),
      senders_(peers),
      receivers_(peers) {}

void MessageChannel::send(PeerId to, Incarnation incarnation, std::string topic,
                          std::shared_ptr<const std::string> bytes) {
  // The receiver may have departed after the SendWindow accepted the message.
  if (!members_.active() || !members_.alive(to) || members_[to].incarnation() != incarnation) return;
  senders_[to].queue.push_back({std::move(topic), std::move(bytes)});
  connections_.open(to);
  flush(to);
}

void MessageChannel::flush(PeerId rank) {
  ControlLink* link = connections_.outbound(rank);
  if (link == nullptr || link->finishing()) return;
  Sender& sender = senders_[rank];
  while (!sender.queue.empty() && !link->writing() && sender.sent - sender.acked < kMaxUnackedBytes) {
    Outgoing& message = sender.queue.front();
    const std::size_t total = message.bytes->size();
    const std::size_t size = std::min(kChunkSize, total - message.offset);
    wire::Frame frame;
    wire::Chunk& chunk = *frame.mutable_chunk();
    if (message.offset == 0) chunk.set_topic(message.topic);
    chunk.set_total(total);
    chunk.set_offset(message.offset);
    link->send(frame, message.bytes, message.offset, size);
    sender.sent += cost_of(size);
    message.offset += size;
    if (message.offset < total) continue;
    sender.unacked.push_back({sender.sent, std::move(message)});
    sender.queue.pop_front();
  }
}

bool MessageChannel::has_undelivered(PeerId rank) const {
  return !senders_[rank].queue.empty() || !senders_[rank].unacked.empty();
}

Result<> MessageChannel::on_ack(PeerId rank, const wire::Ack& ack) {
  Sender& sender = senders_[rank];
  if (ack.cost() > sender.sent || ack.cost() < sender.acked)
    return fail(Errc::corrupt, "acknowledgement is outside the range of sent data");
  sender.acked = ack.cost();
  while (!sender.unacked.empty() && sender.unacked.front().end <= sender.acked) {
    send_window_.release(rank, members_[rank].incarnation(),
                         cost_of(sender.unacked.front().message.bytes->size()));
    sender.unacked.pop_front();
  }
  flush(rank);
  return {};
}

Result<> MessageChannel::resume(PeerId rank, std::uint64_t received) {
  Sender& sender = senders_[rank];
  while (sender.sent > std::max(received, sender.acked)) {
    if (sender.queue.empty() || sender.queue.front().offset == 0) {
      sender.queue.push_front(std::move(sender.unacked.back().message));
      sender.unacked.pop_back();
    }
    std::size_t& offset = sender.queue.front().offset;
    const std::size_t last_chunk = offset == 0 ? 0 : (offset - 1) % kChunkSize + 1;
    offset -= last_chunk;
    sender.sent -= cost_of(last_chunk);
  }
  wire::Ack ack;
  ack.set_cost(received);
  GOSSAMER_TRY(on_ack(rank, ack));
  // A connection is also replaced if it only lags, as on a link that a transfer fills. That is no fault.
  if (connections_.has_broken(rank))
    event_queue_.add(Message{rank, std::string(kReconnectedTopic), {}}, members_[rank].incarnation());
  return {};
}

Result<> MessageChannel::on_chunk(PeerId rank, const wire::Chunk& chunk, const std::string& payload) {
  if (!members_.alive(rank)) return {};
  Receiver& receiver = receivers_[rank];
  const std::size_t offset = receiver.partial ? receiver.partial->bytes.size() : 0;
  const bool valid = chunk.offset() == offset && chunk.total() <= kMessageLimit &&
                     offset + payload.size() <= chunk.total() && (!payload.empty() || chunk.total() == 0) &&
                     chunk.topic().size() <= kTopicLimit;
  if (!valid) return fail(Errc::corrupt, "message chunk has an invalid offset, size or topic");
  if (!receiver.partial) {
    receiver.partial = Message{rank, chunk.topic(), {}};
    receiver.partial->bytes.reserve(std::min<std::uint64_t>(chunk.total(), kMaxReservedBytes));
  }
  receiver.partial->bytes += payload;
  receiver.received += cost_of(payload.size());
  if (receiver.partial->bytes.size() == chunk.total()) {
    event_queue_.add(std::move(*receiver.partial), members_[rank].incarnation());
    receiver.partial.reset();
  }
  receiver.ack_withheld = event_queue_.apply_backpressure();
  if (!receiver.ack_withheld) acknowledge(rank);
  return {};
}

void MessageChannel::acknowledge(PeerId rank) {
  wire::Frame frame;
  frame.mutable_ack()->set_cost(receivers_[rank].received);
  if (ControlLink* link = connections_.inbound(rank)) link->send(frame);
}

void MessageChannel::resume_receiving() {
  for (PeerId rank = 0; rank < receivers_.size(); ++rank)
    if (std::exchange(receivers_[rank].ack_withheld, false)) acknowledge(rank);
}

void MessageChannel::drop_undeliverable(PeerId rank) {
  if (members_.alive(rank)) return;
  receivers_[rank].partial.reset();
  Sender& sender = senders_[rank];
  std::size_t dropped = std::exchange(sender.queue, {}).size();
  // After a graceful leave, acknowledgements can arrive until the outbound connection closes.
  if (members_.status(rank) == MemberTable::Status::dead || !connections_.outbound(rank))
    dropped += std::exchange(sender.unacked, {}).size();
  if (dropped > 0) log_.debug("control: {} messages for rank {} were not delivered", dropped, rank);
}

void MessageChannel::reset(PeerId rank) {
  senders_[rank] = Sender{};
  receivers_[rank] = Receiver{};
}

}  // namespace gossamer::control
