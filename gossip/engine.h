// An Engine runs one peer's side of *gossip*: each training process (a *peer*) repeatedly combines its values
// with those of its neighbours in a Topology.
//
// The training loop (the *trainer*) *publishes* a vector, which is its model or its gradient. That opens a
// *round*, in which the peer exchanges encoded messages, called *payloads*, with its neighbours over
// Channels. A Mixer, which implements the algorithm, turns them into a *correction*, which the trainer then
// applies to its vector:
//
//   engine.start(model);  // once; see also resume() and enter()
//
//   // For each round of a synchronous algorithm:
//   while (!engine.can_publish()) GOSSAMER_TRY(engine.step());
//   engine.publish(model, learning_rate);
//   while (engine.open_rounds() > 0) GOSSAMER_TRY(engine.step());
//   engine.apply(model);
//
// If EngineSetup::trainer_waits is set, EngineSetup::max_open_rounds is 1 and the algorithm is synchronous,
// the round mixes *in place*: step() changes the published vector, which the trainer must not access until
// apply(). Otherwise the round is *delayed*: it works on a copy, the *snapshot*, while training continues,
// and its correction is *pending* until apply().
//
// The work is divided as follows, in the same way on all peers:
//
//   - A *bucket* is a range of the vector with its own mixer. It can be published as soon as the backward
//     pass has produced it. A round is closed when it is closed for every bucket.
//   - A *chunk* is the part of a bucket that travels in one payload. EngineSetup::max_active_chunks limits
//     the chunks in flight over all buckets, and older rounds go first. A chunk is mixed either completely or
//     not at all.
//   - A *fragment* is the part of each bucket that one round exchanges; by default, all of it. Several
//     fragments take turns. A *gradual* schedule starts with one fragment and doubles their number at
//     intervals (fragment_schedule.h).
//   - A *hop* is one exchange on one graph of the topology, which is a sequence of graphs. A round has
//     MixerTraits::hops of them. In a delayed round, the first EngineSetup::blocking_hops still mix in place,
//     and the trainer must wait until mixes_in_place() is false. The other hops start from a snapshot of that
//     result.
//
// Synchronization. With a *synchronous* algorithm, all peers run the same numbered rounds, of which up to
// EngineSetup::max_open_rounds may be open at once. A round closes when this peer has sent its payloads and
// mixed those that it expects, except for up to EngineSetup::backup_workers late ones. With an *asynchronous*
// algorithm, each peer numbers its own rounds (async_rounds.h). It replies to its neighbours at any time,
// using the last published vector plus all pending corrections.
//
// Membership. A *view* lists the peers that take part (the *members*) and the broken links between them.
// Initially all peers are members, and install() applies a new view. Earlier rounds finish without the
// members that left and without the links that broke. With a synchronous algorithm, the view's first round
// starts after they have closed. With an asynchronous one, the view takes effect immediately.
//
// Memory. Vectors are in the memory of the Stream, which runs the computations on the host or on a GPU.
// step() mostly polls a GPU, but sometimes blocks on it, for example whenever a bucket closes a round. A
// vector that is not one fp32 array is converted chunk by chunk (snapshot_store.h). This requires an
// asynchronous mixer, or one whose begin() only records the snapshot and can be repeated.
//
// The engine also drives two *collectives*, operations that run outside rounds but share the Channels: see
// average() and transfers().
//
// Errors. step() returns the errors of rounds, and average_status() the outcome of an average. Other methods
// that allocate memory, including the constructors, may throw std::bad_alloc.
//
// Threading. The engine owns no thread and never waits for the network: step() does a bounded amount of work.
// It is not thread-safe. In production, EngineDriver (runtime/group/data_plane/engine_driver.h) calls
// step() and serializes access, and in the simulator the event queue does.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "base/clock.h"
#include "base/result.h"
#include "base/vector_view.h"
#include "gossip/collectives/pipelined_all_reduce.h"
#include "gossip/engine_setup.h"
#include "gossip/mixer.h"
#include "gossip/update/lookahead.h"
#include "gossip/update/tensor_update.h"
#include "gossip/view.h"
#include "topologies/topology.h"
#include "transports/channel.h"

namespace gossamer {

class BucketEngine;
class MessageQueues;
class Transfers;

// A contiguous range of the vector that is exchanged independently.
struct EngineBucket {
  std::size_t offset = 0;
  std::size_t count = 0;
  Mixer* mixer = nullptr;  // for `count` elements; must outlive the engine
};

class Engine {
 public:
  // Lower bound on ChannelsSetup::payload_size_max, in bytes. average() needs room for one double.
  static constexpr std::size_t kPayloadSizeMin = 8;
  // PayloadHeader::bucket of the payloads that belong to no round.
  static constexpr std::uint32_t kAverageBucket = ~std::uint32_t{0};
  static constexpr std::uint32_t kTransferBucket = kAverageBucket - 1;
  static constexpr std::uint32_t kMessageBucket = kAverageBucket - 2;

