// A BucketEngine combines one *bucket* of a training process (a *peer*) with the same bucket of its
// neighbours. A bucket is a contiguous range of the model or gradient. Only Engine (engine.h) uses this
// class. It has one instance per bucket, polls the Channels that they share, and passes each instance its
// events.
//
// The training loop (the *trainer*) *publishes* the bucket's values, which opens a numbered *round*. The
// bucket is divided into *chunks*, which advance independently. For each chunk, the Mixer, which implements
// the algorithm, plans a *phase*: the encoded messages (*payloads*) to send, and those to await. This class
// moves the payloads and passes the received ones to the mixer. The mixer then plans another phase, or
// produces the *correction* x = a * x + add for the chunk's values x. A round closes when all its chunks are
// done. Several rounds may be open, and they can close out of order.
//
// The usual order of calls for a round is:
//
//   1. publish(), once can_publish() is true.
//   2. The methods for Engine::step() below, repeatedly, until the round has closed.
//   3. apply().
//
// A round either mixes *in place*, changing the trainer's vector while the trainer waits, or is *delayed*: it
// works on a copy, the *snapshot*, and its corrections are *pending* until apply(). See
// EngineSetup::trainer_waits. A round consists of one or more *hops*, each an exchange on one graph of the
// Topology. Even in a delayed round, the first EngineSetup::blocking_hops mix in place.
//
// With a *synchronous* algorithm, all peers run the same rounds. With an *asynchronous* one, each peer
// numbers its own rounds, and uses its snapshot to reply to the exchanges that its neighbours start.
//
// A *view* lists the peers that take part (the *members*) and the broken links between them. A *mailbox* is
// the bounded receive buffer that Channels keeps for one sender. The Stream runs computations (*kernels*) on
// the host or on a device (a GPU), and a *mark* is a position in its queue.
//
// Other classes are responsible for the following:
//
//   ViewSchedule     who the neighbours of a round are
//   SnapshotStore    the values that a round mixes, and the corrections that result
//   CorrectionNorms  how large those corrections are
//   AsyncRounds      when an asynchronous algorithm opens a round
//   BackupWorkers    when a round stops waiting for its slowest senders
//   EdgeOpener       which edges of coming rounds are open
//   RoundPacer       when a round's first payload may follow those of the previous round
//
// Errors. The caller must treat every returned error as fatal, even though later calls do not always repeat
// it. Methods that allocate memory, including the constructor, may throw std::bad_alloc.
//
// Threading. Not thread-safe. No method waits for the network, but some block until kernels have finished.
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
#include "gossip/collectives/transfer_progress.h"
#include "gossip/correction_norms.h"
#include "gossip/edge_opener.h"
#include "gossip/engine_setup.h"
#include "gossip/inbox.h"
#include "gossip/mixer.h"
#include "gossip/open_round.h"
#include "gossip/round_pacer.h"
#include "gossip/snapshot_store.h"
#include "gossip/view_schedule.h"
#include "transports/channel.h"

namespace gossamer {

class BucketEngine {
 public:
  // `bucket` is the index that identifies the bucket in payload headers, and `size` is its number of
  // elements. `scratch` provides temporary buffers, and is shared by all buckets. `setup` is copied; all
  // other references must outlive this object.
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

  // --- For the trainer. See the Engine methods of the same names for further preconditions. ---

  // Sets the first round of a peer that has loaded a checkpoint or replaced its buckets. Call before the
  // first publish() or offer().
  void resume(Round next_round);

  // Sets the first view and round of a peer that joins a run in progress. Call once, before any publish() or
  // install().
  void enter(const View& view, Round first_round);

  // Applies a membership change. Open rounds immediately stop waiting for the peers that `view` disconnects.
  // New rounds use the view from view.first_round on, or at once if the algorithm is asynchronous.
  void install(const View& view);

  // Replaces the mixer; see Engine::replace_mixers(). Its chunks must not cross the boundaries of the
  // *fragments*, the parts of the bucket that rounds exchange in turn.
  // REQUIRES: no publish() or offer() so far.
  void replace_mixer(const EngineSetup& setup, Mixer& mixer);

  // Whether earlier rounds have made enough progress for another publish(). Does not check whether apply()
  // has to be called first.
  bool can_publish() const;

  // Opens the next round on `vector`, the bucket's values. Nothing is sent until advance(). `vector` must
  // stay valid while mixes_in_place() is true. `learning_rate` is passed to the mixer.
  //
  // While an asynchronous round is open, the call may *skip* its exchange: it updates the snapshot, but opens
  // no round and leaves next_round() unchanged.
  //
  // REQUIRES: can_publish() and !snapshots().correction_ready().
  void publish(VectorView vector, double learning_rate);

