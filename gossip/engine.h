// Runs the exchange rounds of one peer.  Each published vector (a model or a gradient) opens a round:
// payloads go to and come from this round's neighbours, and the result is a correction that the trainer
// applies.
//
// The engine has no thread and never sleeps.  step() does a bounded amount of work.  In production a thread
// calls it, in tests the event queue of the simulator.
//
// Synchrony.  publish() opens a round with a snapshot of the vector.  The round closes when all payloads that
// the mixer awaits have come.  A `bulk` trainer waits for that.  With `stale: s`, up to s older rounds may
// still be open when the trainer publishes.  An `async` trainer waits only after EngineSetup::max_skips
// publications that found the last exchange still open.
//
// Backup workers.  A round may close without its last payloads (EngineSetup::backup_workers).  Each of them
// is dropped when it comes, and a peer whose payloads come late may lag by EngineSetup::max_lag rounds at
// most.
//
// Parts.  The vector may be exchanged in parts (`overlap: layerwise`).  Each part has its own mixer and its
// own rounds; all parts share the transport.  All peers cut their vectors alike.  A round of the vector is
// closed when it is closed for every part.
//
// Views.  install() announces that members left or came.  Rounds before the view's first round finish without
// the members that left.  The first round of the view begins when those are closed.
//
// The shadow is the last published vector plus all corrections that are not applied yet.  An asynchronous
// peer answers others with its shadow, so it answers only after its first publication.
//
// Belongs to one thread at a time; runtime/session/engine_driver.h serialises trainer and engine.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "base/clock.h"
#include "base/result.h"
#include "gossip/mixer.h"
#include "gossip/view.h"
#include "topologies/topology.h"
#include "transports/channel.h"

namespace gossamer {

class Average;
class BucketEngine;

struct EngineSetup {
  PeerId self = 0;
  std::size_t peers = 0;
  std::size_t vector_size = 0;  // floats
  std::size_t max_open_rounds = 1;  // as the mixer was set up
  // Asynchronous: how many publications in a row may find the last exchange still open.
  std::size_t max_skips = 8;
  // So many payloads of a phase may be missing when it ends, but not all.
  std::size_t backup_workers = 0;
  std::size_t max_lag = 0;  // how many rounds old a missing payload may be when the next round begins
  // The trainer does not write the vector between publish() and apply(), and continues at the address that
  // apply() returns.  This saves copies: apply() mixes the neighbours' payloads straight into the vector, and
  // the vector may lie in a send buffer from which it is published next.
  bool trainer_waits = false;
  // The network carries payloads in their order.  So it gets only as many as keep it busy, and among those
  // that wait the first part goes next.
  bool prioritize_first_buckets = false;
  Duration round_timeout = std::chrono::seconds(60);
  bool elastic = false;  // members may change: a lost peer ends no round until a view excludes it
};

struct EngineStats {
  Round rounds = 0;                 // closed, by every part
  Round cut_short = 0;              // rounds that were open when a peer they needed left
  Round skipped = 0;                // async: publications that found the last exchange still open
  std::uint64_t dropped = 0;        // payloads that came after their round had closed without them
  double correction_norm = 0;       // 2-norm of the last correction of the whole vector
  std::uint64_t payloads_sent = 0;  // of all parts, as all below
  std::uint64_t payloads_received = 0;
  std::map<PeerId, Round> last_from;  // by sender: the newest round of its payloads
};

// A range of the vector that is exchanged by itself.
struct EngineBucket {
  std::size_t offset = 0;
  std::size_t count = 0;
  Mixer* mixer = nullptr;  // of a layout of `count` elements; outlives the engine
};

class Engine {
 public:
  // Transport payloads must take at least so many bytes (TransportSetup::payload_size_max).
  static constexpr std::size_t kPayloadSizeMin = 8;

  // All references outlive the engine.  The first form exchanges the vector as one part.  REQUIRES: the parts
  // cover the vector without gaps, in ascending order, and their mixers are of one algorithm.
  Engine(EngineSetup setup, const Clock& clock, const Topology& topology, Mixer& mixer, Transport& transport,
         Stream& stream);
  Engine(EngineSetup setup, const Clock& clock, const Topology& topology, std::span<const EngineBucket> parts,
         Transport& transport, Stream& stream);
  ~Engine();
  Engine(const Engine&) = delete;
  Engine& operator=(const Engine&) = delete;

  const MixerTraits& traits() const;
  std::span<const EngineBucket> buckets() const { return parts_; }

  // Passes the vector that all peers start from to the mixers.
  void start(std::span<const float> common);
  // Lets the mixers change a gradient before the optimizer uses it.
  void gradient(std::span<float> gradient, double learning_rate);

  // Whether publish() is allowed: the oldest open round is fewer than `rounds_open` rounds old, and no
  // missing payload is more than `max_lag` rounds old. Asynchronous: fewer than `max_skips` publications in a
  // row found the last exchange open, because staleness must stay bounded.
  bool can_publish() const;
  // No round begins while the engine is held.
  void hold(bool held) { held_ = held; }
  bool held() const { return held_; }

