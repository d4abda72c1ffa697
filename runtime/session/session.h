// The communication API of one peer, for programs that have their own training loop.
//
//   SessionOptions options{.exchange = exchange, .rank = 2, .rendezvous = "host:port"};
//   auto session = ExchangeSession::join(options, layout);
//   (*session)->start(state);              // broadcasts rank 0's model
//   for (...) {
//     ...                                  // compute the local gradient
//     (*session)->gradient(gradient, lr);  // averages or corrects it, if the algorithm does
//     (*session)->begin_update(model, m);  // optional: enables lookahead
//     ...                                  // optimizer step
//     (*session)->exchange(model, lr);     // mixes with the neighbours' models
//   }
//   (*session)->finish(model, lr);         // serves the peers that are still training
//   (*session)->leave();
//
// The caller owns the loop, the optimizer and the vectors. Peers may take different numbers of steps. For a
// skipped update, call exchange() with the unchanged model. If a peer pauses between calls, the others wait
// and report a stall. After timeouts.hang, the paused process exits. A peer failure ends the wait with an
// error or, in an elastic run, with a new view. A view is a numbered list of the current members.
//
// A session writes no files and prints nothing. See runtime/worker/worker.h for metrics and checkpoints.
//
// A call in the wrong order returns Errc::invalid_argument and has no effect. After any other error the
// session is unusable; call abort() to notify the other peers. After Errc::evicted the process may join
// again. When memory runs out, join() returns an error and later calls throw std::bad_alloc.
//
// Not thread-safe. With overlap, the session runs a background thread and copies each published vector.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/check.h"
#include "base/clock.h"
#include "base/ids.h"
#include "base/layout.h"
#include "base/log.h"
#include "base/memory.h"
#include "base/result.h"
#include "base/serial.h"
#include "base/vector_view.h"
#include "gossip/update/lookahead.h"
#include "gossip/update/tensor_update.h"
#include "runtime/config/options.h"
#include "runtime/control/control.h"
#include "runtime/session/data_plane/position.h"
#include "runtime/session/data_plane/session_options.h"
#include "runtime/session/data_plane/vector.h"
#include "runtime/session/exchange/bucket_exchange.h"
#include "runtime/session/group/group.h"

namespace gossamer {

class ChoiceChecker;
class ExactSteps;
class VectorExchange;
struct SessionWorld;  // runtime/session/data_plane/world.h

class ExchangeSession {
 public:
  // Blocks until all peers have joined, or until a running elastic job accepts this peer.
  static Result<std::unique_ptr<ExchangeSession>> join(SessionOptions options, Layout layout);
  // Call instead of join() after a start-up failure, so that the other peers fail immediately with the
  // reason. Blocks for a few seconds at most. join() reports its own errors in the same way.
  static void decline(const SessionOptions& options, const Error& error,
                      const std::function<bool()>& interrupted = {});
  // Joins with injected dependencies, for the simulator and tests.
  static Result<std::unique_ptr<ExchangeSession>> join(SessionOptions options, Layout layout,
                                                       SessionWorld world);
  // Without a prior leave(), the other peers treat this as a failure.
  ~ExchangeSession();
  ExchangeSession(const ExchangeSession&) = delete;
  ExchangeSession& operator=(const ExchangeSession&) = delete;

  // The ranks, messages and byte collectives of the run. It lives as long as the session.
  Group& group() const { return *group_; }
  // Sends buckets during the backward pass (overlap: layerwise). It lives as long as the session.
  BucketExchange& layerwise() const { return *layerwise_; }

  // The parameter server, if the algorithm has one whose model is the result of the run.
  std::optional<PeerId> server() const;

  // Whether this peer joined a run that was already in progress.
  bool joining() const;
  // Whether start() has returned without admission; see ModelState::wants_dry_run().
  bool in_dry_run() const { return position_.stage == SessionStage::dry_run; }

  // Broadcasts rank 0's model. A joining peer receives a neighbour's model and state instead. `state` must
  // outlive the session.
  Result<> start(ModelState& state);
  // Convenience overload for fixed membership.
  Result<> start(std::span<float> model);

  // Whether the current step is one of the first `exact_steps` (exact_steps.h). gradient() then averages, and
  // may be called any number of times, with segments, and with any size that is equal on all peers. A step
  // without that call ends with the exact average of the models.
  bool in_exact_start() const;
  // Whether gradient() works like that in the current step: in the exact start, or with `overlap: backward`.
  bool averages_exactly() const;
  // Whether this step of the exact start cannot tell diverging replicas by their weights, because the
  // optimizers' states may differ. The caller should then pass the largest magnitude in each gradient tensor
  // to applied_gradient(), just before each optimizer runs.
  bool compares_gradients() const;
  void applied_gradient(std::span<const float> magnitudes);

