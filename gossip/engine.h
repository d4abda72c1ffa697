// Runs the gossip rounds of one peer.
//
// The trainer *publishes* a vector, which is its model or its gradient. That opens a *round*, in which the
// peer exchanges payloads with its neighbours in the Topology. The algorithm's Mixer turns them into a
// *correction*, which the trainer then applies to its vector:
//
//   engine.publish(model, learning_rate);
//   while (engine.open_rounds() > 0) GOSSAMER_TRY(engine.step());
//   engine.apply(model);
//
// If the trainer waits like this (EngineSetup::trainer_waits), the round mixes its vector *in place*.
// Otherwise the round is *delayed*: it works on a copy, the *snapshot*, while training continues.
//
// The work is divided as follows, in the same way on all peers:
//
//   - A *bucket* is a range of the vector with its own mixer. It can be published as soon as the backward
//     pass has produced it. A round is closed when it is closed for every bucket.
//   - A *chunk* is the part of a bucket that travels in one payload. Only EngineSetup::max_active_chunks are
//     in flight, oldest round first, so buffers do not grow with the vector. A chunk is mixed either
//     completely or not at all.
//   - A *hop* is one exchange on one graph of the topology. A round has MixerTraits::hops of them. The first
//     EngineSetup::blocking_hops mix in place, and the others start from a snapshot of that result.
//
// Synchronization. A round closes when all payloads that the mixer expects have arrived, or all but the
// slowest few (backup_workers.h). Up to EngineSetup::max_open_rounds may be open at once. Peers of an
// asynchronous algorithm do not share rounds (async_rounds.h). They reply to their neighbours at any time,
// with the last published vector plus all pending corrections.
//
// Membership. A *view* lists the members and their broken links from some round on, and install() applies a
// new one. Earlier rounds finish without the members that left and without the links that broke, and the
// view's first round starts after they have closed.
//
// Memory. Vectors are in the memory of the Stream. The engine polls a GPU for encoded payloads and for free
// receive buffers, and waits for it once per round to read the norms of the corrections. A vector that is
// not one fp32 array is converted chunk by chunk (snapshot_store.h). This requires an asynchronous mixer, or
// one whose begin() only records the snapshot and can be repeated.
//
// The engine also drives exact averages and bulk transfers, because they share its Channels.
//
// Threading. The engine owns no thread and never waits for the network: step() does a bounded amount of work.
// It is not thread-safe. In production, EngineDriver (runtime/session/data_plane/engine_driver.h) calls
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
class Transfers;

// A contiguous range of the vector that is exchanged independently.
struct EngineBucket {
  std::size_t offset = 0;
  std::size_t count = 0;
  Mixer* mixer = nullptr;  // for `count` elements; must outlive the engine
};

class Engine {
 public:
  // Lower bound on ChannelsSetup::payload_size_max, in bytes.
  static constexpr std::size_t kPayloadSizeMin = 8;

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
  std::span<const EngineBucket> buckets() const { return buckets_; }

  // Passes the initial vector, which is identical on all peers, to the mixers.
  void start(std::span<const float> common);
  // Lets the mixers change a gradient before the optimizer uses it.
  void gradient(std::span<float> gradient, double learning_rate);

  // Whether publish() may be called without exceeding `max_open_rounds`, `max_lag` or `max_skips`.
  bool can_publish() const;
  // While the engine is held, can_publish() is false. This keeps the next round fixed during a view change.
  void hold(bool held) { held_ = held; }
  bool held() const { return held_; }

  // Sets the next round after the mixers' state was restored from a checkpoint. Call before the first
  // publish().
  void resume(Round next_round);
  // Replaces the buckets, starting at `next_round`. stats() continues from `before`. All peers must call this
  // after the same round and synchronize, for example with average(), before publishing again. Pending
  // corrections are discarded. REQUIRES: no open round and fixed membership.
  void set_buckets(std::span<const EngineBucket> buckets, Round next_round, const EngineStats& before);
  // Changes EngineSetup::fragments, and replaces the mixer with one whose chunks respect them. The old mixer
  // may already be destroyed. Throws std::bad_alloc. REQUIRES: a single bucket, no publish() so far, and no
  // neighbour has opened a round with this peer.
  void set_fragments(const FragmentSchedule& fragments, Mixer& mixer);
  // Sets the first view and round of a joining peer. Call before the first publish().
  void enter(const View& view, Round first_round);
  // Applies a membership change and closes the channels to members that left. Call Channels::set_peer() for
  // new members before the next step(). REQUIRES: view numbers increase, view.first_round >= next_round(),
  // and no round is partially published.
  void install(const View& view);
  // The latest installed view, whose first round may not have started yet.
  const View& view() const;
  // Whether the algorithm and the collectives can do without the broken links of view(). If not, rounds just
  // omit those edges, and a member has to leave.
  bool routable() const;
  // All peers that this peer may exchange payloads with in the latest view.
  std::vector<PeerId> neighbours() const;

