// Computes the mean of one vector per member, with a result that is bitwise identical on all of them.
// Unlike the all-reduce mixers, it runs outside gossip rounds and can avoid broken links.
//
// Every member calls begin() with its vector. Engine::step() then passes it requests and payloads with take()
// and calls advance(), until outcome() has a value. Other code starts it through Engine::average().
//
// The vector is split into *slices*, each of which fits into a payload. A slice travels first as a partial
// sum or mean, to which every member adds its values, and then as the result. It goes twice around a ring, or
// up and down a tree if the ring is too long (see reduces_on_ring()) or has a broken link. Only the slices in
// flight need extra memory. They start from the end of the vector, so a gradient can be averaged while the
// backward pass is still writing its beginning.
//
// On a ring, the vector consists of one or more *blocks*, and each block has one *segment* per member, at
// which its summation starts. A *stripe* is one slice from each segment of a block. Its slices circle the
// ring together, so that all links are busy.
//
// A call is identified by its view and its sequence number within the view. A member sends only after the
// receiver has requested that call, so slices never occupy receive buffers that a gossip round needs.
//
// No method waits for the network, and only a failed call waits for the device. Not thread-safe.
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
#include "gossip/collectives/transfer_progress.h"
#include "gossip/view.h"
#include "kernels/buffer.h"
#include "transports/channel.h"

namespace gossamer {

// Makes an average send the mean of the members so far instead of their sum. Unlike an fp32 sum, an fp32 mean
// of equal values is exact. All members must agree on whether they send means, and on the base.
struct PartialMeans {
  // How many vectors this member's input stands for. The total must be from 1 to 65535.
  std::uint16_t weight = 1;
  // Unless it is empty, the means travel as differences from these values (difference_format.h). They are in
  // host memory, and as many as those of the vector.
  std::span<const float> base = {};
};

struct AverageTask {
  VectorView vector;  // this member's input; it must be one fp32 array unless it is a gradient
  VectorView mean;    // the output: either `vector` itself, or an fp32 array of its size
  // A gradient is summed in fp32 and sent in this format, as by the algorithm `all-reduce`. Other vectors are
  // summed in fp64, so that the mean of equal ones is exact, unless `means` is set.
  std::optional<GradientFormat> gradient = {};
  bool shares_hosts = false;  // see reduces_on_ring()
  // Lets a ring finish the end of a large vector first. This changes the order of summation.
  bool in_blocks = false;
  // The vector's values arrive later, through PipelinedAllReduce::provide(), and the members have not agreed
  // on the call. It is aborted if their vectors turn out to differ in size or format. Requires segments.
  bool speculative = false;
  // The mailboxes were not planned for a vector of this size, and may be enlarged. Engine sets this.
  bool exceeds_model = false;
  std::optional<PartialMeans> means = {};  // not for a gradient
  std::vector<PeerId> order = {};  // all ranks, in the order of the ring or tree; empty means ascending
};

class PipelinedAllReduce {
 public:
  // `bucket` is the ID used in payload headers. All references must outlive this object.
  PipelinedAllReduce(PeerId self, std::uint32_t bucket, const Clock& clock, Channels& channels,
                     Stream& stream)
      : self_(self), bucket_(bucket), clock_(clock), channels_(channels), stream_(stream) {}

  // The peers with which `self` exchanges slices among the members of `view`.
  static std::vector<PeerId> neighbours(PeerId self, const View& view, const AverageTask& task);

  // The number of blocks in which a ring reduces a gradient of `size` elements.
  static std::size_t count_blocks(std::size_t size, std::size_t members);
  // Whether the end of a vector of `size` elements can be averaged before its beginning exists.
  static bool has_blocks(std::size_t size, std::size_t peers, bool shares_hosts);

  // The window with which a gradient of `size` elements circles the ring without ever waiting for credit.
  struct RingWindow {
    std::size_t slots = 0;
    std::size_t slot_bytes = 0;
  };
  static RingWindow ring_window(std::size_t size, std::size_t peers);