  // Applies the pending corrections, if any, to `vector`, including those of rounds that are still open. If
  // all hops mix in place, the call is still required after each round, and `vector` must be the published
  // one.
  void apply(VectorView vector);

  // Like apply(), and then copies `vector` before the optimizer changes it. The next round mixes a prediction
  // of the model, which extends the optimizer's change by the factors in `momentum`. Returns the segments of
  // the copy. This object owns their memory, and overwrites it with the prediction in the next publish() or
  // snapshots().predict().
  // REQUIRES: no round is open.
  std::vector<VectorSegment> prepare_lookahead(VectorView vector, std::span<const MomentumRange> momentum);

  // See the methods of Engine with these names.
  void announce_stage(std::uint8_t stage) {
    announced_stage_ = stage;
    heard_stage_ = 0;
  }
  std::uint8_t heard_stage() const { return heard_stage_; }

  // Brings norms().largest() up to date with all calls of apply(). May wait for a device, and fails with its
  // error.
  Result<> measure_applied_corrections();

  // If mixes_in_place(), makes every later advance() fail without accessing the vector. The round still
  // counts as open. Otherwise does nothing.
  void cancel();

  // Whether the algorithm is asynchronous and this peer cannot reply to its neighbours yet, because neither
  // publish() nor offer() has given it a snapshot.
  bool needs_snapshot() const { return async_ && !published_; }

  // Takes the first snapshot from `vector` without opening a round. REQUIRES: needs_snapshot().
  void offer(VectorView vector);

  // Whether the last publish() skipped its exchange with an asynchronous parameter server, and no round is
  // open now. The server then lacks this peer's latest steps until it publishes again.
  bool needs_exchange() const;

  // --- For Engine::step(), which calls these in this order. ---

  // Records that the connections to `peers` were lost. Unlike install(), does not remove them from open
  // rounds.
  void lost(std::span<const PeerId> peers);

  // Opens a mailbox for every peer that may start an asynchronous exchange with this one. Does nothing if the
  // algorithm is synchronous or needs_snapshot() is true.
  void listen();

  // Records that a neighbour is waiting for this peer to open request.round; see requested_round(). A Request
  // carries no values, and is not the payload that starts an asynchronous exchange.
  void take(const Request& request);

  // Takes ownership of a received payload, and keeps it until its chunk can mix it, even if its round has yet
  // to open. A payload that starts an asynchronous exchange is mixed as soon as there is a snapshot, normally
  // during this call, and advance() sends any reply.
  //
  // Discards a payload that BackupWorkers stopped waiting for, or whose view is older than one in which the
  // link to its sender broke. Otherwise fails with corrupt if the chunk does not exist, the same payload is
  // already held, or a synchronous round has finished that chunk. Also returns errors of the mixer and the
  // stream.
  Result<> take(const Arrival& arrival);

  // Sends and mixes whatever is ready, oldest round first, and closes the rounds that are done.
  //
  // `window` is the part of EngineSetup::max_active_chunks that other buckets have left in this step. A round
  // starts chunks while fewer than `window` of its chunks are in flight. Those still in flight are then
  // subtracted from `window`, down to zero. Chunks that start by receiving do not count, and a stalled round
  // that AsyncRounds has set aside has a separate window.
  //
  // Fails with timed_out if a round stays open for EngineSetup::round_timeout, and with peer_gone if a lost
  // peer has yet to send or receive a payload of a round. With EngineSetup::elastic, the round instead waits
  // for install() to remove that peer, or for the timeout. Also fails on an invalid payload, and on errors of
  // the channels or the stream.
  Result<> advance(std::size_t& window);

  // Returns the peers that the first unfinished chunk of the oldest open round is waiting for, but that
  // cannot send because their mailbox is full of other payloads.
  std::vector<PeerId> blocked_senders() const;

  // Makes room in the mailbox of `sender` by copying this bucket's payloads out of it. The buckets share the
  // mailbox, so call this on all of them. Fails on a device error.
  Result<> spill(PeerId sender) { return inbox_.spill(sender); }

  // --- Progress ---

  // The number of the next round that publish() opens.
  Round next_round() const { return next_round_; }

  // The oldest open round, or next_round() if none is open.
  Round oldest_round() const { return open_.empty() ? next_round_ : open_.begin()->first; }
  std::size_t open_rounds() const { return open_.size(); }

