// The communication API of one peer, for programs that have their own training loop.
//
//   auto session = Session::join({.exchange = exchange, .rank = 2, .rendezvous = "host:port"}, layout);
//   (*session)->start(state);              // broadcasts rank 0's model
//   for (...) {
//     ...                                  // compute the local gradient
//     (*session)->gradient(gradient, lr);  // averages or corrects it, if the algorithm does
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
// A session writes no files and prints nothing. See worker/worker.h for metrics and checkpoints.
//
// A call in the wrong order returns Errc::invalid_argument and has no effect. After any other error the
// session is unusable; call abort() to notify the other peers. After Errc::evicted the process may join
// again. When memory runs out, join() returns an error and later calls throw std::bad_alloc.
//
// Not thread-safe. With overlap, the session runs a background thread and copies each published vector.
#pragma once

#include <cstdint>
#include <functional>
#include <limits>
#include <map>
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
#include "runtime/config/options.h"
#include "runtime/control/control.h"

namespace gossamer {

class DeviceAllocator;  // kernels/cuda/cuda.h
class LoopbackHub;
struct SessionWorld;  // runtime/session/world.h

// A non-owning view of a model or gradient in host or device memory.
struct Vector {
  float* data = nullptr;
  std::size_t size = 0;
  MemoryKind kind = MemoryKind::host;
  // For device memory: the cudaStream_t that produces the vector and uses it after the call. The session
  // orders its work on that stream without blocking the host. Null is the default stream.
  void* stream = nullptr;
  // Replaces `data` for a vector that consists of separate tensors or has 16-bit elements, which are
  // converted one chunk at a time. Requires supports_segments() (runtime/config/composition.h).
  std::span<const VectorSegment> segments = {};

