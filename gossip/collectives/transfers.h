// Point-to-point transfers of any size over the data transport. They carry broadcasts and the state of a
// joining peer.
//
// A message is copied slice by slice between the caller's buffers, in host or device memory, and the
// transport's, so it needs no further memory. The sender starts only after the receiver has requested the
// message by its tag. Slices are therefore consumed on arrival, and may share a channel with open rounds.
//
// That request costs a network trip, which send_eagerly() avoids, as MPI's eager protocol does. If such a
// message arrives before its receive(), it waits in host memory.
//
// One side calls send() and the other receive(), with the same tag. Both return at once, and Engine::step()
// moves the data until waiting_for() is empty. The receiver then checks receive_status().
//
// There is one message per peer and direction at a time. Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <vector>

#include "gossip/collectives/transfer_pacer.h"
#include "gossip/collectives/transfer_progress.h"
#include "transports/channel.h"

namespace gossamer {

class Transfers {
 public:
  // Equal on both sides, and different from the tags of earlier messages between them.
  using Tag = std::uint64_t;
  // A message is the concatenation of its buffers. The two sides may divide it differently.
  using Buffers = std::vector<MemoryView>;
  // Called with each range of a message's buffers once the transfer no longer needs it.
  using Release = std::function<void(MemoryView)>;
  // Returns the destination of a message of `size` bytes. Any other total size is a protocol violation.
  using Allocate = std::function<Buffers(std::size_t size)>;
  // The size of metadata does not grow with the model, which matters if a simulation emulates a larger one.
  enum class Content : std::uint8_t { tensors, metadata };

  // The PayloadHeader::kind of a slice that may arrive before its receive(), and that of a slice of metadata.
  static constexpr std::uint16_t kEagerSlice = 1;
  static constexpr std::uint16_t kMetadataSlice = 2;

  // `bucket` is the ID used in payload headers. All references must outlive this object.
  Transfers(std::uint32_t bucket, const Clock& clock, Channels& channels, Stream& stream)
      : bucket_(bucket), clock_(clock), channels_(channels), stream_(stream) {}

  // Start a message to or from the incarnation that the transport knows. The buffers must stay valid while
  // waiting_for() lists the peer. With `source`, they are being filled by a receive() from that peer, and
  // each slice is forwarded as soon as it has arrived.
  void send(PeerId to, Tag tag, Buffers data, std::optional<PeerId> source = {});
  void receive(PeerId from, Tag tag, Allocate allocate, Release release = {});
  // Like send(), but starts as soon as the receiver has requested the previous message. A receiver thus holds
  // at most one early message per sender. The message is divided into at least `slices` payloads.
  void send_eagerly(PeerId to, Tag tag, Buffers data, std::size_t slices = 1);
  // Sends a message in the background. The `release` callback must keep the buffers alive. The message takes
  // what training leaves of the link, and at least a quarter; see transfer_pacer.h.
  void send_detached(PeerId to, Tag tag, Buffers data, Release release, Content content = Content::tensors);

  // For simulations in which each byte of tensors stands for `multiplier` bytes: paces detached messages
  // accordingly.
  void set_size_multiplier(double multiplier) { size_multiplier_ = multiplier; }

  // Empty while in progress, then ok, or peer_gone if the peer was lost or cancel() was called.
  std::optional<Errc> receive_status(PeerId from) const { return receives_.at(from).status; }
  // Ends the unfinished messages to and from `peer`.
  void cancel(PeerId peer);

  // Whether a detached message is undelivered. The engine must then be stepped while the caller computes.
  bool has_detached() const;
  // The peers of unfinished messages, except detached ones.
  std::vector<PeerId> waiting_for() const;
  // The messages that have begun, and have not completely arrived.
  std::vector<TransferProgress> progress() const;
  // Totals over all messages. A failure is a message that ended because the transport lost its peer.
  std::uint64_t failures() const { return failures_; }
  std::uint64_t bytes_received() const { return bytes_received_; }

  // Called by Engine::step(). Fail on protocol violations and device errors.
  void take(const Request& request) { requested_[request.peer] = request.round; }
  Result<> take(const Arrival& arrival);
  Result<> advance();
  // The time at which advance() must run even if nothing arrives.
  Time next_deadline() const;

 private:
  struct Message {
    Tag tag = 0;
    Incarnation incarnation = 0;
    Buffers buffers = {};
    std::optional<Errc> status = {};
    std::size_t size = 0;    // bytes
    std::size_t done = 0;    // bytes that have been copied
    std::size_t buffer = 0;  // the index of the buffer that holds the next byte
    std::size_t offset = 0;  // the position of that byte in the buffer
    Release release = {};
    // Sends only.
    std::optional<PeerId> source = {};
    std::optional<Tag> previous = {};         // of an eager message: a request for this tag also starts it
    std::optional<TransferPacer> pacer = {};  // of a detached message
    Content content = Content::tensors;
    std::size_t slices_min = 1;
    // Receives only.
    Allocate allocate = {};  // cleared by the first slice
    bool was_requested = false;
    Time request_due = {};
    Duration request_interval = {};

    bool is_detached() const { return pacer.has_value(); }
  };
  using Messages = std::map<PeerId, Message>;

  // The slices of an eager message that have arrived before its receive().
  struct EarlyMessage {
    Tag tag = 0;
    Incarnation incarnation = 0;
    std::size_t size = 0;  // of the whole message, in bytes
    std::vector<std::byte> bytes = {};
  };

  Result<> open(PeerId peer, Message& message, bool receive);
  Result<> deliver(const Arrival& arrival);
  Result<> keep_early(const Arrival& arrival, MemoryView slice);
  Result<> take_early(PeerId from, Message& message);
  Result<> store(PeerId from, Message& message, std::size_t size, MemoryView slice);
  void request_if_due(PeerId from, Message& message);
  bool may_send(PeerId to, const Message& message) const;
  bool has_ended(PeerId to, const Message& message) const;
  std::size_t scaled_down(std::size_t bytes, Content content) const;
  TransferPacer::Uplink observe_uplink(PeerId to) const;
  Result<> send_slices(PeerId to, Message& message);
  Result<> copy_slice(Message& message, MemoryView slice, bool to_slice);

  std::uint32_t bucket_;
  const Clock& clock_;
  Channels& channels_;
  Stream& stream_;
  Messages sends_;
  Messages receives_;
  std::map<PeerId, EarlyMessage> early_;
  std::map<PeerId, Tag> requested_;  // the latest request of each peer
  std::uint64_t detached_bytes_sent_ = 0;
  double size_multiplier_ = 1;
  std::uint64_t failures_ = 0;
  std::uint64_t bytes_received_ = 0;
};

}  // namespace gossamer
