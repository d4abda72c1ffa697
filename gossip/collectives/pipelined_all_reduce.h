// Exact average of the vectors of all members, computed by a pipelined all-reduce in rank order.
//
// The vector is split into slices. Each slice travels first as a partial sum, then as the mean: twice
// around a ring (see reduces_on_ring()), or up and down a tree if that is too long or has a broken link. Only
// the slices in flight need extra memory, and unlike halving-doubling, the tree needs few mailboxes.
//
// A call is identified by its view and its sequence number within the view. A member sends only after the
// receiver has requested that call, so slices never occupy receive buffers that a round needs.
//
// Slices start from the end of the vector, so a gradient can be averaged while the backward pass writes it.
//
// Only a failed call blocks on the device. Otherwise marks tell when a slice can be sent or released.
//
// Not thread-safe.
#pragma once

#include <compare>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <optional>
#include <span>
#include <vector>

#include "base/clock.h"
#include "base/ids.h"
#include "base/result.h"
#include "base/vector_view.h"
#include "gossip/collectives/gradient_format.h"
#include "gossip/view.h"
#include "kernels/buffer.h"
#include "transports/channel.h"

namespace gossamer {

struct AverageTask {
  // `mean` is either `vector` or an array of its size. Only a gradient may have segments.
  VectorView vector, mean;
  // A gradient is summed in fp32 and sent in this format, as by the algorithm `all-reduce`. Other vectors are
  // summed in fp64, so that the mean of equal ones is exact.
  std::optional<GradientFormat> gradient = {};
  bool shares_hosts = false;  // see reduces_on_ring()
  // A ring reduces a large vector in consecutive blocks, which changes the order of summation.
  bool in_blocks = false;
  // The vector's values arrive later, through PipelinedAllReduce::provide(), and the members have not agreed
  // on the call. It is aborted if their vectors turn out to differ in size or format. Requires segments.
  bool speculative = false;
};

class PipelinedAllReduce {
 public:
  // `bucket` is the ID used in payload headers. All references must outlive this object.
  PipelinedAllReduce(PeerId self, std::uint32_t bucket, const Clock& clock, Channels& channels,
                     Stream& stream)
      : self_(self), bucket_(bucket), clock_(clock), channels_(channels), stream_(stream) {}

  // The peers with which `self` exchanges slices if all `peers` are members.
  static std::vector<PeerId> neighbours(PeerId self, std::size_t peers, bool shares_hosts);

  // Whether the end of a vector of `size` elements can be averaged before its beginning exists.
  static bool has_blocks(std::size_t size, std::size_t peers, bool shares_hosts);

  // The window with which a gradient of `size` elements circles the ring without ever waiting for credit.
  struct RingWindow {
    std::size_t slots = 0, slot_bytes = 0;
  };
  static RingWindow ring_window(std::size_t size, std::size_t peers);

  // See Engine::average() and Engine::average_status().
  void begin(const View& view, AverageTask task, std::optional<Round> number = {});
  std::optional<Errc> outcome() const { return outcome_; }
  std::vector<PeerId> waiting_for() const;

  // Declares that the elements from `first` on can be used once `written`, if set, returns true. The vector
  // is complete if `first` is 0. REQUIRES: incomplete().
  void provide(std::size_t first, std::function<bool()> written = {});
  bool incomplete() const { return incomplete_; }

  // Ends the call in progress, if any, with the outcome peer_gone. The other members must abort it too.
  void abort();

  // Called by Engine::step(). Fail on protocol violations.
  void take(const Request& request);
  Result<> take(const Arrival& arrival);
  Result<> advance();
  Time next_deadline() const;
  bool waits_for_device() const { return !enqueued_.empty() || !provided_.empty(); }

 private:
  struct Call {
    std::uint32_t view = 0;
    Round number = 0;  // starts at 1 in each view
    friend auto operator<=>(const Call&, const Call&) = default;
  };
  // The work of this member on one slice: it combines the payloads of `from`, and sends the result to `to`.
  struct Hop {
    enum class Action : std::uint8_t { none, add, add_and_divide, copy };
    Action action = Action::none;
    std::size_t begin = 0, count = 0;  // elements
    std::span<const PeerId> from = {}, to = {};
    Phase received_phase = 0, sent_phase = 0;
  };
  struct Payload {
    SendBuffer buffer;
    PayloadHeader header;
    std::vector<PeerId> to;  // those that have not been served
    Stream::Mark filled = 0;
  };
  // A hop whose work on the stream is not known to be complete.
  struct Enqueued {
    Stream::Mark mark = 0;
    std::vector<Arrival> arrivals = {};  // those that it reads
  };
  // Hops that run in order. A ring has one flow. A tree has one for each direction.
  struct Flow {
    Hop (PipelinedAllReduce::*hop)(std::uint64_t index) const;
    std::uint64_t hops = 0, done = 0;
    std::deque<Payload> unsent = {};
  };
  struct Source {
    std::uint64_t received = 0;
    std::deque<Arrival> arrivals;  // received but not yet processed
  };
  struct Provided {
    std::size_t first = 0;
    std::function<bool()> written;
  };

  static bool has_ring(const View& view, std::span<const PeerId> members, bool shares_hosts);
  // In a ring, the previous member is `below` and the next one `above`.
  static TreeLinks links_of(const View& view, std::span<const PeerId> members, std::size_t position,
                            bool ring);
  std::size_t ring_phases() const { return 2 * (members_ - 1); }
  std::size_t plan_ring(std::size_t slice_max);
  std::size_t plan_tree(std::size_t slice_max);
  Hop ring_hop(std::uint64_t index) const;
  Hop hop_up(std::uint64_t index) const;
  Hop hop_down(std::uint64_t index) const;
  Result<> request();
  Result<> advance(Flow& flow);
  Result<bool> run(const Hop& hop, Flow& flow);
  std::span<float> temporary(std::size_t index, const Hop& hop);
  std::span<const float> received(const Hop& hop, std::size_t source, const GradientFormat& format);
  void add_model(const Hop& hop, const SendBuffer& out);
  void add_gradient(const Hop& hop, const GradientFormat& format, const SendBuffer& out);
  Result<> retire();
  bool has_filled_payload(const Flow& flow) const;
  Result<> send(Flow& flow);
  void end(Errc outcome);

  PeerId self_;
  std::uint32_t bucket_;
  const Clock& clock_;
  Channels& channels_;
  Stream& stream_;

  Call call_;  // the latest call
  std::optional<Errc> outcome_ = Errc::ok;
  AverageTask task_;
  std::vector<Buffer<float>> temporaries_;  // of one slice: the local values, then those of each source
  std::size_t members_ = 0, position_ = 0;  // their number, and this peer's index among them
  TreeLinks links_;
  std::size_t pipeline_depth_ = 1;  // limits Flow::unsent
  std::size_t stripes_ = 0;         // in a ring, each stripe has one slice per member
  std::size_t blocks_ = 1;          // in a ring, each block has some of the stripes
  std::uint64_t messages_ = 0;      // to each receiver, and from each source
  std::vector<Flow> flows_;
  std::map<PeerId, Source> sources_;
  std::deque<Enqueued> enqueued_;
  std::size_t usable_from_ = 0;    // the first element that hops may access
  std::deque<Provided> provided_;  // not yet known to be written
  bool incomplete_ = false;
  std::map<PeerId, Call> requests_;  // the latest call that each peer has requested
  Duration timeout_{};
  Time request_due_;
};

}  // namespace gossamer