  Vector() = default;
  Vector(std::span<float> host) : data(host.data()), size(host.size()) {}
  Vector(float* first, std::size_t count, MemoryKind memory, void* cuda_stream = nullptr)
      : data(first), size(count), kind(memory), stream(cuda_stream) {}
  // These point to device memory unless `kind` is host. span() requires that there are no segments.
  VectorView view() const {
    return segments.empty() ? VectorView(std::span(data, size)) : VectorView(segments);
  }
  std::span<float> span() const { return view().flat(); }
  std::span<float> host() const {
    GOSSAMER_CHECK(kind == MemoryKind::host, "expected a vector in host memory");
    return span();
  }
};

// The caller's training state, which an elastic run transfers to joining peers.
class ModelState {
 public:
  virtual ~ModelState() = default;
  virtual Vector model() = 0;
  virtual std::uint64_t step() const = 0;
  virtual void set_step(std::uint64_t step) = 0;  // the number of completed steps
  // All state other than the model vector, such as the optimizer's.
  virtual Result<> save(Writer&) { return {}; }
  virtual Result<> load(Reader&) { return {}; }  // the input is 8-byte aligned
};

// A membership change, a stall or a fault.
struct Event {
  enum class Kind : std::uint8_t {
    died,        // a peer failed
    left,        // a peer left before its last step
    returned,    // a peer restarted and may become a member
    entered,     // a restarted peer became a member
    aborted,     // a peer aborted; `text` has the reason
    aggregator,  // the metrics aggregator changed
    joined,      // this peer joined a run in progress
    stalled,     // this peer has been blocked for timeouts.stall
    // Only the peer that detects one of the following receives the event.
    hung,         // a training thread stopped making progress
    quorum_lost,  // too few members are reachable to continue
    reconnected,  // a link was re-established, or stays broken
    bad_update,   // a non-finite or implausibly large update was rejected
  };
  Kind kind;
  PeerId peer = 0;
  std::string text;       // human-readable description
  std::string host = {};  // for `returned`: the peer's host, which may have changed
};

// Callbacks run on the thread that is inside a Session call.
class SessionObserver {
 public:
  virtual ~SessionObserver() = default;
  virtual void event(const Event&) {}
  // Called at least every 100 ms while a call blocks. May call only send(), receive() and const methods.
  virtual Result<> waiting() { return {}; }
  // Polled as often as waiting(). Returning true fails the call with Errc::interrupted.
  virtual bool interrupted() { return false; }
};

// Optional callbacks for hang detection (timeouts.hang). They run on a background thread.
struct WatchdogOptions {
  std::function<std::string()> stack_trace = {};  // default: the native stack of the thread that joined
  std::function<Duration()> extension = {};       // added to the timeout; a new value restarts it
};

// Returns the topology whose edges at `round` are used in that round. It need not be connected.
using TopologyFunction = std::function<Result<TopologySpec>(Round round, std::size_t peers)>;

struct SessionOptions {
  ExchangeOptions exchange;                // must be equal on all peers
  std::vector<ConfigField> config_fields;  // further values that must be equal on all peers
  std::optional<PeerId> rank;              // default: any free rank
  // host:port of any peer. Rank 0 listens there if the address is its own.
  std::string rendezvous;
  bool first_on_host = false;                   // as in ControlOptions
  std::string launch;                           // as in ControlOptions
  std::vector<std::string> fallback_addresses;  // as in ControlOptions
  // To rejoin after Errc::evicted: former_run() of the previous session. join() then waits for up to
  // timeouts.rejoin. If joining() is false afterwards, no member was left, and this peer forms the run again:
  // start() waits for a quorum of the former members, and fails with Errc::evicted if they do not return.
  std::optional<FormerRun> former_run;
  WatchdogOptions watchdog;
  // Used if exchange.topology has the family "function". Called once per round and hop, in order, from inside
  // a Session call. If the peers' results differ, a later call fails, at the latest save() or finish().
  TopologyFunction topology_function;
  // The CUDA device that holds all vectors. Default: host memory.
  std::optional<int> device;
  // Provides device memory for the algorithm state and snapshots. Default: the CUDA driver.
  std::shared_ptr<DeviceAllocator> allocator;
  std::shared_ptr<LoopbackHub> hub;     // connects in-process peers with the loopback backend
  SessionObserver* observer = nullptr;  // outlives the session
  Log* log = nullptr;                   // optional; outlives the session
  std::size_t local_world_size = 1;     // processes per peer that have a session; for the memory check
};

struct LaunchInfo;

// Returns options with the rank and rendezvous that detect_launch_info() found.
SessionOptions session_options_for(const LaunchInfo& launch);

struct SessionStats {
  Round rounds = 0;             // rounds completed since this peer (re)joined
  Round next_round = 0;         // counted from the start of the run
  Round view_start = 0;         // first round of the latest view
  std::uint64_t view_step = 0;  // steps that were complete when the latest view was decided
  Round cut_short = 0;          // rounds that lost a required peer
  // Payloads that arrived after their round had completed (backup workers).
  std::uint64_t dropped = 0;
  std::uint64_t bytes_sent = 0, bytes_received = 0;
  double correction_norm = 0;                 // 2-norm of the last mixing correction; NaN for gradients
  std::map<PeerId, std::uint64_t> staleness;  // rounds since the last payload of each neighbour
  Round behind = 0;                           // lag behind the fastest neighbour, in rounds
  std::map<PeerId, std::uint64_t> sent_to;    // payload bytes by neighbour, excluding headers
  Duration waited{};                          // total time blocked
  Duration waiting{};                         // duration of the current wait; included in `waited`
  std::vector<PeerId> waiting_for;            // neighbours whose payloads are outstanding
};

// Application messages of this topic count as traffic in SessionStats.
inline constexpr std::string_view kTrainingTopic = "training";

struct LinkEstimate {
  double latency = 0;                                           // seconds; half of the round-trip time
  double throughput = std::numeric_limits<double>::infinity();  // bytes per second
};

class Session {
 public:
  // Blocks until all peers have joined, or until a running elastic job accepts this peer.
  static Result<std::unique_ptr<Session>> join(SessionOptions options, Layout layout);
  // Call instead of join() after a start-up failure, so that the other peers fail immediately with the
  // reason. Blocks for a few seconds at most. join() reports its own errors in the same way.
  static void decline(const SessionOptions& options, const Error& error,
                      const std::function<bool()>& interrupted = {});
  // Joins with injected dependencies, for the simulator and tests.
  static Result<std::unique_ptr<Session>> join(SessionOptions options, Layout layout, SessionWorld world);
  // Without a prior leave(), the other peers treat this as a failure.
  virtual ~Session() = default;

