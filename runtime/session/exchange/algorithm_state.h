// Saves, loads and resets what a gossip algorithm keeps between rounds.
//
// That state consists of the round number, results of rounds that have not been applied to the model yet, and
// the vectors of the algorithm's mixers, such as replicas of the neighbours' models, compression residuals,
// gradient trackers and outer momentum. The model and the optimizer belong to the caller, who saves them.
//
//   session.algorithm_state().save(model, lr, writer);  // between two steps; then save the model
//   ...
//   session.start(state);                               // in the next run
//   session.algorithm_state().load(reader);
//
// Call the methods between steps. `model` is the caller's whole model, and `lr` the latest learning rate. All
// peers must call a method that is marked "collective".
//
// Obtain it from ExchangeSession::algorithm_state(). Not thread-safe. A call in the wrong order fails with
// invalid_argument, and any call that waits can report the failure of a peer.
#pragma once

#include <cstdint>
#include <optional>
#include <string_view>
#include <vector>

#include "base/layout.h"
#include "base/state_archive.h"
#include "runtime/group/data_plane/position.h"
#include "runtime/group/data_plane/session_options.h"

namespace gossamer {

namespace stored {
class SessionState;
}

class BucketExchange;
class CallChecker;
class Collectives;
class DataPlane;
class Engine;
class ExactSteps;
class Group;
class PeerTracker;
class Stability;
class TopologyUpdater;
class VectorExchange;
class WaitLoop;

class AlgorithmState {
 public:
  // The components of the session that hold a part of the state.
  struct Parts {
    SessionPosition& position;
    DataPlane& data;
    ExactSteps& exact;
    VectorExchange& exchange;
    const BucketExchange& layerwise;
    TopologyUpdater& topology;
  };

  // The references, including those in `parts`, must outlive this object.
  AlgorithmState(const ExchangeOptions& options, const Layout& layout, Parts parts, Group& group,
                 PeerTracker& peers, CallChecker& calls, WaitLoop& wait, Collectives& collectives);
  AlgorithmState(const AlgorithmState&) = delete;
  AlgorithmState& operator=(const AlgorithmState&) = delete;

  // Collective. In the stale and async modes, completes all exchanges in flight and applies them to `model`,
  // so that the peers' models form a consistent snapshot. In sync mode, it only waits for this peer's rounds.
  Result<> flush(Vector model, double lr);

  // Collective. Flushes, and writes the state with a fingerprint of the configuration. In sync mode, a
  // resumed run is bitwise identical to an uninterrupted one. A peer of an elastic run writes only its outer
  // momentum, and does not communicate.
  Result<> save(Vector model, double lr, const StateWriter& to);
  // A lower bound on what save() writes on peer `rank` after the exact start. Not collective.
  Result<std::size_t> saved_bytes(PeerId rank) const;
  // The first half of save() for an asynchronous algorithm with fixed membership. Neither half is collective,
  // so the caller can give up on a slow peer, and both may change the model. Completes this peer's exchanges,
  // or returns false if they last beyond `deadline`.
  Result<bool> settle(Vector model, double lr, Time deadline);
  // The second half. REQUIRES: all peers have settled, and none takes a step until all have returned.
  Result<> save_settled(Vector model, const StateWriter& to);

  // Collective, between ExchangeSession::start() and the first step. Restores the output of save(). An
  // elastic run calls it after reset(), and gets the mean of the saved momenta. Errors: invalid_argument if
  // the state is from another rank or configuration; corrupt.
  Result<> load(const StateReader& from);
  // Collective. Call it after replacing the weights. Discards unapplied results and initializes the state
  // from the new models, which may differ and are not modified. `step` replaces the number of completed
  // steps. Errors: unsupported in an elastic run after the first step.
  Result<> reset(Vector model, std::optional<std::uint64_t> step = {});
  // After load() or reset(), an asynchronous peer has no copy of the model to send to neighbours that ask for
  // it, until its next step. This provides one, so that they do not stall while the caller blocks. It does
  // nothing in other cases.
  Result<> offer(Vector model);

  // Save and restore what the run knows of an instability, and does against it. A job that resumes with
  // reset() should restore it before its first step, or its models must drift apart again before it reacts.
  // Neither call is collective. Errors: corrupt.
  void save_stability(const StateWriter& to) const;
  Result<> load_stability(const StateReader& from, bool same_algorithm);
  Stability& stability() const;

  // For ExchangeSession only.

  // Collective. Copies the model of `root` to all peers and initializes the mixers with it.
  Result<> broadcast_initial_model(PeerId root);
  // Collective. Takes its place without SessionOptions::init_sync.
  Result<> keep_initial_model();
  // Collective. Applies the last round to the model, and rebuilds the mixers for the current graph.
  Result<> restart_on_new_graph();
  // Whether a collective save() has completed since the last step.
  bool is_saved() const { return saved_step_ == position_.step; }

 private:
  Result<> check_call(std::string_view call, Vector model) const;
  Result<> complete_exchanges(double lr);
  Result<> write(const StateWriter& to);
  Result<> read(const StateReader& from);
  Result<> agree_on_round(const Result<stored::SessionState>& state);
  Result<> restart_mixers(bool rebuild);
  Result<> rebuild_mixers(Engine& engine);
  Result<> start_from_mean();
  std::vector<ConfigField> fingerprint() const;
  Result<stored::SessionState> read_session(const StateReader& from) const;

  const ExchangeOptions& options_;
  const Layout& layout_;
  SessionPosition& position_;
  DataPlane& data_;
  ExactSteps& exact_;
  VectorExchange& exchange_;
  const BucketExchange& layerwise_;
  TopologyUpdater& topology_;
  Group& group_;
  PeerTracker& peers_;
  CallChecker& calls_;
  WaitLoop& wait_;
  Collectives& collectives_;
  std::optional<std::uint64_t> saved_step_;
};

}  // namespace gossamer
