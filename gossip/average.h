// Exact average of the vectors of all members, computed by a pipelined ring all-reduce in rank order.
//
// The vector is split into slices. Each slice travels around the ring twice: first as a partial sum,
// then as the fp32 mean. Only the slices in flight need extra memory.
//
// A call is identified by its view and its sequence number within the view. A member sends only after its
// successor has requested that call, so slices never occupy receive buffers that a round needs.
//
// Not thread-safe.
#pragma once

#include <compare>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <map>
#include <optional>
#include <span>
#include <vector>

#include "base/clock.h"
#include "base/ids.h"
#include "base/result.h"
#include "gossip/view.h"
#include "transports/channel.h"

namespace gossamer {

// The type of the partial sums. With fp64, the mean is rounded once, so that of equal vectors is exact. fp32
// sends a third less, and is what an all-reduce of gradients does.
enum class Summation : std::uint8_t { fp64, fp32 };

class Average {
 public:
  // `bucket` is the ID used in payload headers. All references must outlive this object.
  Average(PeerId self, std::uint32_t bucket, const Clock& clock, Transport& transport, Stream& stream)
      : self_(self), bucket_(bucket), clock_(clock), transport_(transport), stream_(stream) {}

  // See Engine::average() and Engine::average_status().
  void begin(const View& view, std::span<const float> vector, std::span<float> mean,
             std::optional<Round> number = {}, Summation summation = Summation::fp64);
  std::optional<Errc> outcome() const { return outcome_; }
  std::vector<PeerId> waiting_for() const;

  // Aborts the call in progress, if any.
  void members_changed();

  // Called by Engine::step(). Fail on protocol violations.
  void take(const Request& request);
  Result<> take(const Arrival& arrival);
  Result<> advance();
  Time next_deadline() const;

 private:
  struct Call {
    std::uint32_t view = 0;
    Round number = 0;  // starts at 1 in each view
    friend auto operator<=>(const Call&, const Call&) = default;
  };
  struct Slice {
    Phase phase = 0;
    std::size_t begin = 0, count = 0;
  };

  PeerId next() const { return ring_[(position_ + 1) % ring_.size()]; }
  PeerId previous() const { return ring_[(position_ + ring_.size() - 1) % ring_.size()]; }
  std::size_t phases() const { return 2 * (ring_.size() - 1); }
  std::size_t sum_size() const { return summation_ == Summation::fp64 ? sizeof(double) : sizeof(float); }
  Slice slice(std::size_t position, std::uint64_t message) const;
  Result<> receive();
  Result<> send();
  Result<bool> use(const Arrival& arrival);
  void request();
  void end(Errc outcome);

  PeerId self_;
  std::uint32_t bucket_;
  const Clock& clock_;
  Transport& transport_;
  Stream& stream_;

  Call call_;  // the latest call
  std::optional<Errc> outcome_ = Errc::ok;
  std::span<const float> vector_;
  std::span<float> mean_;
  Summation summation_ = Summation::fp64;
  std::vector<PeerId> ring_;
  std::size_t position_ = 0;           // this peer's index in ring_
  std::size_t pipeline_depth_ = 1;     // stripes in flight, to overlap transfer and summation
  std::size_t stripes_ = 0;            // each stripe has one slice per member
  std::uint64_t messages_ = 0;         // messages to send, and to receive, in this call
  std::uint64_t sent_ = 0, used_ = 0;  // messages sent and processed so far
  std::deque<Arrival> arrivals_;       // received but not yet processed
  std::deque<SendBuffer> outgoing_;    // processed but not yet forwarded
  std::map<PeerId, Call> requests_;    // the latest call that each peer has requested
  Duration timeout_{};
  Time request_due_;
};

}  // namespace gossamer
