// ExchangeSession is the communication API of one peer, for programs that have their own training loop. A
// peer is one replica of the model, and is identified by a number, its rank. Under a gossip algorithm, each
// peer trains on its own data and "mixes" its model with those of its neighbours: it takes a weighted
// average. One such exchange is a round. The topology is the graph that defines the neighbours.
//
// Typical use, without error handling:
//
//   SessionOptions options{.exchange = exchange, .rank = 2, .rendezvous = "host:port"};
//   auto session = ExchangeSession::join(options, layout);
//   (*session)->start(state);                     // broadcasts rank 0's model
//   for (...) {                                   // each iteration is a step
//     ...                                         // compute the local gradient
//     (*session)->gradient(gradient, lr);
//     (*session)->begin_update(model, momentum);  // optional
//     ...                                         // run the optimizer
//     (*session)->end_update(model, updates);     // optional
//     (*session)->exchange(model, lr);            // mixes with the neighbours' models
//     (*session)->poll();                         // lets new peers join
//   }
//   (*session)->finish(model, lr);                // waits for the peers that are still training
//   (*session)->leave();
//
// `layout` gives the position of each parameter tensor in a flat vector. `model` and `gradient` are views of
// such vectors in host or GPU memory, and `lr` is the learning rate of the step. The caller owns the vectors.
// The session keeps the most recent view of the model, which poll() may read,
// so that memory must remain valid between calls.
//
// Peers may take different numbers of steps. To skip an update, call exchange() with the unchanged model;
// gradient() is still required if needs_gradients(). A method marked "collective" must be called by all
// peers, in the same order. Settings such as timeouts.hang are fields of SessionOptions::exchange.
//
// Not every step has a round. The first synchronization.exact_steps steps, called the exact start, average
// the gradients of all peers instead. Later, synchronization.local_steps > 1 inserts "local steps", which do
// not mix, between the rounds.
//
// Membership: with fixed membership, the failure of one peer ends the run with an error. In an elastic run,
// the others continue, and peers may join while it is in progress. The members are the peers that currently
// take part. A peer that has lost its membership gets Errc::evicted, and may join again with a new session
// (see SessionOptions::former_run).
//
// Timeouts: a peer that is blocked for timeouts.stall reports that to SessionOptions::observer. If a peer
// stops calling its session for timeouts.hang while others keep using theirs, a background thread terminates
// its process. All peers may pause together for any length of time.
//
// Errors: a call in the wrong order, or with a vector of the wrong size, returns Errc::invalid_argument and
// leaves the session usable. That code is also used for fatal errors, such as collective calls that do not
// match. After any other failure, unless the method says otherwise, call abort() and stop using the session.
// If the session's buffers do not fit in memory, join() returns an error. Later calls may throw
// std::bad_alloc.
//
// A session logs to SessionOptions::log, if that is set. It writes no metrics or checkpoints; see
// runtime/worker/worker.h for those.
//
// Not thread-safe: use a session and its components from one thread at a time. Rounds that overlap with the
// caller's computation run on a background thread, which works on copies of the caller's vectors.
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
#include "runtime/group/admission.h"
#include "runtime/group/data_plane/model_guard.h"
#include "runtime/group/data_plane/position.h"
#include "runtime/group/data_plane/session_options.h"
#include "runtime/group/data_plane/vector.h"
#include "runtime/group/group.h"
#include "runtime/session/exchange/algorithm_state.h"
#include "runtime/session/exchange/bucket_exchange.h"
#include "runtime/session/exchange/exact_steps.h"

namespace gossamer {

class AgendaDriver;    // runtime/plan/agenda/agenda_driver.h
class AverageBase;     // runtime/group/average_base.h
class Planner;         // runtime/plan/planner.h
class ScriptMessages;  // runtime/session/exchange/script_messages.h
class TransportLog;    // runtime/group/data_plane/transport_log.h
class VectorExchange;
struct SessionEnv;  // runtime/group/data_plane/session_env.h

class ExchangeSession {
 public:
  // Connects to the other peers through the address options.rendezvous. Blocks until the initial peers have
  // joined, or until an elastic run that is in progress accepts this peer. May create the file that holds the
  // authentication key, if it is missing.
  static Result<std::unique_ptr<ExchangeSession>> join(SessionOptions options, Layout layout);
  // Call instead of join() after a start-up failure, so that the other peers fail with the message of `error`
  // instead of timing out. Waits up to about 15 seconds for them, or until `interrupted` returns true. It is
  // not needed after a failed join().
  static void decline(const SessionOptions& options, const Error& error,
                      const std::function<bool()>& interrupted = {});
  // Joins with injected dependencies, for the simulator and tests.
  static Result<std::unique_ptr<ExchangeSession>> join(SessionOptions options, Layout layout, SessionEnv env);
  // Without a prior leave(), the other peers treat this as a failure.
  ~ExchangeSession();
  ExchangeSession(const ExchangeSession&) = delete;
  ExchangeSession& operator=(const ExchangeSession&) = delete;

