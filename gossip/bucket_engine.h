// Runs the rounds of one bucket. The topology selects the neighbours, the mixer encodes and decodes payloads,
// and the transport carries them. Each chunk of the bucket passes through its phases
// independently, so encoding, transfer and mixing are pipelined.
//
// Engine (engine.h) owns one BucketEngine per bucket, polls the shared transport and dispatches payloads. The
// rules for rounds and views in engine.h apply to each bucket separately.
//
// Not thread-safe.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <span>
#include <string>
#include <vector>

#include "base/clock.h"
#include "base/memory.h"
#include "base/result.h"
#include "gossip/chunk_store.h"
#include "gossip/engine.h"
#include "gossip/inbox.h"
#include "gossip/mixer.h"
#include "gossip/scratch.h"
#include "gossip/view.h"
#include "kernels/buffer.h"
#include "topologies/topology.h"
#include "transports/channel.h"

namespace gossamer {

class BucketEngine {
 public:
  // `bucket` is the ID used in payload headers and `size` the number of elements. All references must outlive
  // this object.
  BucketEngine(const EngineSetup& setup, std::uint32_t bucket, std::size_t size, const Clock& clock,
               const Topology& topology, Mixer& mixer, Channels& channels, Stream& stream,
               std::shared_ptr<ScratchPool> scratch);

  Mixer& mixer() { return mixer_; }
  const MixerTraits& traits() const { return traits_; }

  // See the Engine methods of the same names.
  bool can_publish() const;
  void resume(Round next_round);
  void enter(const View& view, Round first_round);
  void install(const View& view);
  const View& view() const { return views_.back().view; }
  bool routable() const { return views_.back().routable; }
  std::vector<PeerId> neighbours() const;
  bool needs_snapshot() const { return traits_.asynchronous && !published_; }
  void offer(VectorView vector);
  bool needs_exchange() const { return traits_.server && owed_ && open_.empty(); }
  std::vector<VectorSegment> prepare_lookahead(VectorView vector, std::span<const MomentumRange> momentum);
  bool can_predict() const { return momentum_.has_value(); }
  void predict(VectorView vector, const Layout& layout, std::uint32_t* max_bits);
  void publish(VectorView vector, double learning_rate);
  std::size_t open_rounds() const { return open_.size(); }
  void add_idle_memory(std::vector<std::span<float>>& blocks) const {
    for (const Chunk& chunk : chunks_) chunk.store.add_idle_memory(blocks);
  }
  bool mixes_in_place() const { return !open_.empty() && open_.begin()->second.in_place; }
  bool waits_for_device() const { return unreached_ != kNoMark; }
  bool correction_ready() const { return correction_ready_; }
  // Serializes the pending correction, if any.
  void save_correction(Writer& to) const;
  void load_correction(Reader& from);
  void apply(VectorView vector);
  void cancel();
  std::vector<PeerId> waiting_for() const;
  const EngineStats& stats() const { return stats_; }
  double squared_correction_norm() const;
  double largest_correction() const { return largest_correction_; }
  Round next_round() const { return next_round_; }
  std::optional<Round> requested_round() const;

  // Engine::step() calls these, in this order.
  void lost(std::span<const PeerId> peers);
  void listen();  // async only: opens channels for incoming requests
  Result<> take(const Arrival& arrival);
  void take(const Request& request);
  // Starts chunks while fewer than `window` are in flight, and subtracts those in flight from `window`.
  Result<> advance(std::size_t& window);

  // Returns the senders that the oldest unfinished chunk is waiting for, but whose mailbox is full.
  std::vector<PeerId> blocked_senders() const;
  Result<> spill(PeerId sender) { return inbox_.spill(sender); }

  // Adds the senders of the open rounds and of the next round.
  void add_senders(std::set<PeerId>& senders) const;
  Round oldest_round() const { return open_.empty() ? next_round_ : open_.begin()->first; }

  // The time at which advance() must run even if nothing arrives.
  Time next_deadline() const;
  // Whether all replies to asynchronous requests have been sent.
  bool replies_sent() const { return replies_.empty(); }

 private:
  // Time to wait for a payload before requesting it. The timeout quadruples after each request.
  static constexpr Duration kRequestAfter = std::chrono::milliseconds(10);
  static constexpr Duration kRequestAfterMax = std::chrono::minutes(1);
  // An asynchronous round is overdue after this multiple of the usual time of a round.
  static constexpr int kOverdueFactor = 4;
  static constexpr Duration kFirstRoundTime = std::chrono::milliseconds(250);
  // Each round that is set aside holds the chunks that its partner had credit for.
  static constexpr std::size_t kMaxSetAside = 8;
  static constexpr Stream::Mark kNoMark = ~Stream::Mark{0};