  // Async: whether this peer cannot reply to requests yet, because it has no snapshot.
  bool needs_snapshot() const;
  // Async: takes the first snapshot without opening a round, so that this peer replies but waits for nobody.
  // REQUIRES: needs_snapshot().
  void offer(VectorView vector);
  // Async parameter server: whether the last publish() was skipped, so that the server lacks this peer's
  // latest steps, and a new exchange can now start.
  bool needs_exchange() const;

  // Like apply(), and also copies `vector` before the optimizer changes it, so that the next publish() can
  // send the vector that `momentum` predicts (lookahead.h). REQUIRES: a single bucket, synchronous rounds
  // without blocking hops, fragments only if they are gradual, no open round, and ranges that are sorted and
  // within the vector. Returns the copy, which is valid until that publish() or predict().
  std::vector<VectorSegment> prepare_lookahead(VectorView vector, std::span<const MomentumRange> momentum);
  // Call after each optimizer. Shortens its `updates` where MomentumRange::outer is set
  // (fragment_momentum.h). The caller must not read the copy of those tensors afterwards.
  void shorten_updates(VectorView vector, std::span<const TensorUpdate> updates);
  // Whether such a copy exists.
  bool can_predict() const;
  // Computes the prediction from the updated `vector`, which publish() would otherwise do. Calling it first
  // saves the caller a pass over the weights: it also raises max_bits[i] to the bit pattern of the largest
  // magnitude in tensor i of `layout`, as update_max_magnitudes() does. REQUIRES: can_predict().
  void predict(VectorView vector, const Layout& layout, std::uint32_t* max_bits);

  // Opens the next round with a snapshot of `vector`. If an asynchronous exchange is still open, only updates
  // the snapshot. REQUIRES: can_publish() and no pending correction.
  void publish(VectorView vector, double learning_rate);
  // Publishes one bucket. Each round publishes every bucket once, in any order.
  void publish(std::size_t bucket, VectorView range, double learning_rate);

  // Number of rounds that are open for at least one bucket.
  std::size_t open_rounds() const;
  std::size_t open_rounds(std::size_t bucket) const;

  // Whether an open round still reads and writes the published vector.
  bool mixes_in_place() const;

  // Whether a closed round is waiting for apply().
  bool correction_ready() const;
  // Applies all pending corrections: vector = a * vector + add. If the engine mixes in place, this only
  // acknowledges the round, and `vector` must be the published one.
  void apply(VectorView vector);
  // Applies the corrections of one bucket whose rounds have closed.
  void apply(std::size_t bucket, VectorView range);
  // Save and restore the pending corrections. Malformed input makes the reader fail.
  void save_corrections(Writer& to) const;
  void load_corrections(Reader& from);

  // Stops accessing a vector that is being mixed in place, after the trainer has stopped waiting for the
  // round. If there is such a round, step() fails from then on. Also aborts an average().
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
  // Status of the last average(): nullopt while in progress, ok when the mean is complete, or peer_gone if a
  // member was lost or the view changed (retry in the next view). A failure may affect only some members, so
  // they must agree on the status before using the result.
  std::optional<Errc> average_status() const;
  // For an average whose vector is still being written; see AverageTask::speculative.
  PipelinedAllReduce& current_average() const { return *average_; }
  // The memory of the snapshots, which the caller may use until the next publish() or set_buckets().
  // REQUIRES: there is one fragment, or the fragments are gradual. set_fragments() also frees the memory.
  std::vector<std::span<float>> idle_memory() const;

  // Bulk transfers between peers (transfers.h), which step() drives.
  Transfers& transfers() const { return *transfers_; }
  // Whether the caller is waiting for an average or a transfer.
  bool in_collective() const;

  // Makes progress on the channels, rounds, average and transfers. All errors are fatal: a lost neighbour
  // (peer_gone), a round that takes too long (timed_out), a protocol violation (corrupt or version), a
  // failure of the codec or the device, or a lack of memory.
  Result<> step();

  // The time at which step() must be called even if nothing arrives.
  Time next_deadline() const;

  // Whether step() should be called again soon, because it is waiting for a GPU, which has to be polled.
  bool waits_for_device() const;

  // Whether all outgoing payloads have been delivered.
  bool drained() const;

  // The peers that open rounds and the average are waiting for.
  std::vector<PeerId> waiting_for() const;

  EngineStats stats() const;
  // An upper bound on how far any apply() has moved a single element.
  double largest_correction() const;
  Round rounds_closed() const;  // stats().rounds
  Round next_round() const;     // the first round that some bucket has not opened
  // The latest round that a neighbour needs and this peer has not opened; always nullopt for asynchronous
  // algorithms.
  //
  // This supports uneven inputs. A peer that has finished training keeps publishing its final vector while
  // requested_round() has a value. Once all have finished, each publishes up to the largest next_round() of
  // any peer, so the result does not depend on timing.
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
  EngineStats before_;  // totals before the last set_buckets()
  bool held_ = false;
  TransportEvents events_;
};

}  // namespace gossamer