  // For a run that goes on, before its first publication: the mixers have their state of this round.
  void resume(Round next_round);
  // From the next round on, another vector is exchanged, or the same one in other parts; stats() goes on from
  // `before`.  All peers call it after the same round, and no peer may publish before all have done so; an
  // average() in between sees to that.  REQUIRES: no round is open, no correction waits, and the members do
  // not change.
  void set_buckets(std::span<const EngineBucket> parts, Round next_round, const EngineStats& before);
  // For a newcomer, before its first publication: it begins in this view, at this round.
  void enter(const View& view, Round first_round);
  // The members have changed.  Channels to members that left are dropped.  Introduce new members to the
  // transport (Transport::set_peer) before the next step().  REQUIRES: the view's number is larger than
  // before, its first round is not smaller than next_round(), and no round is published in part.
  void install(const View& view);
  const View& view() const;
  // All peers that this one may exchange payloads with in the newest view.
  std::vector<PeerId> neighbours() const;

  // Asynchronous algorithms: another peer waits for an answer, which this one gives only after its first
  // publication.  A newcomer may take its last step before that.  If members may change, the answer is always
  // owed, because a later newcomer may ask when this peer has stopped publishing.
  bool needs_publish() const;
  // Asynchronous algorithms with a hub: the last publication found an exchange open, so the hub has not got
  // it yet, and that exchange has ended since.
  bool needs_exchange() const;

  // Opens the next round with a snapshot of `vector`.  Asynchronous, if the last exchange is still open:
  // updates the shadow and opens no round.  REQUIRES: can_publish(), and no correction waits.
  void publish(std::span<const float> vector, double learning_rate);
  // The same for one part.  Every part is published once, in any order, before the first one is published
  // again.
  void publish(std::size_t part, std::span<const float> range, double learning_rate);

  // Rounds that are open for at least one part.
  std::size_t open_rounds() const;
  std::size_t open_rounds(std::size_t part) const;

  // A round has closed and its correction is not applied yet.
  bool correction_ready() const;
  // Applies all corrections that wait: vector = a * vector + add.  Returns where the vector lies now.  That
  // differs from `vector` only with EngineSetup::trainer_waits; it is then memory of the transport, valid
  // until the next apply() and writable until the next publish().
  std::span<float> apply(std::span<float> vector);
  // The same of one part, whose rounds have closed.
  void apply(std::size_t part, std::span<float> range);
  // The corrections that wait, for a run that goes on with them.  REQUIRES: not EngineSetup::trainer_waits.
  void save_corrections(Writer& to) const;
  void load_corrections(Reader& from);

  // Begins to compute the mean of the vectors of all members of view().  Every member must call this; step()
  // does the work.  Each element is summed in double and rounded once, so all members get the same bits, and
  // the mean of equal vectors is that vector.  The vectors may have any length, the same at all members.
  //
  // Do not touch either span until averaged() has a value.  Both may be the same memory, but after a failure
  // that memory holds neither the vector nor the mean.
  //
  // REQUIRES: all members are introduced to the transport (Transport::set_peer), and no other average is
  // under way.  Algorithms with common rounds: no round is open.
  void average(std::span<const float> vector, std::span<float> mean);
  // The outcome of the last average(); no value while it is under way.  ok: `mean` is complete.  peer_gone: a
  // member is gone, or a new view was installed; call average() again in the next view.  If a member dies,
  // the call may succeed at some members and fail at others, so members must agree on the outcome before they
  // rely on it.
  std::optional<Errc> average_status() const;

  // Moves transport, rounds and average forward.  An error ends the run: an awaited peer is gone, a deadline
  // has passed, or received bytes break the protocol.
  Result<> step();

  // When to call step() even if nothing arrives.
  Time next_deadline() const;

  // Everything was sent and has arrived.
  bool drained() const;

  // The peers that open rounds and the average are waiting for.
  std::vector<PeerId> waiting_for() const;

  EngineStats stats() const;
  Round rounds_closed() const;  // stats().rounds
  Round next_round() const;     // that some part has not opened yet
  // The newest round that a neighbour needs and this peer has not opened.  No value for asynchronous
  // algorithms.
  //
  // Peers may take different numbers of steps.  A peer that has taken its last step keeps publishing its
  // final vector while asked_for() has a value.  When all peers have taken their last steps, each publishes
  // up to the largest next_round() of them all.  Then all have taken part in the same rounds, and the result
  // does not depend on timing.
  std::optional<Round> requested_round() const;

 private:
  void make_parts(std::span<const EngineBucket> parts);
  Result<> step_parts();

  EngineSetup setup_;
  const Clock& clock_;
  const Topology& topology_;
  Transport& transport_;
  Stream& stream_;
  std::vector<EngineBucket> parts_;
  std::vector<std::unique_ptr<BucketEngine>> engines_;
  std::unique_ptr<Average> average_;
  EngineStats before_;  // exchange_in()
  bool held_ = false;
  TransportEvents events_;
};

}  // namespace gossamer
