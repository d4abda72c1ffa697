// Runs the gossip rounds of one bucket, which is a contiguous range of a peer's model or gradient.
//
// publish() opens a round. For each chunk of the bucket, the algorithm's Mixer then plans a *phase*: the
// payloads to send, and those to await. This class sends the former through Channels, collects the latter,
// and passes them to the mixer, which plans the next phase or produces the chunk's correction. Chunks advance
// independently, so encoding, transfer and mixing are pipelined. The round closes when all chunks are done.
//
// Everything but moving payloads is delegated:
//
//   ViewSchedule     who the neighbours of a round are
//   SnapshotStore    the values that a round mixes, and the corrections that result
//   CorrectionNorms  how large those corrections are
//   AsyncRounds      when an asynchronous algorithm opens a round
//   BackupWorkers    when a round stops waiting for stragglers
//
// Only Engine (engine.h) uses this class. It has one instance per bucket, polls the channels that they share,
// and hands each its events. No method waits for the network. Not thread-safe.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <span>
#include <vector>

#include "base/clock.h"
#include "base/memory.h"
#include "base/result.h"
#include "gossip/async_rounds.h"
#include "gossip/backup_workers.h"
#include "gossip/correction_norms.h"
#include "gossip/engine_setup.h"
#include "gossip/inbox.h"
#include "gossip/mixer.h"
#include "gossip/open_round.h"
#include "gossip/snapshot_store.h"
#include "gossip/view_schedule.h"
#include "transports/channel.h"

namespace gossamer {

class BucketEngine {
 public:
  // `bucket` is the ID used in payload headers and `size` the number of elements. All references except
  // `setup` must outlive this object.
  BucketEngine(const EngineSetup& setup, std::uint32_t bucket, std::size_t size, const Clock& clock,
               const Topology& topology, Mixer& mixer, Channels& channels, Stream& stream,
               std::shared_ptr<ScratchPool> scratch);
  BucketEngine(const BucketEngine&) = delete;
  BucketEngine& operator=(const BucketEngine&) = delete;

  const MixerTraits& traits() const { return traits_; }
  const ViewSchedule& views() const { return views_; }
  SnapshotStore& snapshots() { return snapshots_; }
  const CorrectionNorms& norms() const { return norms_; }
  const EngineStats& stats() const { return stats_; }

  // --- For the trainer. The Engine methods of the same names state the preconditions. ---

  // Sets the first round of a peer that has loaded a checkpoint.
  void resume(Round next_round);
  // Sets the first view and round of a peer that joins a run.
  void enter(const View& view, Round first_round);
  // Applies a membership change. Open rounds finish without the peers that it disconnects.
  void install(const View& view);
  // Switches to other fragments before the first round, with a new mixer whose chunks respect them.
  void set_fragments(const FragmentSchedule& fragments, Mixer& mixer);

  // Whether publish() may be called. If not, earlier rounds have to make progress first.
  bool can_publish() const;
  // Opens the next round on `vector`, the bucket's values. An asynchronous peer may skip the exchange.
  void publish(VectorView vector, double learning_rate);
  // Applies the pending corrections to `vector`.
  void apply(VectorView vector);
  // Likewise, and returns a copy of the result, from which the next round predicts the model.
  std::vector<VectorSegment> prepare_lookahead(VectorView vector, std::span<const MomentumRange> momentum);
  // If a round is mixing the trainer's vector in place, abandons it. advance() then fails.
  void cancel();

  // Asynchronous algorithms: whether this peer has no model to reply with yet.
  bool needs_snapshot() const { return async_ && !published_; }
  // Gives it that model, without opening a round.
  void offer(VectorView vector);
  // Whether a parameter server lacks the last published model, and a round could now send it.
  bool needs_exchange() const;

  // --- For Engine::step(), which calls these in this order. All errors are fatal. ---

  // Records that the connections to `peers` were lost.
  void lost(std::span<const PeerId> peers);
  // Asynchronous algorithms: lets all neighbours send to this peer.
  void listen();
  // Records that a neighbour is waiting for this peer to open a round.
  void take(const Request& request);
  // Takes ownership of a received payload. Fails with corrupt if no round can use it.
  Result<> take(const Arrival& arrival);
  // Sends and mixes whatever is ready. Starts chunks while fewer than `window` are in flight, and subtracts
  // those in flight from `window`. Fails on a lost neighbour, a timeout, an invalid payload or a device
  // error.
  Result<> advance(std::size_t& window);
  // Returns the senders that the oldest unfinished chunk is waiting for, but whose mailbox is full.
  std::vector<PeerId> blocked_senders() const;
  // Makes room in that mailbox, by copying this bucket's payloads out of it.
  Result<> spill(PeerId sender) { return inbox_.spill(sender); }