  // The latest round for which a Request or a payload has arrived, or nullopt if there is none from
  // next_round() on. A peer that has finished training keeps publishing while this has a value. Meaningful
  // only for synchronous algorithms.
  std::optional<Round> requested_round() const;

  // Whether an open round still accesses the trainer's vector.
  bool mixes_in_place() const { return !open_.empty() && open_.begin()->second.in_place; }

  // Whether the last advance() stopped at a kernel that had not finished.
  bool waits_for_device() const { return unreached_ != kNoMark; }

  // Whether all replies to asynchronous neighbours have been passed to Channels, and all mixed payloads have
  // been released. The replies may not have been delivered yet.
  bool requests_served() const { return replies_.empty() && consumed_.empty(); }

  // The peers that keep a round from closing, or the next one from opening.
  std::vector<PeerId> waiting_for() const;

  // Adds the bytes of the oldest open round to `progress`, or else those of the last one.
  void add_progress(TransferProgress& progress) const;

  // Adds the peers that need a mailbox to `senders`: those that send in an open round or in the first hop of
  // the next round, and those whose late payloads BackupWorkers still expects.
  void add_senders(std::set<PeerId>& senders) const;

  // The time at which advance() must run even if nothing arrives, or the largest Time if no round is open.
  // Does not account for unfinished kernels; see waits_for_device().
  Time next_deadline() const;

 private:
  // How long a round waits before it sends a Request to the peers that may not have opened it. The interval
  // quadruples after each attempt, up to kRequestAfterMax.
  static constexpr Duration kRequestAfter = std::chrono::milliseconds(10);
  static constexpr Duration kRequestAfterMax = std::chrono::minutes(1);
  static constexpr Stream::Mark kNoMark = ~Stream::Mark{0};

  // A received payload that kernels may be reading until the stream reaches `mark`.
  struct Consumed {
    Inbox::Key key;
    Stream::Mark mark;
  };

  void follow_schedule();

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

  // One chunk in one round. To *stage* a chunk is to convert it to an fp32 array if necessary. A *lent*
  // snapshot is one that the mixer overwrites with the correction (EngineSetup::lends_snapshots).
  void begin_exchange(OpenRound& round, std::uint32_t chunk);
  Result<> advance_exchange(OpenRound& round, ChunkExchange& exchange);
  void stage(ChunkExchange& exchange);
  Result<> encode(ChunkExchange& exchange, UnsentPayload& payload);
  Result<> send(ChunkExchange& exchange);
  Result<bool> receive(OpenRound& round, ChunkExchange& exchange);
  Result<> mix(ChunkExchange& exchange, std::span<const Arrival> arrivals);
  void collect_result(ChunkExchange& exchange);

  // Exchanges that an asynchronous neighbour has started. Here, a "request" is the payload that starts one,
  // not a Request. It is *early* if it arrives before this peer has a snapshot.
  Result<> take_unsolicited(const Arrival& arrival);
  void note_sender(PeerId sender, Round round);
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
  MixerTraits traits_;
  Channels& channels_;
  Stream& stream_;

  ViewSchedule views_;
  SnapshotStore snapshots_;
  CorrectionNorms norms_;
  std::optional<AsyncRounds> async_;  // set if the algorithm is asynchronous
  BackupWorkers backup_workers_;
  std::optional<EdgeOpener> edge_opener_;  // of the first bucket, with EngineSetup::follows_schedule
  std::optional<RoundPacer> pacer_;        // the same, if the trainer waits for each round
  Inbox inbox_;

  bool entered_ = false;    // enter() has been called
  bool published_ = false;  // publish() or offer() has been called
  std::uint8_t announced_stage_ = 0;
  std::uint8_t heard_stage_ = 0;
  Round next_round_ = 0;
  OpenRounds open_;
  std::vector<std::size_t> free_slots_;  // unused values of RoundInfo::slot
  std::vector<ChunkExchange> replies_;   // unsent replies to asynchronous neighbours
  std::optional<Round> requested_;       // the latest round of any received Request
  std::deque<Consumed> consumed_;
  Stream::Mark unreached_ = kNoMark;          // the first mark that the last advance() had to wait for
  std::set<PeerId> gone_;                     // peers that were lost, or are not members
  std::map<PeerId, std::uint32_t> broke_in_;  // the latest view in which the link to a peer broke
  std::optional<Error> failed_;               // returned by every later advance()
  EngineStats stats_;
  std::uint64_t last_round_bytes_ = 0;  // OpenRound::mixed_bytes() of the last closed round
};

}  // namespace gossamer