  virtual PeerId rank() const = 0;
  virtual std::size_t peers() const = 0;
  virtual const std::string& host(PeerId peer) const = 0;  // host name
  virtual std::string_view backend() const = 0;            // the transport backend in use
  // The peer that aggregates metrics: rank 0, or its successor after a failure. Empty on a joining peer
  // before start().
  virtual std::optional<PeerId> aggregator() const = 0;
  virtual bool member(PeerId peer) const = 0;  // whether the peer is currently a member
  virtual bool alive(PeerId peer) const = 0;   // also true for a peer that is joining
  virtual FormerRun former_run() const = 0;    // call it before abort()
  // The parameter server, if the algorithm has one whose model is the result of the run.
  virtual std::optional<PeerId> server() const = 0;

  // Whether this peer joined a run that was already in progress.
  virtual bool joining() const = 0;
  // A random number that all peers of this start of the job share.
  virtual std::uint64_t rendezvous_id() const = 0;

  // Broadcasts rank 0's model. A joining peer receives a neighbour's model and state instead. `state` must
  // outlive the session.
  virtual Result<> start(ModelState& state) = 0;
  // Convenience overload for fixed membership.
  virtual Result<> start(std::span<float> model) = 0;

  // Whether the current step is one of the first `exact_steps` (exact_start.h). gradient() then averages, and
  // may be called any number of times, with segments, and with any size that is equal on all peers. A step
  // without that call ends with the exact average of the models.
  virtual bool in_exact_start() const = 0;

  // Averages or corrects the gradient in place, before the optimizer step. Required if needs_gradients().
  virtual Result<> gradient(Vector gradient, double lr) = 0;
  // Mixes the model in place after the optimizer step. If the exchange fails, some chunks of
  // the model may already be mixed.
  virtual Result<> exchange(Vector model, double lr) = 0;

  // Fails with Errc::diverged if the model is non-finite or implausibly large (update_guard.h). Waits for the
  // device. exchange(), publish() and finish() make this check themselves before they send anything.
  virtual Result<> check_model(Vector model) = 0;
  // Declares that the weights were loaded, so that their size is not mistaken for a bad update. start() and
  // reset_algorithm() imply it.
  virtual Result<> accept_model(Vector model) = 0;

  // Whether the last exchange() communicated, as opposed to ending a local step.
  virtual bool exchanged() const = 0;
  // Whether the next exchange() will read and mix the model.
  virtual bool next_step_exchanges() const = 0;
  // Overrides synchronization.local_steps. All peers must call it at the same step. Requires fixed
  // membership.
  virtual Result<> set_local_steps(std::uint32_t steps) = 0;
  // The synchronization options, including the effect of set_local_steps().
  virtual const SynchronizationOptions& schedule() const = 0;

  // Collective, between steps. Replaces the graph, or the topology function, from the next round on. A
  // schedule is indexed by the run's round. The models and the algorithm state are kept, and save() includes
  // the graph. Fails with invalid_argument and changes nothing if the peers' graphs differ, if the run is
  // elastic or asynchronous, or if the algorithm's state depends on the initial graph.
  virtual Result<> set_topology(const TopologySpec& topology) = 0;

  // Sends `bytes` to the peers in `send_to` over the data plane, and returns what those in `receive_from`
  // sent. All peers must make each call, but wait only for the listed ones. If the lists do not match, this
  // or a later call fails with invalid_argument, at the latest finish(). Requires fixed membership.
  virtual Result<std::map<PeerId, std::string>> send_receive(std::string_view bytes,
                                                             std::span<const PeerId> send_to,
                                                             std::span<const PeerId> receive_from) = 0;
  // Collective. Times transfers between all pairs of peers, disjoint pairs concurrently. All peers get the
  // same result, with the link from i to j at [i * peers() + j]. Requires fixed membership.
  virtual Result<std::vector<LinkEstimate>> measure_links() = 0;

  // Handles membership events and sends the state to joining peers. Call it between steps; otherwise joining
  // peers wait until this peer finishes.
  virtual Result<> poll() = 0;