  // The components below live as long as the session, and follow its rules for errors and threads.

  // Provides the ranks of the peers, messages between them, and collective operations on byte strings.
  Group& group() const { return *group_; }
  // Lets peers enter an elastic run that is in progress.
  Admission& admission() const { return *admission_; }
  // Runs the steps that average the gradients of all peers, as PyTorch's DistributedDataParallel does: the
  // exact start, and all steps with `overlap: backward`.
  ExactSteps& exact_steps() const { return *exact_; }
  // Sends buckets, which are ranges of consecutive tensors, during the backward pass (`overlap: layerwise`).
  BucketExchange& layerwise() const { return *layerwise_; }
  // Saves, loads and resets what the algorithm keeps between rounds.
  AlgorithmState& algorithm_state() const { return *state_; }
  // Measures the network and the computation, and adapts a tuned preset to a slow link. Its choices
  // are called the plan. There is no plan unless the caller requests one from the planner.
  Planner& planner() const { return *planner_; }
  // Agrees with the other peers on the step at which the fragments or the shares change.
  AgendaDriver& agenda() const { return *agenda_; }
  // Detects weights that are non-finite or have exploded.
  ModelGuard& model_guard() const { return *model_guard_; }
  // Sends and receives the messages of an algorithm that the program implements (`algorithm: custom`).
  ScriptMessages& messages() const { return *messages_; }

  // Call before the first step. `state` gives access to the caller's model, step count and other training
  // state, and must outlive the session.
  //
  // At the beginning of a run, this call is collective and copies rank 0's model, but no other state, to all
  // peers. A peer that joins a run in progress instead receives the whole state from a member, and blocks
  // until it is a member itself. See ModelState::wants_dry_run() and SessionOptions::former_run for the
  // exceptions.
  Result<> start(ModelState& state);
  // Like the above, for a model in host memory and a step count of 0. Errors: invalid_argument in an elastic
  // run.
  Result<> start(std::span<float> model);
  // Collective, before start() at the beginning of a run. Whether that call will have nothing to send.
  Result<bool> has_common_model(Vector model);

  // Call before the optimizer runs. If exchanges_gradients() or during the exact start, replaces `gradient`
  // with the mean over the peers. With `overlap: delayed`, an algorithm that exchanges gradients yields the
  // mean of the previous step. Other algorithms may adjust the gradient in place, or leave it unchanged.
  //
  // Required in every step if needs_gradients(). If a peer omits it during the exact start, no gradient is
  // averaged in that step, and exchange() averages the models instead.
  Result<> gradient(Vector gradient, double lr);
  // Whether begin_update() and end_update() have an effect in the current step. That requires a run with
  // lookahead or damping (see below) and without local steps. False during the exact start.
  bool sees_update() const;
  // Whether the current step uses lookahead: to compensate for results that arrive one step late, exchange()
  // sends a prediction of the model, which adds a multiple of the optimizer's last update to it
  // (gossip/update/lookahead.h).
  bool looks_ahead() const;
  // The model may be divided into parts, called fragments, that are exchanged in turn, one per step. Returns
  // their number in the current step, which may change during a run. Returns 1 unless looks_ahead() and the
  // fragments have an outer momentum.
  std::uint32_t fragments_in_step() const;
  // Optional; call just before the optimizer runs. If sees_update(), copies the model, so that the session
  // can determine the update, which is the change that the optimizer makes. If looks_ahead(), it first waits
  // for the previous round and applies its result to `model`. `momentum` gives the coefficients of the
  // prediction for ranges of the model.
  //
  // Errors: invalid_argument, without any change, unless the ranges are sorted, disjoint and within the
  // model, and their coefficients are within the limits of MomentumRange. Without fragments, `momentum` must
  // be at most 1 and `outer` must be 0 in each range.
  Result<> begin_update(Vector model, std::span<const MomentumRange> momentum);
  // Optional; call after each optimizer has run, in a step that has called begin_update(). `updates`
  // describes the tensors that this optimizer has changed. Modifies `model` so that each update is multiplied
  // by TensorUpdate::scale and, if the run uses damping, shortened along the direction in which it overshoots
  // (gossip/update/damping.h).
  //
  // Errors: invalid_argument, without any change, unless each tensor lies within the model and its `count` is
  // a multiple of its `columns`, if that is not 0.
  Result<> end_update(Vector model, std::span<const TensorUpdate> updates);
  // Ends the step. Call it after the optimizer in every step, including those that do not mix. If the step
  // has a round, mixes `model` in place. Depending on the settings, such as `overlap: delayed`, it may only
  // start the round, whose result a later call applies. After a failure, a part of the model may already be
  // mixed.
  //
  // Errors include diverged if the weights are non-finite or implausibly large.
  Result<> exchange(Vector model, double lr);