  // All references must outlive the engine. The first overload uses a single bucket. REQUIRES: the buckets
  // cover the vector in order without gaps, and all use the same algorithm.
  Engine(EngineSetup setup, const Clock& clock, const Topology& topology, Mixer& mixer, Channels& channels,
         Stream& stream);
  Engine(EngineSetup setup, const Clock& clock, const Topology& topology,
         std::span<const EngineBucket> buckets, Channels& channels, Stream& stream);
  ~Engine();
  Engine(const Engine&) = delete;
  Engine& operator=(const Engine&) = delete;

  const MixerTraits& traits() const;
  std::size_t vector_size() const { return setup_.vector_size; }
  std::span<const EngineBucket> buckets() const { return buckets_; }

  // Passes the initial vector, which must be identical on all peers, to the mixers. Call before the first
  // publish(). A peer that joins a run in progress calls enter() instead.
  void start(std::span<const float> common);

  // Lets the mixers change a gradient before the optimizer uses it.
  void gradient(std::span<float> gradient, double learning_rate);

  // Whether the engine can accept another vector. Does not check for pending corrections. Returns false while
  // held(), and while step() has to make progress first:
  //   - Synchronous: the oldest open round is EngineSetup::max_open_rounds behind next_round(), a payload
  //     that a round did not wait for is still missing and more than EngineSetup::max_lag rounds old, or the
  //     next round starts a new view and earlier rounds are open.
  //   - Asynchronous: EngineSetup::max_skips consecutive calls of publish() have skipped their exchange, and
  //     no new round can open yet (async_rounds.h).
  bool can_publish() const;

  // While the engine is held, can_publish() is false. This keeps the next round fixed during a view change.
  void hold(bool held) { held_ = held; }
  bool held() const { return held_; }

  // Sets the next round after the mixers' state was restored from a checkpoint. Call before the first
  // publish().
  void resume(Round next_round);

  // Replaces the buckets, starting at `next_round`, and discards pending corrections. Pass the current
  // stats() as `before`, so that the counters continue from it. All peers must call this after the same
  // round and synchronize, for example with average(), before publishing again.
  //
  // REQUIRES: no round is open, and EngineSetup::elastic is false.
  void set_buckets(std::span<const EngineBucket> buckets, Round next_round, const EngineStats& before);

  // Continues as if the engine had been built with these mixers, and with the topology as it is now. `setup`
  // may have other fragments, and other values for the fields that say which hops mix in place. Unlike
  // set_buckets(), it keeps the views. The old mixers may already be destroyed.
  //
  // REQUIRES: the same ranges as in buckets(), no publish() or offer() so far, and no neighbour
  // has opened a round with this peer.
  void replace_mixers(const EngineSetup& setup, std::span<const EngineBucket> buckets);

  // Sets the first view and round of a peer that joins a run in progress. Call once, before any publish() or
  // install().
  void enter(const View& view, Round first_round);

  // Applies a membership change. Closes the channels to members that left, aborts an average in progress, and
  // cancels transfers over broken links. Call Channels::set_peer() for new members before the next step().
  //
  // REQUIRES: view.number exceeds that of view(), and no round has been published for only some buckets. With
  // a synchronous algorithm, view.first_round >= next_round().
  void install(const View& view);

  // The latest installed view, whose first round may not have started yet.
  const View& view() const;

  // Whether the algorithm and the collectives can do without the broken links of view(). If not, rounds just
  // omit those edges, and a member has to leave.
  bool routable() const;

  // All peers that this peer may exchange payloads with in the latest view.
  std::vector<PeerId> neighbours() const;

  // Whether the algorithm is asynchronous and this peer cannot reply to its neighbours yet, because neither
  // publish() nor offer() has given it a snapshot.
  bool needs_snapshot() const;

  // Takes the first snapshot without opening a round, so that this peer can reply to its neighbours.
  // REQUIRES: needs_snapshot().
  void offer(VectorView vector);

  // Whether the last publish() skipped its exchange with an asynchronous parameter server, and no round is
  // open now. The server then lacks this peer's latest steps until it publishes again. Always false for other
  // algorithms.
  bool needs_exchange() const;

