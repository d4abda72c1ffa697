// One peer of a run, inside a process that owns its training loop.
//
//     auto session = Session::join({.exchange = exchange, .rank = 2, .rendezvous = "host:port"}, layout);
//     (*session)->start(state);                          // all peers begin with the model of rank 0
//     for (...) {
//       ...                                              // the gradient of this peer's own data
//       (*session)->gradient(gradient, rate);            // averaged or corrected, if the algorithm does that
//       ...                                              // the optimizer moves the model
//       (*session)->exchange(model, rate);               // mixed with the neighbours' models
//     }
//     (*session)->finish(model, rate);                   // serves the peers that still train
//     (*session)->leave();
//
// The caller owns the loop: its length, learning rate, optimizer and evaluation, and the memory of its
// vectors. Peers may take different numbers of steps.  A step without an update is an exchange() of the
// unchanged model. Between two calls a peer may pause for as long as it likes: the others wait, and say for
// which peer.  Only the death of a peer ends a wait: with an error, or in an elastic run with a view without
// that peer.
//
// A session reads no file, writes no file and prints nothing; a SessionObserver hears what happens.
//
// Errors are values: a call in the wrong order is Errc::invalid_argument and changes nothing.  After any
// other error the session is over; abort() tells the other peers why.  After Errc::expelled, of an elastic
// run, the same process may join again, as a newcomer.
//
// If memory runs out, join() returns an error.  Later calls throw std::bad_alloc, whose what() says how much
// of which device was missing.
//
// Threads: one thread at a time.  If the run overlaps communication with computation, the session has a
// thread of its own, and a published vector is copied.
#pragma once

#include <cstdint>
#include <functional>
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
#include "runtime/config/options.h"
#include "runtime/control/control.h"

namespace gossamer {

class LoopbackHub;
struct SessionWorld;  // runtime/session/world.h

// Floats, and the memory in which they lie.
struct Vector {
  float* data = nullptr;
  std::size_t size = 0;
  MemoryKind kind = MemoryKind::host;
  // On a device: the cudaStream_t whose work has made the vector, and which may use it after the call.  The
  // host waits for neither.  Null is CUDA's default stream.
  void* stream = nullptr;