  // Whether the last exchange() started a round or ended a step of the exact start. False after a local step,
  // and for the rounds of an algorithm that exchanges gradients, which gradient() runs.
  bool exchanged() const;
  // Whether exchanged() will be true after the next exchange(). Even if not, that call may read the model.
  bool next_step_exchanges() const;
  // Overrides synchronization.local_steps. All peers must pass the same value at the same step. This call
  // does not communicate, so it does not verify that.
  //
  // Errors: invalid_argument, without any change, if `steps` is 0, the run is elastic, or
  // exchanges_gradients(). A new value is also rejected if it is not a multiple of synchronization.fragments,
  // or if the run exchanges one fragment per step.
  Result<> set_local_steps(std::uint32_t steps);
  // The options with the choices of the plan so far, apart from the order of the peers.
  const ExchangeOptions& planned_options() const { return options_.exchange; }
  // The synchronization options, including the effects of the plan and of set_local_steps().
  SynchronizationOptions schedule() const;

  // Collective; call between steps. Uses `topology` from the next round on, instead of the current graph or
  // SessionOptions::topology_function. If `topology` is a sequence of graphs, it is indexed by the number of
  // rounds since the start of the run, not since this call.
  //
  // An algorithm that keeps state for each edge of the graph may have to restart. It then applies its last
  // round to `model`, and rebuilds that state from the mean of
  // the peers' models.
  //
  // Errors: invalid_argument, without any change, if the run is elastic or asynchronous, the peers pass
  // different graphs or are in different rounds, or the algorithm cannot switch to this graph.
  Result<> set_topology(const TopologySpec& topology, Vector model);
  // This peer's edges and their weights in a round of the current graph. Errors: invalid_argument if the run
  // is elastic, the algorithm uses no graph, or the topology function returns an invalid one.
  Result<Neighbourhood> neighbours(Round round);

  // Leaves `ranks`, instead of those of the previous call, out of average_weights(), the metrics and the
  // checks for divergence. They still take part in all rounds and collectives. All peers must make each call,
  // between the same steps. It does not wait for them, so a mismatch fails a later call, at the latest
  // finish().
  //
  // Errors: invalid_argument, without any change, if a rank is out of range, no peer would remain, the run is
  // elastic, or its result is not the average of the models.
  Result<> exclude(std::vector<PeerId> ranks);

  // Handles failures, departures and arrivals of peers, and sends the training state to peers that are
  // joining. In an elastic run, call it between steps; otherwise they wait until this peer calls finish().
  // May block after a run has lost all members; see Admission::admit_former_members().
  Result<> poll();

  // Whether the algorithm sends gradients instead of models, as all-reduce does.
  bool exchanges_gradients() const;
  // Whether the algorithm exchanges or adjusts gradients, so that every step must call gradient().
  bool needs_gradients() const;

  // Call after the last step. Completes pending rounds, and contributes `model`, or zero gradients, to the
  // rounds of the other peers until all have called finish(). That may change `model`. The peers' models may
  // still differ afterwards; use average() to combine them.
  //
  // If `stopped` is not null, set *stopped to whether this peer is ending its training early. On return, it
  // says whether any peer is. It does not make the others stop.
  Result<> finish(Vector model, double lr, bool* stopped = nullptr);
  // How long finish() has waited for the rounds that this peer's own steps had left open.
  Duration last_rounds_wait() const { return last_rounds_wait_; }

  // The number of elements in the peer's whole model, of which this session may exchange only a slice.
  std::size_t model_size() const { return std::max(options_.model_size, layout_.size()); }
  // Whether the planner has classified the network as slow for this job. Equal on all members after start().
  bool has_slow_link() const { return options_.exchange.network.slow_link; }