  // Whether this step can average a gradient of `size` elements while the backward pass computes it. That
  // requires averages_exactly(), a large model, fixed membership and an algorithm that runs in the
  // background.
  bool overlaps_gradient(std::size_t size) const;
  // Optional, at the start of a backward pass. Does not wait for other peers. Starts an average that
  // gradient() completes, with the same result as without this call. Only the sizes and types of `layout` are
  // used. Errors: invalid_argument unless overlaps_gradient().
  Result<> begin_gradient(VectorView layout);
  // Copies the part of the gradient that ends where the previous one began, and does not wait. The first part
  // is the end of the gradient. Does nothing if no average is waiting for parts.
  Result<> add_gradient(Vector part);
  // Call before gradient() if a part has changed since it was added. Any call that waits implies it.
  void discard_gradient();

  // Averages or corrects the gradient in place, before the optimizer step. Required if needs_gradients().
  Result<> gradient(Vector gradient, double lr);
  // Whether begin_update() and end_update() have an effect in the current step.
  bool sees_update() const;
  // Whether begin_update() also waits for the previous round and applies its result to the model, so that
  // exchange() can send the model that the momentum predicts (gossip/update/lookahead.h).
  bool looks_ahead() const;
  // Optional, just before the optimizer step. Errors: invalid_argument unless the ranges are sorted, disjoint
  // and within the model.
  Result<> begin_update(Vector model, std::span<const MomentumRange> momentum);
  // Optional, after each optimizer of a step that has called begin_update(). Damps and scales its updates in
  // place (gossip/update/damping.h). Errors: invalid_argument unless they are whole rows within the model.
  Result<> end_update(Vector model, std::span<const TensorUpdate> updates);
  // Mixes the model in place after the optimizer step. If the exchange fails, some chunks of
  // the model may already be mixed.
  Result<> exchange(Vector model, double lr);

  // Fails with Errc::diverged if the model is non-finite or implausibly large (update_guard.h). Waits for the
  // device. exchange(), publish() and finish() make this check themselves before they send anything.
  Result<> check_model(Vector model);
  // Declares that the weights were loaded, so that their size is not mistaken for a bad update. start() and
  // reset_algorithm() imply it.
  Result<> accept_model(Vector model);
  // Save and restore the scales that check_model() compares the weights with. Not collective.
  void save_weight_scales(Writer& to);
  void load_weight_scales(Reader& from);

  // Whether the last exchange() communicated, as opposed to ending a local step.
  bool exchanged() const;
  // Whether the next exchange() will read and mix the model.
  bool next_step_exchanges() const;
  // Overrides synchronization.local_steps. All peers must call it at the same step. Requires fixed
  // membership.
  Result<> set_local_steps(std::uint32_t steps);
  // The synchronization options, including the effect of set_local_steps().
  const SynchronizationOptions& schedule() const;

  // Collective, between steps. Replaces the graph, or the topology function, from the next round on. A
  // schedule is indexed by the run's round. An algorithm with state per edge applies its last round to the
  // model of the latest call, such as check_model(), and starts again from the mean. Fails with
  // invalid_argument and changes nothing if the peers' graphs differ, or the run cannot use the graph.
  Result<> set_topology(const TopologySpec& topology);

  // Collective. Times transfers between all pairs of peers, disjoint pairs concurrently. All peers get the
  // same result, with the link from i to j at [i * group().size() + j]. Requires fixed membership.
  Result<std::vector<LinkEstimate>> measure_links();

  // Handles membership events and sends the state to joining peers. Call it between steps; otherwise joining
  // peers wait until this peer finishes.
  Result<> poll();

  // For SessionOptions::slice, between steps. The joining peers that wait for this peer's state.
  std::vector<PeerId> state_requests() const;
  // Starts sending the state to those of `peers` that still wait for it.
  Result<> send_state(std::span<const PeerId> peers);
  // Whether this peer has promised a view that it has not installed yet.
  bool view_is_changing() const;
  // The start of the view that has admitted a joining peer.
  ViewStart admission() const;

  bool exchanges_gradients() const;
  // Whether the algorithm exchanges or corrects gradients, so that every step must call gradient().
  bool needs_gradients() const;

  // Call after the last step. Completes pending rounds and keeps exchanging until all peers have finished.
  // `*stopped` says whether this peer ends before its last step, and receives whether any peer does.
  Result<> finish(Vector model, double lr, bool* stopped = nullptr);