  Vector() = default;
  Vector(std::span<float> host) : data(host.data()), size(host.size()) {}
  Vector(float* first, std::size_t count, MemoryKind where, void* works_on = nullptr)
      : data(first), size(count), kind(where), stream(works_on) {}
  // In that memory.
  std::span<float> span() const { return {data, size}; }
  std::span<float> host() const {
    GOSSAMER_CHECK(kind == MemoryKind::host, "a vector on a device is not for the CPU");
    return span();
  }
};

// What a peer needs of its caller to hand the run's state to a newcomer, and to go on from it.
class ModelState {
 public:
  virtual ~ModelState() = default;
  virtual Vector model() = 0;
  virtual std::uint64_t step() const = 0;
  virtual void set_step(std::uint64_t step) = 0;  // as if so many steps were taken
  // The optimizer's state.
  virtual void save(Writer&) const {}
  virtual Result<> load(Reader&) { return {}; }
};

// Something that happened to the members of the run.
struct Event {
  enum class Kind : std::uint8_t {
    died,      // a peer
    left,      // a peer, before its last step
    returned,  // a peer, as its next incarnation; it may become a member
    entered,   // a peer that returned is a member
    aborted,   // a peer, for the reason in the text
    aggregator,  // another peer writes the results from now on
    joined,    // this peer is a member of a run that was under way
    stalled,   // this peer has waited for a while
  };
  Kind kind;
  PeerId peer = 0;
  std::string text;       // a sentence for people
  std::string host = {};  // returned: the name of its machine, which may be another one than before
};

// Called by the thread that is inside a call of the session.
class SessionObserver {
 public:
  virtual ~SessionObserver() = default;
  virtual void event(const Event&) {}
  // At least every 100 ms while a call waits.  May use send(), receive() and stats(); nothing else.
  virtual Result<> waiting() { return {}; }
  // Asked as often.  If the answer is true, the call ends with Errc::interrupted.
  virtual bool interrupted() { return false; }
};

struct SessionOptions {
  ExchangeOptions exchange;     // the same at all peers
  std::vector<ConfigField> config_fields;  // what else must be the same at all peers; one that differs is refused
  std::optional<PeerId> rank;   // empty: any free one
  // host:port of one peer.  Rank 0 may be given its own: it then listens there.
  std::string rendezvous;
  bool first_on_host = false;  // as in ControlOptions
  std::string launch;          // as in ControlOptions
  // exchange() may return other memory than it was given, which saves a copy of the model.
  bool moves_model = false;
  // All vectors lie in memory of this CUDA device.  Empty: in host memory.
  std::optional<int> device;
  std::shared_ptr<LoopbackHub> hub;     // transport loopback: where the peers of this process meet
  SessionObserver* observer = nullptr;  // outlives the session
  Log* log = nullptr;                   // outlives the session; empty: nothing is logged
};

struct LaunchInfo;

// Those that follow from where detect_launch_info() has found this process in its run.
SessionOptions session_options_for(const LaunchInfo& place);

struct SessionStats {
  Round rounds = 0;      // that this incarnation has closed
  Round next_round = 0;  // as the whole run counts them
  Round cut_short = 0;   // rounds that were open when a peer that they needed left
  // Payloads that came after their round had closed without them (backup workers).
  std::uint64_t dropped = 0;
  std::uint64_t bytes_sent = 0, bytes_received = 0;
  double correction_norm = 0;                 // 2-norm of the last change that neighbours made to the vector
  std::map<PeerId, std::uint64_t> staleness;  // rounds since the last payload of each neighbour
  Round behind = 0;                           // how many rounds more the neighbour furthest ahead has begun
  std::map<PeerId, std::uint64_t> sent_to;    // bytes of payloads for each neighbour, without headers
  Duration waited{};                          // inside calls
  Duration waiting{};                         // in the call under way, which is part of `waited`
  std::vector<PeerId> waiting_for;            // the neighbours that open rounds need
};

class Session {
 public:
  // Returns when all peers of the run are there; or, if the run is elastic and under way, when this peer may
  // join it.
  static Result<std::unique_ptr<Session>> join(SessionOptions options, Layout layout);
  // Instead of join(), for a process that has failed before: the others end at once, with this reason.  Takes
  // some seconds at most.  Errors of join() itself are told in the same way.
  static void decline(const SessionOptions& options, const Error& why,
                      const std::function<bool()>& interrupted = {});
  // For the simulator and tests, which bring their own clock, fabric and control plane.
  static Result<std::unique_ptr<Session>> join(SessionOptions options, Layout layout, SessionWorld world);
  // Without leave() this peer has died, as the others see it.
  virtual ~Session() = default;

  virtual PeerId rank() const = 0;
  virtual std::size_t peers() const = 0;
  virtual const std::string& host(PeerId peer) const = 0;  // the name of its machine
  // The peer that writes the results: rank 0, or if that is gone the member that follows.  Empty for a
  // newcomer before start().
  virtual std::optional<PeerId> aggregator() const = 0;
  virtual bool member(PeerId peer) const = 0;  // of the newest view
  // The peer that alone holds the result of the algorithm (a parameter server's), if there is one.
  virtual std::optional<PeerId> server() const = 0;

  // This peer came to a run that was under way.
  virtual bool joining() const = 0;

  // The common start.  All peers get the model of rank 0; a newcomer gets that of a neighbour, and its state.
  // `state` outlives the session.
  virtual Result<> start(ModelState& state) = 0;
  // For a run with fixed members.
  virtual Result<> start(std::span<float> model) = 0;

