// Builds and owns the objects that move a session's tensors:
// - the topology, which names the neighbours of each round;
// - the mixers and their codec, which turn the model into payloads, and received payloads into corrections;
// - the channels, which deliver payloads;
// - the engine, which runs the rounds, and the driver, which gives it a thread and lets the caller wait for
//   it;
// - the update guard, which keeps diverged weights from being sent.
//
// Call configure() before the rendezvous and open() after it. The other components of the session then reach
// these objects through the accessors.
//
// The driver may run the engine on a background thread, so only lock() gives access to it. Hold that lock for
// the other objects too. It is not recursive, so each method says whether it requires or acquires it.
#pragma once

#include <algorithm>
#include <memory>
#include <mutex>

#include "runtime/group/data_plane/bucket_mixers.h"
#include "runtime/group/data_plane/dynamic_topology.h"
#include "runtime/group/data_plane/position.h"
#include "runtime/group/data_plane/session_env.h"
#include "runtime/group/data_plane/session_options.h"
#include "runtime/group/data_plane/transfer_tracker.h"
#include "runtime/group/data_plane/update_guard.h"
#include "transports/channel.h"

namespace gossamer {

// Whether peers can be at different rounds, so that a step does not wait for its own exchange.
bool is_free_running(const ExchangeOptions& options);
// Whether the correction of a round is applied at the next exchange.
bool applies_late(const ExchangeOptions& options);
// See EngineSetup::follows_schedule.
bool follows_schedule(const ExchangeOptions& exchange);

// A pointer to the engine that holds its lock.
class LockedEngine {
 public:
  LockedEngine(Engine& engine, Driver& driver) : engine_(&engine), driver_(&driver), guard_(driver.lock()) {}

  Engine& operator*() const { return *engine_; }
  Engine* operator->() const { return engine_; }

  // Release the lock for a call that blocks. The engine must not be used in between.
  void unlock() { guard_.unlock(); }
  void lock() { guard_.lock(); }

  // See Driver.
  Result<> progress() { return driver_->progress(guard_); }
  Result<> wait(std::optional<Time> deadline = {}) { return driver_->wait(guard_, deadline); }
  Result<> pause(std::optional<Time> deadline) { return driver_->pause(guard_, deadline); }
  Result<> leave() { return driver_->leave(guard_); }

 private:
  Engine* engine_;
  Driver* driver_;
  std::unique_lock<std::mutex> guard_;
};

class DataPlane {
 public:
  // The largest vector that BucketTuner times, in elements.
  static constexpr std::size_t kProbeSizeMax = std::size_t{1} << 16;

  // The references must outlive this object.
  DataPlane(const SessionOptions& options, const SessionEnv& env);

  // Builds the parts that need no rank, so that a bad config fails before the rendezvous.
  Result<> configure();
  // Builds the rest, after the rendezvous. Throws std::bad_alloc if memory runs out.
  Result<> open(const Layout& layout, const Roster& roster);
  // Registers a peer's address with the transport. Requires the lock.
  Result<> add_peer(const Roster::Entry& peer, Incarnation incarnation);

  LockedEngine lock() const { return {*engine_, *driver_}; }
  // Sleeps without driving the engine. Call it without the lock.
  void sleep(Duration length) const { driver_->sleep(length); }
  Channels& transport() const { return *transport_; }
  BucketMixers& mixers() const { return *mixers_; }
  Stream& stream() const { return *env_.stream; }
  DynamicTopology& topology() const { return *topology_; }
  // These need no lock.
  const MixerTraits& traits() const { return engine_->traits(); }
  // The sorted pairs of initial peers that cannot connect, because neither accepts incoming connections.
  const std::vector<std::pair<PeerId, PeerId>>& separated() const { return separated_; }
  const NetworkFacts& network() const { return options_.exchange.network; }
  bool shares_hosts() const { return options_.exchange.network.shares_hosts; }
  // Whether the rounds do. An elastic all-reduce has none, and its exact steps may copy or average the model.
  bool exchanges_gradients() const {
    return traits().exchanges == Exchanges::gradient &&
           options_.exchange.membership.mode == MembershipMode::fixed;
  }

  // Whether an asynchronous peer lacks the copy of its model with which it replies. Acquires the lock.
  bool needs_snapshot() const { return traits().asynchronous && lock()->needs_snapshot(); }

  // Check that the caller's vector is in the right memory, and that the engine can mix it as `size` elements.
  Result<> check_memory_kind(Vector vector) const;
  Result<> check_vector(Vector vector, std::size_t size) const;