  // Collective. Computes the mean of equally sized vectors, bitwise identical on all members. `mean` may
  // alias `own`. Call it between steps.
  Result<> average(Vector own, Vector mean);
  // The same for one number that describes the current batch, such as its size. If averages_exactly() and the
  // membership is fixed, peers that have finished contribute zero, as they do to the gradient.
  Result<> average_statistic(Vector own, Vector mean);

  // Collective. In the stale and async modes, completes and applies all exchanges in flight, so that the
  // models form a consistent snapshot. In sync mode, it only waits for this peer's rounds and applies
  // nothing.
  Result<> flush(Vector model, double lr);
  // After load() or reset_algorithm(), an asynchronous peer replies to its neighbours only from its next step
  // on. This lets it reply at once, so that they do not stall if the caller blocks. Otherwise it does
  // nothing.
  Result<> offer(Vector model);
  // Collective. Call it after replacing the weights. Discards pending corrections and restarts the algorithm
  // state (replicas, trackers, outer optimizer) from the new models, which may differ and are not modified.
  // `step` replaces the step count. Elastic runs support it only before the first step.
  Result<> reset_algorithm(Vector model, std::optional<std::uint64_t> step = {});

  // Collective. Calls flush() and serializes the algorithm state (round, replicas, residuals, trackers) with
  // a configuration fingerprint. The caller saves the model and the optimizer. In sync mode, a resumed run is
  // bitwise identical to an uninterrupted one. An elastic peer saves only its outer momentum, on its own.
  Result<> save(Vector model, double lr, Writer& to);
  // The two halves of save() for an asynchronous algorithm with fixed membership. Neither is collective, so
  // the caller can give up on a peer. settle() completes this peer's exchanges, and returns false if they
  // last beyond `deadline`. Both may change the model.
  Result<bool> settle(Vector model, double lr, Time deadline);
  // REQUIRES: all peers have settled. The result is consistent only if none takes a step until all return.
  Result<> save_settled(Vector model, Writer& to);
  // Collective, between start() and the first step. Restores save()'s output, or rejects that of another rank
  // or configuration with invalid_argument. Elastic runs call it after reset_algorithm(), and average the
  // momenta.
  Result<> load(Reader& from);

  SessionStats stats() const;

  // Call after finish(), or directly after a final save(). Blocks until all members are leaving.
  Result<> leave();
  // Leaves the run early and sends the reason to the other peers.
  void abort(const Error& error);

 private:
  ExchangeSession(SessionOptions options, Layout layout, SessionWorld world);

  Result<> connect();
  Result<> allocate();
  Result<> start(Vector model, ModelState* state);
  Result<> wait_for_former_members();
  Result<> admit_former_members();
  Result<> wait_for_admission();
  Result<> apply_with_node();
  bool overlaps_on_device() const;
  bool needs_snapshot() const;
  Result<> write_algorithm_state(Writer& to);
  Result<> check_step_call(std::string_view call, Vector vector) const;
  Result<> average_exact_gradient(Vector gradient);
  Result<> end_exact_step(Vector model);
  Result<> serve_remaining_rounds(double lr);
  Result<> confirm(ChoiceChecker& choices);
  void log_transport();

  SessionOptions options_;  // constant after the rendezvous
  const Layout layout_;
  SessionPosition position_;
  SynchronizationOptions schedule_ = options_.exchange.synchronization;
  std::optional<std::uint64_t> saved_step_;
  bool exchanged_ = false;
  bool logs_transport_ = false;
  bool awaits_former_members_ = false;

  // Each component refers to those above it. The tuner is the exception: the engine may use its mixers.
  const std::unique_ptr<SessionWorld> world_;
  std::unique_ptr<BucketTuner> tuner_;  // null unless bucket_mib is `auto`
  const std::unique_ptr<Messenger> messenger_;
  const std::unique_ptr<DataPlane> data_;
  const std::unique_ptr<PeerTracker> peers_;
  const std::unique_ptr<CallChecker> calls_;
  const std::unique_ptr<WaitLoop> wait_;
  const std::unique_ptr<Collectives> collectives_;
  const std::unique_ptr<ExactSteps> exact_;
  const std::unique_ptr<VectorExchange> exchange_;
  const std::unique_ptr<AlgorithmState> state_;
  const std::unique_ptr<TopologyUpdater> topology_;
  const std::unique_ptr<BucketExchange> layerwise_;
  const std::unique_ptr<Group> group_;
};

}  // namespace gossamer