  // Before the optimizer, at this learning rate.  Only if works_on_gradients().
  virtual Result<> gradient(Vector gradient, double rate) = 0;
  // After the optimizer.  Returns where the model lies now: elsewhere only if SessionOptions::moves_model.
  // That memory is the session's, and good until the next call; it may be written.
  virtual Result<Vector> exchange(Vector model, double rate) = 0;

  // Whether the last call of exchange() was part of a round, and not the end of a local step.
  virtual bool exchanged() const = 0;
  // From here on there are so many steps from one exchange to the next, instead of synchronization.local_steps.
  // All members call it between the same two steps.  Not for elastic runs.
  virtual Result<> set_local_steps(std::uint32_t steps) = 0;

  // Between two steps: hears what happened to the others, and hands the state of this peer to newcomers that
  // ask for it. Without it newcomers to an elastic run wait until this peer has finished.
  virtual Result<> poll() = 0;

  // The same part by part, while the backward pass still computes (overlap: layerwise).  If bucketed(), each
  // step calls gradient(part, ...) once for every part as soon as its gradient is final, moves that part by
  // the optimizer, and calls publish(part, ...), unless the algorithm exchanges gradients.  Then exchange()
  // ends the step, or gradient() does.
  virtual bool bucketed() const = 0;
  virtual bool exchanges_gradients() const = 0;
  // Each step needs gradient(): the algorithm exchanges or corrects gradients.
  virtual bool needs_gradients() const = 0;
  virtual std::span<const Bucket> buckets() const = 0;
  virtual Result<> gradient(std::size_t part, Vector gradient, double rate) = 0;
  virtual Result<> publish(std::size_t part, Vector range, double rate) = 0;
  // With priority_scheduling, the call that ends such a step does not wait for the exchange.  The next step
  // calls this for every part, in their order, before it uses that part: waits for its exchange, and mixes
  // the range (of the gradient, if the algorithm exchanges gradients).  Until all parts are settled no other
  // call may exchange, average or save.
  virtual Result<> settle(std::size_t part, Vector range) = 0;

  // After the last step: ends what is under way and takes part in the others' rounds until all have finished.
  virtual Result<Vector> finish(Vector model, double rate) = 0;

  // The mean of all members' vectors, the same bits at each.  All members call it as often, with vectors of
  // the same length, after start() and between two steps.  `mean` may be `own`.  An elastic run has it only
  // after finish().
  virtual Result<> average(Vector own, Vector mean) = 0;

  // The state of the exchange (rounds, replicas, error memory, trackers), for a run that goes on later.  All
  // members call save() between the same two steps.  It ends what is under way, so the model may move. Then
  // the run that goes on at once and the one that goes on from `to` have the same bits, if synchronization is bulk.
  // The model and the optimizer's state are the caller's.  Not for elastic runs.
  virtual Result<Vector> save(Vector model, double rate, Writer& to) = 0;
  // All members call it after start() and before the first step, each with its own state of the same save().
  virtual Result<> load(Reader& from) = 0;

  // Messages between observers.  A receiver that is gone is no error in an elastic run.
  virtual Result<> send(PeerId to, std::string_view topic, std::string bytes) = 0;
  // Takes what has come; each message is from a present incarnation.
  virtual std::vector<std::pair<PeerId, std::string>> receive(std::string_view topic) = 0;

  // Serves the neighbours until `done`, which is asked whenever there is news, and every 100 ms.
  virtual Result<> wait(const std::function<bool()>& done) = 0;

  virtual SessionStats stats() const = 0;
  // The number of the newest view.
  virtual std::uint32_t view() const = 0;

  // After finish(), or right after a save() with which all members end.  Returns when every member is here.
  virtual Result<> leave() = 0;
  // Tells the others why this peer ends before its time.
  virtual void abort(const Error& why) = 0;

 private:
  class Impl;
};

}  // namespace gossamer
