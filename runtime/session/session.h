// The communication API of one peer, for programs that have their own training loop. A peer is one replica of
// the model. Under a gossip algorithm, it trains on its own data, and after each step "mixes" its model with
// those of its neighbours in the topology: it takes a weighted average. One such exchange is a round.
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
// The caller owns the loop, the optimizer and the vectors. `model` and `gradient` are flat vectors with the
// size of the layout, and `lr` is the learning rate of the step. Peers may take different numbers of steps.
// For a skipped update, call exchange() with the unchanged model. A method marked "collective" must be called
// by all peers, in the same order.
//
// If a peer pauses between calls, the others wait and report a stall. After timeouts.hang, the paused process
// exits. With fixed membership, the failure of a peer ends the wait with an error. In an elastic run, the
// others continue with a new view, which is a numbered list of the current members.
//
// A session writes no files and prints nothing. See runtime/worker/worker.h for metrics and checkpoints.
//
// A call in the wrong order returns Errc::invalid_argument and has no effect. After any other error the
// session is unusable; call abort() to notify the other peers. After Errc::evicted the process may join
// again. When memory runs out, join() returns an error and later calls throw std::bad_alloc.
//
// Not thread-safe: use a session and its components from one thread at a time. With overlap, the session runs
// rounds on a background thread, which works on copies of the caller's vectors.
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
#include "runtime/session/data_plane/model_guard.h"
#include "runtime/session/data_plane/position.h"
#include "runtime/session/data_plane/session_options.h"
#include "runtime/session/data_plane/vector.h"
#include "runtime/session/exchange/algorithm_state.h"
#include "runtime/session/exchange/bucket_exchange.h"
#include "runtime/session/exchange/exact_steps.h"
#include "runtime/session/group/admission.h"
#include "runtime/session/group/group.h"

namespace gossamer {

class Planner;  // runtime/session/exchange/planner.h
class VectorExchange;
struct SessionWorld;  // runtime/session/data_plane/world.h

enum class AveragePrecision : std::uint8_t {
  full,  // sums in fp64, and the mean in fp32
  bf16,  // inputs, partial sums and the mean are rounded to bf16, which takes a third of the bytes
};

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

  // The components below live as long as the session, and follow its rules for errors and threads.

  // The ranks, messages and byte collectives of the run.
  Group& group() const { return *group_; }
  // Lets peers enter an elastic run that is in progress.
  Admission& admission() const { return *admission_; }
  // The steps that average the gradients of all peers, as DistributedDataParallel does.
  ExactSteps& exact_steps() const { return *exact_; }
  // Sends buckets during the backward pass (overlap: layerwise).
  BucketExchange& layerwise() const { return *layerwise_; }
  // Saves, loads and resets what the algorithm keeps between rounds.
  AlgorithmState& algorithm_state() const { return *state_; }
  // Fits the default algorithm to a slow link.
  Planner& planner() const { return *planner_; }
  // Detects weights that are non-finite or have exploded.
  ModelGuard& model_guard() const { return *model_guard_; }

  // Broadcasts rank 0's model. A joining peer receives a neighbour's model and state instead. `state` must
  // outlive the session.
  Result<> start(ModelState& state);
  // Convenience overload for fixed membership.
  Result<> start(std::span<float> model);

  // Averages or corrects the gradient in place, before the optimizer step. Required if needs_gradients(), and
  // useful whenever ExactSteps::averages_exactly().
  Result<> gradient(Vector gradient, double lr);
  // Whether begin_update() and end_update() have an effect in the current step.
  bool sees_update() const;
  // Whether begin_update() also waits for the previous round and applies its result to the model, so that
  // exchange() can send the model that the momentum predicts (gossip/update/lookahead.h).
  bool looks_ahead() const;
  // The number of gossip fragments of which the current step exchanges one. It is 1 unless looks_ahead().
  std::uint32_t fragments_in_step() const;
  // Optional, just before the optimizer step. Errors: invalid_argument unless the ranges are sorted, disjoint
  // and within the model.
  Result<> begin_update(Vector model, std::span<const MomentumRange> momentum);
  // Optional, after each optimizer of a step that has called begin_update(). Damps and scales its updates in
  // place (gossip/update/damping.h). Errors: invalid_argument unless they are whole rows within the model.
  Result<> end_update(Vector model, std::span<const TensorUpdate> updates);
  // Mixes the model in place after the optimizer step. If the exchange fails, some chunks of
  // the model may already be mixed.
  Result<> exchange(Vector model, double lr);