  // Makes the payloads of the next rounds tell their receivers this peer's stage (update/stabilizer.h).
  // If synchronous peers call this only between rounds, the news spreads independently of timing.
  void announce_stage(std::uint8_t stage);
  // The highest stage in the payloads that were mixed since the last call of announce_stage().
  std::uint8_t heard_stage() const;

  // *Lookahead* is optional. It makes up for the delay of a round by sending a *prediction* of the next
  // step's vector: vector + MomentumRange::momentum * (the optimizer's last update). In each training step,
  // call prepare_lookahead(), the optimizer, with_outer_momentum(), optionally predict(), and then publish().

  // Applies pending corrections like apply(), and then copies `vector`. Returns the copy, from which the
  // caller can tell what the optimizer changes. The engine owns it, and overwrites it with the prediction in
  // the next predict() or publish().
  //
  // REQUIRES: a single bucket, delayed synchronous rounds without blocking hops, one fragment or a gradual
  // schedule, and no open round. The ranges of `momentum` are sorted, disjoint and within the vector.
  std::vector<VectorSegment> prepare_lookahead(VectorView vector, std::span<const MomentumRange> momentum);

  // Completes the description of an optimizer's `updates`, so that an UpdateAdjuster also scales them by
  // 1 - MomentumRange::outer. This limits how far peers drift apart while a fragment awaits its turn.
  // prepare_lookahead() makes up for it once the fragment has been mixed (fragment_momentum.h). Changes
  // nothing unless the fragment schedule is gradual and can_predict().
  //
  // The result points into the engine's memory, and must be used before the next call of another method.
  std::vector<TensorUpdate> with_outer_momentum(std::span<const TensorUpdate> updates);

  // Whether prepare_lookahead() has made a copy that predict() or publish() has not yet overwritten.
  bool can_predict() const;

  // Computes the prediction from the updated `vector`, which publish() would otherwise do. Calling it first
  // saves the caller a pass over the weights: it also raises max_bits[i] to the bit pattern of the largest
  // magnitude in tensor i of `layout`, as update_max_magnitudes() does. REQUIRES: can_predict().
  void predict(VectorView vector, const Layout& layout, std::uint32_t* max_bits);

  // Opens the next round for all buckets. If the round mixes in place, `vector` must stay valid while it
  // does; otherwise it is copied. `learning_rate` is that of the preceding optimizer step, and is passed to
  // the mixers. While an asynchronous round is still open, the call may *skip* its exchange: it updates the
  // snapshot but opens no round.
  //
  // REQUIRES: can_publish() and !correction_ready().
  void publish(VectorView vector, double learning_rate);

  // Publishes buckets()[bucket]. `range` holds only that bucket's elements. Each round publishes every bucket
  // once, in any order. The requirements above apply only to this bucket.
  void publish(std::size_t bucket, VectorView range, double learning_rate);

  // The largest number of open rounds of any bucket, or the number for the given bucket.
  std::size_t open_rounds() const;
  std::size_t open_rounds(std::size_t bucket) const;

  // Whether an open round still reads and writes the published vector.
  bool mixes_in_place() const;

  // Whether apply() must be called before the next publish(). This does not imply that a round has closed: a
  // delayed round yields corrections chunk by chunk, and an asynchronous peer can also get one from an
  // exchange that a neighbour started.
  bool correction_ready() const;

  // Applies the pending corrections, if any, including those of rounds that are still open. Each sets a chunk
  // x of `vector` to a * x + add, where the mixer chooses the scalar `a` and the vector `add`. If all hops
  // mix in place, the call is still required but only acknowledges the round, and `vector` must be the
  // published one.
  void apply(VectorView vector);

  // Likewise for one bucket. `range` holds only that bucket's elements.
  void apply(std::size_t bucket, VectorView range);

  // Save and restore the pending corrections. Errors: corrupt.
  void save_corrections(const StateWriter& to) const;
  Result<> load_corrections(const StateReader& from);

  // Call when the trainer gives up waiting for a round or an average. If mixes_in_place(), the round stops
  // accessing the vector, and step() fails with `interrupted` from then on. Other rounds are not cancelled.
  // An average in progress ends with peer_gone.
  void cancel();

  // Starts averaging a vector over all members of view(); step() makes progress. The members' tasks may
  // differ only in their memory. The result is bitwise identical on all members.
  //
  // Do not access the vectors until average_status() has a value. After a failure, the mean is undefined.
  //
  // REQUIRES: Channels::set_peer() was called for all members, no other average is in progress, and no
  // synchronous round is open.
  void average(AverageTask task);