  struct Chunk {
    std::size_t offset, size;
    ChunkStore store;
    Buffer<float> snapshot = {};       // async only: persists between rounds
    Buffer<float> before_update = {};  // lookahead only: from prepare_lookahead() to publish()
    double squared_norm = 0;           // of the last correction
    double unapplied_norm = 0;         // bounds the norm of the corrections since the last apply()
    bool norm_unread = false;          // the new value of `squared_norm` is in norms_
    std::size_t fragment = 0;
  };
  struct Pending {  // a payload not yet sent to all of its receivers
    Outgoing what;
    std::optional<SendBuffer> buffer;  // set once the payload is encoded
    PayloadHeader header;
    Stream::Mark encoded = 0;
  };
  struct Consumed {  // a received payload that kernels may be reading until `mark`
    Inbox::Key key;
    Stream::Mark mark;
  };
  // The progress of one chunk in one round.
  struct Exchange {
    // An exchange that starts by sending is `deferred` until the window has room, and `active` afterwards.
    // One that starts by receiving is `passive`; its senders' windows limit it.
    enum class State : std::uint8_t { deferred, active, passive, done };
    State state = State::passive;
    bool queued = false;  // is in OpenRound::queue
    bool in_place = false;
    RoundInfo info;
    std::vector<Pending> sends;
    std::vector<Await> awaits;
    bool continues = false;              // see Plan
    Buffer<float> snapshot;              // empty in async and in-place rounds
    Buffer<float> staged;                // the snapshot in fp32, while a converted chunk is in flight
    std::optional<Time> grace_deadline;  // backup workers: end of the wait for stragglers
  };
  struct OpenRound {
    RoundInfo info;
    std::vector<Neighbourhood> hops;
    bool in_place = false;            // the current hops mix the trainer's vector
    std::vector<Exchange> exchanges;  // by chunk
    std::deque<Exchange*> queue;      // exchanges that may be able to progress, in FIFO order
    std::size_t active = 0;           // number of active exchanges
    std::size_t next_deferred = 0;    // no earlier exchange is deferred
    std::size_t first_unfinished = 0;
    Time opened;
    std::set<PeerId> unaware;  // senders that learn of this round only through a request
    Duration timeout = kRequestAfter;
    Time request_due;
    Time overdue;            // async: from then on, it may be set aside
    bool set_aside = false;  // async: later rounds do not wait for it
  };
  struct ViewGraph {  // a view and the graph of its members
    View view;
    std::unique_ptr<Topology> reduced = {};   // set if some ranks are not members
    std::unique_ptr<Topology> rerouted = {};  // set if some links are removed from that
    bool routable = true;
  };

  void assign_fragments(std::size_t size);
  void reserve();

  // Membership.
  const Topology& graph(const ViewGraph& view) const {
    return view.rerouted ? *view.rerouted : view.reduced ? *view.reduced : topology_;
  }
  ViewGraph with_graph(const View& view) const;
  Neighbourhood next_edges(const ViewGraph& view, std::uint32_t hop) const;
  bool view_ends() const;
  void next_view();
  void forget(PeerId peer);
  static void drop_edges(PeerId peer, OpenRound& round);
  bool drop_receiver(Exchange& exchange, PeerId peer);

  // Rounds.
  void begin_hops(OpenRound& round, std::uint32_t first, VectorView vector);
  bool has_delayed_hops_left(const OpenRound& round) const { return round.in_place && !in_place_; }
  void take_snapshots(OpenRound& round, VectorView vector);
  void begin(OpenRound& round, std::uint32_t index, VectorView vector);
  static void set_plan(Exchange& exchange, Plan plan);
  static void find_unaware_senders(OpenRound& round, const Exchange& exchange);
  static void enqueue(OpenRound& round, Exchange& exchange);
  Result<> advance(OpenRound& round, std::size_t window);
  Result<> advance(OpenRound& round, Exchange& exchange);
  Result<> encode(Exchange& exchange, Pending& pending);
  Result<> send(Exchange& exchange);
  Result<bool> receive(OpenRound& round, Exchange& exchange);
  Result<> mix(Exchange& exchange, std::span<const Arrival> arrivals);
  void collect_result(Exchange& exchange);
  void collect_lent_snapshot(Exchange& exchange);
  std::span<float> flat_snapshot(Exchange& exchange);
  void update_snapshots(VectorView vector);
  void serve_early_requests();
  Result<> serve_request(const Arrival& arrival);
  static bool needs_request(const OpenRound& round);
  void request(OpenRound& round);

