// The mean of the vectors of all members, computed on a ring of them in ascending order of rank.
//
// The vector is cut into slices.  A slice goes round the ring as a sum, to which each member adds its own
// values, and then once more as the finished mean.  So no member holds another one's vector, and beside the
// caller's memory there are only the slices under way.
//
// Slices have a fixed order on every link.  Each call is named by its view and its number in that view.  A
// member sends only after the next one has asked for that call, so that no slice waits in a mailbox that a
// round needs.
//
// Belongs to one thread at a time, the engine's.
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

class Average {
 public:
  // `part` is what the headers of its payloads carry.  All references outlive the Average.
  Average(PeerId self, std::uint32_t part, const Clock& clock, Transport& transport, Stream& stream)
      : self_(self), part_(part), clock_(clock), transport_(transport), stream_(stream) {}

  // As Engine::average() and Engine::averaged().
  void begin(const View& view, std::span<const float> vector, std::span<float> mean);
  std::optional<Errc> outcome() const { return outcome_; }
  std::vector<PeerId> waiting_for() const;

  // The members have changed: a call under way ends.
  void members_changed();

  // What Engine::step() is made of.  Errors: bytes that break the protocol.
  void take(const Request& request);
  Result<> take(const Arrival& arrival);
  Result<> advance();
  Time next_deadline() const;

 private:
  struct Call {
    std::uint32_t view = 0;
    Round number = 0;  // from 1 in each view
    friend auto operator<=>(const Call&, const Call&) = default;
  };
  struct Slice {
    Phase phase = 0;
    std::size_t begin = 0, count = 0;
  };

  PeerId next() const { return ring_[(place_ + 1) % ring_.size()]; }
  PeerId previous() const { return ring_[(place_ + ring_.size() - 1) % ring_.size()]; }
  std::size_t phases() const { return 2 * (ring_.size() - 1); }
  Slice slice(std::size_t place, std::uint64_t message) const;
  Result<> receive();
  Result<> send();
  Result<bool> use(const Arrival& arrival);
  void request();
  void end(Errc outcome);

  PeerId self_;
  std::uint32_t part_;
  const Clock& clock_;
  Transport& transport_;
  Stream& stream_;

  Call call_;  // the newest one
  std::optional<Errc> outcome_ = Errc::ok;
  std::span<const float> vector_;
  std::span<float> mean_;
  std::vector<PeerId> ring_;
  std::size_t place_ = 0;       // of this peer in the ring
  std::size_t abreast_ = 1;     // stripes under way at once, so that a link is busy while sums are made
  std::size_t stripes_ = 0;     // each is cut into one slice per member
  std::uint64_t messages_ = 0;  // on each link
  std::uint64_t sent_ = 0, used_ = 0;
  std::deque<Arrival> arrivals_;     // not used yet
  std::deque<SendBuffer> outgoing_;  // what was made of arrivals and has not been sent
  std::map<PeerId, Call> asked_;     // the newest call that each peer wants slices of
  Duration timeout_{};
  Time request_due_;
};

}  // namespace gossamer