  // Starts a call among the members of `view`. Its `number` defaults to the next one in that view. The task's
  // vectors must stay valid until the call ends. REQUIRES: this peer is a member, and no call is in progress.
  void begin(const View& view, AverageTask task, std::optional<Round> number = {});
  // nullopt during a call. Afterwards ok, or peer_gone if a member was lost or the call was aborted, in which
  // case the mean is undefined. Members may get different outcomes.
  std::optional<Errc> outcome() const { return outcome_; }
  // The members that the call is waiting for, to send a slice or to accept one.
  std::vector<PeerId> waiting_for() const;
  // REQUIRES: a call is in progress.
  TransferProgress progress() const;

  // For a speculative call: declares that the elements from `first` on have their values, or will have them
  // once `written` returns true. The last call passes 0. REQUIRES: incomplete().
  void provide(std::size_t first, std::function<bool()> written = {});
  // Whether provide(0) has yet to be called.
  bool incomplete() const { return incomplete_; }

  // Ends the call in progress, if any, with the outcome peer_gone. The other members must abort it too.
  void abort();

  // Called by Engine::step(). Fail on protocol violations.
  void take(const Request& request);
  Result<> take(const Arrival& arrival);
  Result<> advance();
  // The time at which advance() must run even if nothing arrives.
  Time next_deadline() const;
  // Whether it should run again soon, to poll the device.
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
    std::size_t begin = 0;  // the slice's first element
    std::size_t count = 0;  // its number of elements
    std::span<const PeerId> from = {};
    std::span<const PeerId> to = {};
    Phase received_phase = 0;
    Phase sent_phase = 0;
  };
  struct Slice {  // in elements
    std::size_t begin = 0;
    std::size_t end = 0;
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
    std::uint64_t hops = 0;
    std::uint64_t done = 0;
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

  static std::vector<PeerId> ordered_members(const View& view, const AverageTask& task);
  static bool has_ring(const View& view, std::span<const PeerId> members, bool shares_hosts);
  // In a ring, the previous member is `below` and the next one `above`.
  static TreeLinks links_of(const View& view, std::span<const PeerId> members, std::size_t position,
                            bool ring);
  std::size_t ring_phases() const { return 2 * (members_ - 1); }
  bool sends_differences() const { return task_.means && !task_.means->base.empty(); }
  // Slices consist of whole *units*, so that the blocks of differences do not depend on the payload size.
  std::size_t unit_size() const;  // elements
  std::size_t unit_bytes() const;
  std::size_t units() const { return (task_.vector.size() + unit_size() - 1) / unit_size(); }
  Slice slice_of_units(std::size_t begin, std::size_t end) const;
  void choose_payload_size(bool ring);
  std::size_t plan_ring(std::size_t slice_max);
  std::size_t plan_tree(std::size_t slice_max);
  std::size_t phase_of(std::uint64_t message) const;
  std::size_t stripe_of(std::uint64_t message) const;
  Slice ring_slice(std::size_t stripe, std::size_t phase) const;
  Hop ring_hop(std::uint64_t index) const;
  Hop hop_up(std::uint64_t index) const;
  Hop hop_down(std::uint64_t index) const;
  Result<> request();
  Result<> advance(Flow& flow);
  Result<bool> run(const Hop& hop, Flow& flow);
  std::span<float> temporary(std::size_t index, const Hop& hop);
  std::span<const float> received(const Hop& hop, std::size_t source, const GradientFormat& format);
  void add_model(const Hop& hop, const SendBuffer& out);
  void add_to_mean(const Hop& hop, Payload& out);
  void add_to_differences(const Hop& hop, Payload& out);
  void store_differences(const Hop& hop, std::span<const std::byte> payload);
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
  std::size_t members_ = 0;                 // the number of members
  std::size_t position_ = 0;                // this peer's index among them
  TreeLinks links_;
  std::size_t payload_size_ = 0;    // an upper bound on the bytes of a slice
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
  Duration timeout_{};               // between repeated requests
  Time request_due_;
};

}  // namespace gossamer