  // Whether this step exchanges buckets during the backward pass (overlap: layerwise). If so, call
  // gradient(bucket, ...) as soon as each bucket's gradient is ready. If exchanges_gradients(), end the step
  // with gradient(). Otherwise update each bucket, publish() it, and end the step with exchange().
  virtual bool bucketed() const = 0;
  virtual bool exchanges_gradients() const = 0;
  // Whether the algorithm exchanges or corrects gradients, so that every step must call gradient().
  virtual bool needs_gradients() const = 0;
  virtual std::span<const Bucket> buckets() const = 0;
  virtual Result<> gradient(std::size_t bucket, Vector gradient, double lr) = 0;
  virtual Result<> publish(std::size_t bucket, Vector range, double lr) = 0;
  // With priority_scheduling, a bucketed step ends without waiting. The next step must call this for each
  // bucket, in order, before using it. It waits for the bucket's exchange and applies the result to `range`,
  // a part of the gradient if exchanges_gradients(). Other exchanges fail until all buckets are complete.
  virtual Result<> wait_bucket(std::size_t bucket, Vector range) = 0;

  // Call after the last step. Completes pending rounds and keeps exchanging until all peers have finished.
  virtual Result<> finish(Vector model, double lr) = 0;

  // Collective. Computes the mean of equally sized vectors, bitwise identical on all members. `mean` may
  // alias `own`. Call it between steps.
  virtual Result<> average(Vector own, Vector mean) = 0;

  // Collectives on host memory of any size, available from join() to leave(). All peers must make the same
  // calls in the same order; a mismatch fails with invalid_argument, at the latest after timeouts.stall.
  //
  // In an elastic run, members must make each collective call after the same number of steps. It covers the
  // members that survive it. Until a joining peer has completed a step, its calls cover only itself. So do
  // those of an evicted peer.
  virtual Result<> barrier() = 0;
  // Copies the root's bytes into the equally sized buffers of all other peers, using constant extra memory.
  // Errors: not_found on all members if the root is absent or fails; the session remains usable.
  virtual Result<> broadcast(std::span<std::byte> bytes, PeerId root) = 0;
  // Returns every peer's bytes by rank. Sizes may differ. The entries of absent peers are empty.
  virtual Result<std::vector<std::string>> all_gather(std::string_view bytes) = 0;

  // Collective. In the stale and async modes, completes and applies all exchanges in flight, so that the
  // models form a consistent snapshot. Does nothing in sync mode.
  virtual Result<> flush(Vector model, double lr) = 0;
  // Collective. Call it after replacing the weights. Discards pending corrections and restarts the algorithm
  // state (replicas, trackers, outer optimizer) from the new models, which may differ and are not modified.
  // `step` replaces the step count. Elastic runs support it only before the first step.
  virtual Result<> reset_algorithm(Vector model, std::optional<std::uint64_t> step = {}) = 0;

  // Collective. Calls flush() and serializes the algorithm state (round, replicas, residuals, trackers) with
  // a configuration fingerprint. The caller saves the model and the optimizer. In sync mode, a resumed run is
  // bitwise identical to an uninterrupted one. An elastic peer saves only its outer momentum, on its own.
  virtual Result<> save(Vector model, double lr, Writer& to) = 0;
  // Collective, between start() and the first step. Restores save()'s output, or rejects that of another rank
  // or configuration with invalid_argument. Elastic runs call it after reset_algorithm(), and average the
  // momenta.
  virtual Result<> load(Reader& from) = 0;

  // Sends an application message. In an elastic run, messages to failed peers are dropped.
  // `to` may be kAllPeers; see Control::send() for the guarantees of a broadcast.
  virtual Result<> send(PeerId to, std::string_view topic, std::string bytes) = 0;
  // Returns the pending messages of a topic with their senders.
  virtual std::vector<std::pair<PeerId, std::string>> receive(std::string_view topic) = 0;

  // Blocks until `done` returns true, while still responding to peers. Polls it on events and every 100 ms.
  virtual Result<> wait(const std::function<bool()>& done) = 0;

  virtual SessionStats stats() const = 0;
  // The sequence number of the latest view. It increases whenever the membership changes.
  virtual std::uint32_t view() const = 0;

  // Call after finish(), or directly after a final save(). Blocks until all members are leaving.
  virtual Result<> leave() = 0;
  // Leaves the run early and sends the reason to the other peers.
  virtual void abort(const Error& error) = 0;
};

}  // namespace gossamer