  // Lookahead.
  std::vector<VectorSegment> segments_before_update();
  void predict_snapshots(OpenRound& round, VectorView vector);

  // Asynchronous rounds whose partner does not respond.
  const OpenRound* current_round() const;
  bool can_set_aside() const;
  Neighbourhood edges_to_idle_neighbours() const;
  void record_round_time(Duration time);

  // Work on a device.
  Result<bool> reached(Stream::Mark mark);
  Result<> release_consumed();
  void release_all_consumed();
  Result<> read_norms(std::size_t first, std::size_t count);
  Failure stream_error(const Error& error) const;

  // Chunks that are not stored as an fp32 array.
  bool needs_staging(const Exchange& exchange) const {
    if (setup_.lends_snapshots) return false;
    return exchange.in_place ? !vector_.is_flat() : chunks_[exchange.info.chunk].store.packed();
  }
  bool converts_on_device(VectorView vector) const {
    return stream_.kind() != MemoryKind::host && !vector.is_flat() && setup_.fragments == 1;
  }
  bool stages_at_once() const;
  void convert_snapshots(OpenRound& round, VectorView vector);
  void convert_corrections(VectorView vector);
  void stage(Exchange& exchange);
  std::span<float> in_place_values(Exchange& exchange);
  void write_back(Exchange& exchange, bool same_on_all_peers);
  std::optional<std::uint64_t> rounding(const Chunk& chunk, std::uint64_t source) const;

  // Backup workers.
  bool skip_missing(OpenRound& round, Exchange& exchange, const std::vector<Await>& missing);
  bool lag_limit_reached() const;
  Result<> check_missing() const;

  // Diagnostics.
  static Inbox::Key key_of(const Exchange& exchange, const Await& await) {
    return {exchange.info.round, exchange.info.chunk, await.phase, await.from};
  }
  std::set<PeerId> missing_senders(const OpenRound& round) const;
  static std::set<PeerId> unserved_receivers(const OpenRound& round);
  Result<> check(const OpenRound& round) const;
  Failure unexpected_payload(const Arrival& arrival) const;

  EngineSetup setup_;
  std::uint32_t bucket_;
  const Clock& clock_;
  const Topology& topology_;
  Mixer& mixer_;
  const MixerTraits traits_;
  const bool in_place_;  // for all hops
  Channels& channels_;
  Stream& stream_;
  std::shared_ptr<ScratchPool> scratch_;

  std::vector<Chunk> chunks_;
  VectorView vector_;            // in place: the trainer's vector, while a round is open
  std::deque<ViewGraph> views_;  // the front applies to the next round
  bool published_ = false;       // publish() or offer() has been called
  bool owed_ = false;            // the last publish() was skipped
  std::optional<std::vector<MomentumRange>> momentum_;  // from prepare_lookahead() to predict()
  bool correction_ready_ = false;
  double largest_correction_ = 0;
  Round next_round_ = 0;
  std::size_t skips_ = 0;  // consecutive skipped exchanges
  Duration usual_round_time_ = kFirstRoundTime;
  std::map<Round, OpenRound> open_;
  std::vector<std::size_t> slots_;  // free values of RoundInfo::slot
  std::vector<Exchange> replies_;   // unsent replies to asynchronous requests
  std::optional<Error> failed_;     // returned by every later advance()
  std::deque<Consumed> consumed_;
  Stream::Mark unreached_ = kNoMark;  // the first mark that the last advance() had to wait for
  Buffer<double> norms_;              // RoundInfo::squared_norm of each chunk
  Inbox inbox_;
  std::set<Inbox::Key> missing_;    // late payloads of rounds that have already closed
  std::optional<Round> requested_;  // the latest round that a peer has requested
  std::vector<PeerId> requesters_;  // async: peers that may send requests
  std::set<PeerId> gone_;
  std::map<PeerId, std::uint32_t> broke_in_;  // the latest view in which the link to a peer broke
  EngineStats stats_;
};

}  // namespace gossamer