  // Whether the last exchange() communicated. With synchronization.local_steps = n, only every n-th step
  // does, and the others are "local steps".
  bool exchanged() const;
  // Whether the next exchange() will read and mix the model.
  bool next_step_exchanges() const;
  // Overrides synchronization.local_steps. All peers must call it at the same step. Requires fixed
  // membership.
  Result<> set_local_steps(std::uint32_t steps);
  // The synchronization options, including the effects of the plan and of set_local_steps().
  const SynchronizationOptions& schedule() const;

  // Collective, between steps. Replaces the graph, or the topology function, from the next round on. A
  // schedule of graphs is indexed by the round of the run, so it does not restart. An algorithm that keeps
  // state per edge applies its last round to the model that was most recently passed to the session, and
  // rebuilds that state from the mean of the models. Errors: invalid_argument, without any change, if the
  // peers' graphs differ or the run cannot use the graph.
  Result<> set_topology(const TopologySpec& topology);

  // Handles membership events and sends the state to joining peers. Call it between steps; otherwise joining
  // peers wait until this peer finishes.
  Result<> poll();

  // Whether the algorithm sends gradients instead of models, as all-reduce does.
  bool exchanges_gradients() const;
  // Whether the algorithm exchanges or corrects gradients, so that every step must call gradient().
  bool needs_gradients() const;

  // Call after the last step. Completes pending rounds and keeps exchanging until all peers have finished,
  // which may change the model. If `stopped` is given, set it to whether this peer stops early; on return it
  // says whether any peer does.
  Result<> finish(Vector model, double lr, bool* stopped = nullptr);

  // See NetworkFacts.
  bool has_slow_link() const { return options_.exchange.network.slow_link; }

  // Collective. Computes the mean of equally sized vectors, bitwise identical on all members. `mean` may
  // alias `own`. Call it between steps.
  Result<> average(Vector own, Vector mean, AveragePrecision precision = AveragePrecision::full);
  // The same for one number that describes the current batch, such as its size. If
  // ExactSteps::averages_exactly() and the membership is fixed, peers that have finished contribute zero, as
  // they do to the gradient.
  Result<> average_statistic(Vector own, Vector mean);

  // The rounds, traffic and waiting time of this peer so far.
  SessionStats stats() const;

  // Call after finish(), or directly after a final AlgorithmState::save(). Blocks until all members are
  // leaving.
  Result<> leave();
  // Leaves the run early and sends the reason to the other peers.
  void abort(const Error& error);

 private:
  ExchangeSession(SessionOptions options, Layout layout, SessionWorld world);

  Result<> connect();
  Result<> allocate();
  Result<> start(Vector model, ModelState* state);
  bool overlaps_on_device() const;
  Result<> check_step_call(std::string_view call, Vector vector) const;
  Result<> average_exact_gradient(Vector gradient);
  Result<> end_exact_step(Vector model);
  Result<> end_regular_step(double lr, bool offers_model);
  Result<> serve_remaining_rounds(double lr);
  void log_transport();

  SessionOptions options_;  // after the rendezvous, only the planner changes them
  const Layout layout_;
  SessionPosition position_;
  SynchronizationOptions schedule_ = options_.exchange.synchronization;
  bool exchanged_ = false;
  bool logs_transport_ = false;

  // Each component refers to those above it. The tuner is the exception: the engine may use its mixers.
  const std::unique_ptr<SessionWorld> world_;
  std::unique_ptr<BucketTuner> tuner_;  // null unless bucket_mib is `auto`
  const std::unique_ptr<Messenger> messenger_;
  const std::unique_ptr<DataPlane> data_;
  const std::unique_ptr<PeerTracker> peers_;
  const std::unique_ptr<CallChecker> calls_;
  const std::unique_ptr<WaitLoop> wait_;
  const std::unique_ptr<Collectives> collectives_;
  const std::unique_ptr<TopologyUpdater> topology_;
  const std::unique_ptr<Planner> planner_;
  const std::unique_ptr<ExactSteps> exact_;
  const std::unique_ptr<VectorExchange> exchange_;
  const std::unique_ptr<BucketExchange> layerwise_;
  const std::unique_ptr<Group> group_;
  const std::unique_ptr<Admission> admission_;
  const std::unique_ptr<AlgorithmState> state_;
  const std::unique_ptr<ModelGuard> model_guard_;
};

}  // namespace gossamer