  // The caller's model vector, as passed to the most recent ExchangeSession call.
  VectorView model() const { return model_; }
  void set_model(VectorView model) { model_ = model; }

  // Passes model(), which must be identical on all peers, to the mixers. Requires the lock.
  void start_mixers();
  // Replaces the chunks and mixers after the graph or the number of gossip fragments has changed, and maybe
  // the hops and the overlap. The new mixers are not started. Throws std::bad_alloc, after which the engine
  // is unusable. REQUIRES: the lock is held, and the conditions of Engine::replace_mixers().
  Result<> rebuild_mixers(bool has_other_hops);
  // Keeps so many bytes of a device free for mixers that the plan may still choose, instead of any earlier
  // ones. Throws std::bad_alloc. Requires the lock.
  void hold_memory(std::size_t bytes);
  bool holds_memory() const { return held_memory_.size() > 0; }

  // Engine::idle_memory(), and the copy of the model from before its update, which is needed only within a
  // step that gossips. These require the lock.
  std::vector<std::span<float>> idle_memory() const;
  void set_update_copy(std::span<float> copy) { update_copy_ = copy; }

  // The next five methods use the UpdateGuard and acquire the lock. Errors: diverged. This one checks
  // `range`, which starts at element `offset` of the model. Unless `wait` is set, device memory is checked
  // asynchronously, and the engine returns the error instead of sending.
  Result<> check_update(VectorView range, std::size_t offset, bool wait);
  // Checks model() just before it is published. With lookahead, the same pass over the weights also computes
  // the predicted model.
  Result<> check_before_round();
  // The largest magnitude in each tensor, after a check_update() of the whole model that has waited.
  std::vector<float> checked_magnitudes();
  // For a step that sends nothing. Enqueues the check of a device model on the caller's stream.
  Result<> check_local_step(const Vector& model);
  // Takes the weights as the new reference; see UpdateGuard::accept().
  Result<> accept_model(VectorView model, bool trained);
  // Requires the lock.
  UpdateGuard& update_guard() { return *update_guard_; }
  // Checks model() and waits for the result. Requires the lock.
  Result<> check_model();
  // Tells the checks that other peers have moved the model by `norm` outside of a round. Requires the lock.
  void record_correction(double norm) { largest_correction_ = std::max(largest_correction_, norm); }

  // The sorted ranks of ExchangeSession::exclude(), and whether they include this peer. These need no lock.
  const std::vector<PeerId>& excluded() const { return excluded_; }
  bool is_excluded() const { return std::ranges::binary_search(excluded_, self_.rank); }
  // Requires the lock. Errors: diverged, for an update from before the call.
  Result<> set_excluded(std::vector<PeerId> ranks);

  // Acquires the lock itself. The wait times are left at zero for the session to fill in.
  SessionStats stats() const;
  // Excludes the traffic so far from stats(), which reports training traffic. Acquires the lock itself.
  void reset_traffic();
  // Needs no lock.
  TransferTracker& transfer_tracker() const { return *transfer_tracker_; }
  // See TransferTracker::sample(). Acquires the lock itself.
  std::vector<TransferStatus> long_transfers() const;

 private:
  Result<> avoid_separated_peers(const Roster& roster);
  EngineSetup planned_engine_setup() const;
  Result<> reserve_channels();
  void create_channels(const Layout& layout, const Roster& roster, const BufferLimits& limits);
  Result<> add_initial_peers(const Roster& roster);
  Result<> complete_update_check();
  Result<> complete_all_checks();
  Duration idle_time() const;

  const SessionOptions& options_;
  const SessionEnv& env_;
  std::unique_ptr<TransferTracker> transfer_tracker_;
  Roster::Entry self_;
  std::vector<std::pair<PeerId, PeerId>> separated_;
  std::vector<PeerId> excluded_;
  VectorView model_;
  double largest_correction_ = 0;
  BufferLimits limits_;
  EngineSetup engine_setup_;  // without the fields that the plan may change
  Buffer<std::byte> held_memory_;
  std::span<float> update_copy_;
  std::unique_ptr<UpdateGuard> update_guard_;
  std::unique_ptr<DynamicTopology> topology_;
  std::unique_ptr<Compressor> compressor_;
  std::unique_ptr<BucketMixers> mixers_;
  std::unique_ptr<Channels> transport_;
  std::unique_ptr<Engine> engine_;
  std::unique_ptr<Driver> driver_;
};

}  // namespace gossamer
