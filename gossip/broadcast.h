// One peer's link in a pipelined chain broadcast. Each slice is forwarded as soon as it has arrived, so a
// large buffer reaches all peers in about the time of one transfer, and needs no extra memory.
//
// Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <vector>

#include "transports/channel.h"

namespace gossamer {

class Broadcast {
 public:
  struct Chain {
    Round number = 0;                   // equal on all peers; starts at 1 and increases with every call
    std::optional<PeerId> source = {};  // empty at the root
    std::optional<PeerId> target = {};  // empty at the end of the chain
  };

  // `bucket` is the ID used in payload headers. All references must outlive this object.
  Broadcast(std::uint32_t bucket, Transport& transport, Stream& stream)
      : bucket_(bucket), transport_(transport), stream_(stream) {}

  // Starts relaying the concatenation of `buffers`, which are in the stream's memory and must stay valid
  // until status() has a value. REQUIRES: the sizes are equal on all peers, and no round has started.
  void begin(const Chain& chain, std::span<const std::span<std::byte>> buffers);
  // Empty while in progress, then ok, or peer_gone if a neighbour was lost or cancel() was called.
  std::optional<Errc> status() const { return status_; }
  // Whether this peer has all data, even if it could not forward it.
  bool complete() const { return received_ == slices_.size(); }
  void cancel() { status_ = status_.value_or(Errc::peer_gone); }
  std::optional<PeerId> waiting_for() const;

  // Called by Engine::step(). advance() fails on protocol violations and device errors.
  void take(const Arrival& arrival) { arrivals_.push_back(arrival); }
  Result<> advance();

 private:
  Result<> store(const Arrival& arrival);
  Result<> forward();

  std::uint32_t bucket_;
  Transport& transport_;
  Stream& stream_;

  Chain chain_;
  std::optional<Errc> status_ = Errc::ok;
  std::vector<std::span<std::byte>> slices_;
  std::size_t received_ = 0, sent_ = 0;  // slices
  std::vector<Arrival> arrivals_;        // may precede begin()
};

}  // namespace gossamer