  // Averages over `members`, a subset of view(). They may have taken part in different
  // earlier calls, so they must agree on a `number` for this one that exceeds all previous numbers.
  void average(AverageTask task, const View& members, Round number);

  // Status of the last average(): nullopt while it is in progress, and ok when the mean is complete or no
  // average was ever started. It is peer_gone if a member was lost (retry in the next view) or the average
  // was aborted, for example by install() or cancel(). A failure may affect only some members, so they must
  // agree on the status before using the result.
  std::optional<Errc> average_status() const;

  // The object that runs average(). With AverageTask::speculative, an average starts before its input has
  // been written, and the caller reports the finished parts to PipelinedAllReduce::provide().
  PipelinedAllReduce& current_average() const { return *average_; }

  // Returns the snapshot buffers that are not in use; there may be none. The caller may use them as scratch
  // memory until the engine next stores a snapshot or a correction. That can happen in publish(), offer(),
  // prepare_lookahead() and load_corrections(), and in step() if a round is open or the algorithm is
  // asynchronous. set_buckets() and replace_mixers() free the buffers.
  //
  // REQUIRES: one fragment or a gradual schedule. Otherwise a buffer may be listed more than once.
  std::vector<std::span<float>> idle_memory() const;

  // Bulk transfers between peers (transfers.h), which step() drives.
  Transfers& transfers() const { return *transfers_; }
  // One-sided messages (message_queues.h), which step() also drives. Null unless EngineSetup::has_messages.
  MessageQueues* messages() const { return messages_.get(); }

  // Whether an average or a transfer is in progress, not counting Transfers::send_detached().
  bool in_collective() const;

  // Makes progress on the channels, rounds, average and transfers. The run cannot continue after an error:
  // the loss of a peer that a round needs (peer_gone), a round that exceeds EngineSetup::round_timeout
  // (timed_out), a protocol violation (corrupt or version), a failure of the codec or the device, or a lack
  // of memory. Errors from EngineSetup::before_step are returned too.
  //
  // With EngineSetup::elastic, a lost peer is not an error. Its rounds wait, until they time out, for
  // install() to remove it.
  Result<> step();

  // The time at which step() must be called even if nothing arrives.
  Time next_deadline() const;

  // Whether step() should be called again soon, because it is waiting for a GPU, which has to be polled.
  bool waits_for_device() const;

  // Whether all asynchronous replies have been sent, and all sent payloads have been acknowledged (see
  // Channels::drained()). Open rounds and collectives may still have payloads to send.
  bool drained() const;
  // See Channels::must_poll_for_sends(). A round can end before its own payloads have left.
  bool must_poll_for_sends() const { return channels_.must_poll_for_sends(); }

  // The peers that open rounds and collectives are waiting for, and a peer that blocks publish() by exceeding
  // EngineSetup::max_lag. Sorted, without duplicates.
  std::vector<PeerId> waiting_for() const;

  // The progress of the current transfers and average, and of the oldest open round.
  std::vector<TransferProgress> transfer_progress() const;

  EngineStats stats() const;

  // Call before largest_correction(). A GPU reports the sizes of corrections when a round closes. If apply()
  // has used some before that, this waits for them, and fails with the GPU's error.
  Result<> measure_applied_corrections();

  // An upper bound on how far any apply() has moved a single element since construction or set_buckets(). It
  // is computed from the norm of `add` (see apply()), so it does not account for a factor `a` other than 1.
  double largest_correction() const;
  Round rounds_closed() const;  // stats().rounds
  Round next_round() const;     // the first round that some bucket has not opened
  // The latest round that a neighbour needs and this peer has not opened; always nullopt for asynchronous
  // algorithms.
  //

  // This lets peers train for different numbers of steps. A peer that has finished training keeps publishing
  // its final vector while requested_round() has a value. Once all have finished, each publishes up to the
  // largest next_round() of any peer, so the result does not depend on timing.
  std::optional<Round> requested_round() const;

 private:
  void make_buckets(std::span<const EngineBucket> buckets);
  Result<> step_buckets();
  Result<> advance_buckets();

  EngineSetup setup_;
  const Clock& clock_;
  const Topology& topology_;
  Channels& channels_;
  Stream& stream_;
  std::vector<EngineBucket> buckets_;
  std::vector<std::unique_ptr<BucketEngine>> engines_;
  std::unique_ptr<PipelinedAllReduce> average_;
  std::unique_ptr<Transfers> transfers_;
  std::unique_ptr<MessageQueues> messages_;
  EngineStats before_;  // totals before the last set_buckets()
  bool held_ = false;
  TransportEvents events_;
};

}  // namespace gossamer