  // Collective; call between steps or after finish(). Stores the element-wise mean of the members' `own`
  // vectors in `mean`, bitwise identical on all members. The vectors may have any size that is the same on
  // all peers, and must be contiguous fp32 arrays. `mean` may be the same array as `own`.
  //
  // On a peer that has been evicted or is not yet a member, it may succeed with a copy of `own`.
  Result<> average(Vector own, Vector mean);
  // Like average(), for weights. That method sums in fp64, whereas this one sends at most the bytes of an
  // fp32 all-reduce, and may round once per peer. The mean of equal values is still exact. It leaves out the
  // peers of exclude().
  //
  // Unless `base` is empty, it sends 8-bit differences from these values, which are in host memory, and must
  // be bitwise equal on all members. See combine_models() (runtime/worker/averaging/combine_models.h).
  Result<> average_weights(Vector own, Vector mean, std::span<const float> base = {});
  // Like average_weights(), in place and in host memory, and also valid before start(). This peer's values
  // are the mean of `count` vectors, which may be 0. If every peer has one vector, all may omit the argument.
  // REQUIRES: the total count is from 1 to 65535.
  Result<> average_on_host(std::span<float> values, std::optional<std::uint16_t> count);
  // Whether it is worth keeping a base for averages: the link is slow, and the peers' models differ.
  bool keeps_bases() const;
  // The base for averages of the model. The session sets it when the exact start ends.
  AverageBase& model_base() const { return *model_base_; }
  // Makes `model` that base if keeps_bases(), and otherwise frees it. Call it before the first step, and
  // whenever the weights have been replaced: the error of an average grows with their distance from the base.
  void reset_model_base(Vector model);
  // Like average(), for vectors of one element that describes the current batch, such as its size. If
  // ExactSteps::averages_exactly() and the membership is fixed, peers that are waiting in finish() contribute
  // zero, as they do to the gradient.
  Result<> average_statistic(Vector own, Vector mean);

  // The rounds, traffic and waiting time of this peer so far.
  SessionStats stats() const;
  // SessionStats::waited, without taking the engine's lock.
  Duration waited() const;
  // For each neighbour: the total time in which a payload was on its way there.
  std::map<PeerId, Duration> sending_times() const;
  // The current transfers that take more than ten seconds. Their timing relies on a call about every second.
  std::vector<TransferStatus> long_transfers() const;
  // The measured uplinks in bytes per second, by rank. An entry is 0 or missing if it is unknown.
  const std::vector<double>& uplinks() const { return options_.exchange.network.uplinks; }

  // Returns the error for a caller that has run out of memory, with the settings that would leave it more.
  Result<> out_of_memory(const std::string& cause) const;

  // Ends this peer's part in the run. Call after finish(), or directly after a final AlgorithmState::save().
  // Blocks until all members are leaving.
  Result<> leave();
  // Leaves the run early and sends `error` to the other peers, unless they already know the cause. May block
  // for about two seconds. Does nothing after a successful leave() or another abort().
  void abort(const Error& error);

 private:
  ExchangeSession(SessionOptions options, Layout layout, SessionEnv env);

  Result<> connect();
  Result<> allocate();
  Result<> rebuild_mixers(bool has_other_hops);
  Result<> start(Vector model, ModelState* state);
  bool overlaps_on_device() const;
  Result<> check_step_call(std::string_view call, Vector vector) const;
  Result<> check_average(Vector own, Vector mean) const;
  Result<> run_average(Vector own, Vector mean, const std::function<Result<>()>& collective);
  void store_model_base(VectorView model);
  Result<> average_exact_gradient(Vector gradient);
  Result<> end_exact_step(Vector model);
  Result<> end_regular_step(double lr, bool offers_model);
  Result<> serve_remaining_rounds(double lr);
  void log_transport();

  SessionOptions options_;  // after the rendezvous, only the planner changes them
  const Layout layout_;
  SessionPosition position_;
  bool exchanged_ = false;
  Duration last_rounds_wait_{};

  // Each component may refer to those declared before it, which outlive it. The exception is tuner_, which
  // chooses the bucket size. It refers to later components, but must outlive data_, which may use its
  // objects.
  const std::unique_ptr<SessionEnv> env_;
  std::unique_ptr<BucketTuner> tuner_;           // null unless bucket_mib is `auto`
  std::unique_ptr<TransportLog> transport_log_;  // null without a log
  const std::unique_ptr<Messenger> messenger_;
  const std::unique_ptr<DataPlane> data_;
  const std::unique_ptr<PeerTracker> peers_;
  const std::unique_ptr<CallChecker> calls_;
  const std::unique_ptr<WaitLoop> wait_;
  const std::unique_ptr<Collectives> collectives_;
  const std::unique_ptr<TopologyUpdater> topology_;
  const std::unique_ptr<AgendaDriver> agenda_;
  const std::unique_ptr<Planner> planner_;
  const std::unique_ptr<ExactSteps> exact_;
  const std::unique_ptr<VectorExchange> exchange_;
  const std::unique_ptr<BucketExchange> layerwise_;
  const std::unique_ptr<Group> group_;
  const std::unique_ptr<Admission> admission_;
  const std::unique_ptr<AlgorithmState> state_;
  const std::unique_ptr<ModelGuard> model_guard_;
  const std::unique_ptr<ScriptMessages> messages_;
  const std::unique_ptr<AverageBase> model_base_;
};

}  // namespace gossamer