  // --- Progress ---

  Round next_round() const { return next_round_; }
  // The oldest open round, or next_round() if none is open.
  Round oldest_round() const { return open_.empty() ? next_round_ : open_.begin()->first; }
  std::size_t open_rounds() const { return open_.size(); }
  // The latest round that a neighbour needs and this peer has not opened.
  std::optional<Round> requested_round() const;
  // Whether an open round still accesses the trainer's vector.
  bool mixes_in_place() const { return !open_.empty() && open_.begin()->second.in_place; }
  // Whether the last advance() stopped at a kernel that had not finished.
  bool waits_for_device() const { return unreached_ != kNoMark; }
  // Whether all replies to asynchronous requests have been sent.
  bool replies_sent() const { return replies_.empty(); }
  // The peers that keep a round from closing, or the next one from opening.
  std::vector<PeerId> waiting_for() const;
  // Adds the senders of the open rounds and of the next round, which need mailboxes.
  void add_senders(std::set<PeerId>& senders) const;
  // The time at which advance() must run even if nothing arrives.
  Time next_deadline() const;

 private:
  // Time to wait for a payload before requesting it. The interval quadruples after each request.
  static constexpr Duration kRequestAfter = std::chrono::milliseconds(10);
  static constexpr Duration kRequestAfterMax = std::chrono::minutes(1);
  static constexpr Stream::Mark kNoMark = ~Stream::Mark{0};

  // A received payload that kernels may be reading until the stream reaches `mark`.
  struct Consumed {
    Inbox::Key key;
    Stream::Mark mark;
  };

  // Membership.
  void start_mixer_without_edges();
  void next_view();
  void forget(PeerId peer);
  bool drop_receiver(ChunkExchange& exchange, PeerId peer);

  // Rounds.
  std::uint64_t vectors_published() const { return next_round_ + stats_.skipped; }
  OpenRound& open_round(double learning_rate);
  void begin_hops(OpenRound& round, std::uint32_t first, VectorView vector);
  bool has_delayed_hops_left(const OpenRound& round) const;
  Result<> advance_round(OpenRound& round, std::size_t window);
  void send_requests(OpenRound& round);
  Result<> close_round(const OpenRound& round);

  // One chunk in one round.
  void begin_exchange(OpenRound& round, std::uint32_t chunk);
  Result<> advance_exchange(OpenRound& round, ChunkExchange& exchange);
  void stage(ChunkExchange& exchange);
  Result<> encode(ChunkExchange& exchange, UnsentPayload& payload);
  Result<> send(ChunkExchange& exchange);
  Result<bool> receive(OpenRound& round, ChunkExchange& exchange);
  Result<> mix(ChunkExchange& exchange, std::span<const Arrival> arrivals);
  void collect_result(ChunkExchange& exchange);
  void collect_lent_snapshot(ChunkExchange& exchange);

  // Exchanges that an asynchronous neighbour has started.
  Result<> take_unsolicited(const Arrival& arrival);
  void serve_early_requests();
  Result<> serve_request(const Arrival& arrival);

  // Work on a device.
  Result<bool> reached(Stream::Mark mark);
  Result<> release_consumed();
  void release_all_consumed();

  // Errors.
  Result<> check_progress(const OpenRound& round) const;
  Failure stream_error(const Error& error) const;
  Failure unexpected_payload(const Arrival& arrival) const;

  EngineSetup setup_;
  const std::uint32_t bucket_;
  const Clock& clock_;
  Mixer* mixer_;
  const MixerTraits traits_;
  Channels& channels_;
  Stream& stream_;

  ViewSchedule views_;
  SnapshotStore snapshots_;
  CorrectionNorms norms_;
  std::optional<AsyncRounds> async_;  // set if the algorithm is asynchronous
  BackupWorkers backup_workers_;
  Inbox inbox_;

  bool entered_ = false;    // enter() has been called
  bool published_ = false;  // publish() or offer() has been called
  Round next_round_ = 0;
  OpenRounds open_;
  std::vector<std::size_t> free_slots_;  // unused values of RoundInfo::slot
  std::vector<ChunkExchange> replies_;   // unsent replies to asynchronous requests
  std::optional<Round> requested_;       // the latest round that a peer has requested
  std::deque<Consumed> consumed_;
  Stream::Mark unreached_ = kNoMark;          // the first mark that the last advance() had to wait for
  std::set<PeerId> gone_;                     // peers that were lost, or are not members
  std::map<PeerId, std::uint32_t> broke_in_;  // the latest view in which the link to a peer broke
  std::optional<Error> failed_;               // returned by every later advance()
  EngineStats stats_;
};

}  // namespace gossamer
