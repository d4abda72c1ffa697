// A gossip algorithm without communication, clock and threads.
//
// A Mixer decides which payloads go along which edges, encodes and decodes them, and computes a correction to
// the model.  It never writes the model and never waits.  The engine (engine.h) calls it in production and in
// the simulator.  The calls of one round:
//
//     begin(info, shadow)          -> Plan: payloads to send, arrivals to await
//     encode(info, outgoing, out)     once per payload, when it can be sent
//     arrived(info, arrivals)      -> Plan of the next phase; a plan that awaits nothing ends the round
//     result(info, add)            -> Affine: model = a * model + add
//
// All payloads of a phase are encoded before its arrivals are handed over.  The arrivals come all at once, in
// ascending order of peer, so that floating-point sums are the same in every run.
//
// Rounds may overlap (`synchronization: stale`).  Open rounds have different slots (RoundInfo::slot), by which a
// mixer stores what it needs per round.  They may close in any order.
//
// An asynchronous mixer (MixerTraits::asynchronous) also gets questions: payloads that it does not await, one
// per call of arrived(), which may answer them.  Its shadow changes all the time: it is the last published
// vector plus all corrections so far, applied by the trainer or not.  result() follows every begin(),
// arrived() and encode().
//
// The members may change (view.h).  view() is called between two rounds.  A round that was open when a member
// left ends without that member: arrived() gets fewer arrivals than were awaited, or is not called.
//
// A Mixer belongs to one thread, its engine's.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/ids.h"
#include "base/layout.h"
#include "base/memory.h"
#include "base/result.h"
#include "base/serial.h"
#include "gossip/view.h"
#include "kernels/compressor.h"
#include "topologies/topology.h"
#include "transports/channel.h"

namespace gossamer {

struct RoundInfo {
  Round round = 0;
  PeerId self = 0;
  std::size_t peers = 0;
  const Neighbourhood* edges = nullptr;  // this round's, from the topology
  double learning_rate = 0;              // of the local step before this round
  std::size_t slot = 0;                  // of the open rounds: 0 .. slots-1
  std::uint32_t view = 0;                // the number of the view that holds in it
  bool payload_kept = false;             // see MixerTraits::payload_is_snapshot
};

// A payload that the mixer wants sent: encoded once, delivered to each of `to`.
struct Outgoing {
  std::uint32_t id = 0;    // chosen by the mixer
  Phase phase = 0;         // what the receivers await
  std::uint16_t kind = 0;  // chosen by the mixer, travels in the header
  std::vector<PeerId> to;
};

struct Await {
  PeerId from = 0;
  Phase phase = 0;
  friend auto operator<=>(const Await&, const Await&) = default;
};

struct Plan {
  std::vector<Outgoing> send;
  std::vector<Await> await;
};

// What encode() wrote.
struct Encoded {
  std::size_t used = 0;  // bytes
  CodecId codec = CodecId::none;
  std::uint64_t count = 0;  // elements of the encoded vector
};

// model = a * model + add.  With a = 1 the trainer may change the model during the round; a = 0 replaces the
// model.
struct Affine {
  double a = 1;
  std::optional<double> squared_norm = {};  // of `add`, if the mixer has computed it
};

enum class Exchanges : std::uint8_t { model, gradient };

// A vector of which both ends of an edge hold the same bits.
enum class Replica : std::uint8_t {
  own,     // of this peer's vector
  theirs,  // of the other end's vector
};

// Push-sum: this peer's share of the mass of all models, and the vector that the trainer should hold.
struct Mass {
  double weight = 1;
  std::span<const float> x;
  std::span<const float> expected;
};

struct MixerTraits {
  Exchanges exchanges = Exchanges::model;
  bool asynchronous = false;  // pairs exchange at any time; peers have no common rounds
  bool exactly_once = false;     // payloads are differences, so none may be lost or repeated
  // The mixer sends one payload, a plain copy of the vector.  The engine then uses this payload as the
  // snapshot: it calls encode() right after begin() and keeps the payload until result() or mix()
  // (RoundInfo::payload_kept).  This saves a copy, or two if the vector already lies in a send buffer.
  bool payload_is_snapshot = false;
  bool mixes_in_one_pass = false;  // has mix()
  bool corrects_gradient = false;  // has gradient()
  bool uses_graph = true;          // false: the algorithm has a schedule of its own (all-reduce)
  std::optional<PeerId> server = {};  // the peer whose model is the run's result; the run needs it
};

// Where the next encoded vector of a payload begins, because device codecs read whole words.
constexpr std::size_t aligned(std::size_t size) { return (size + 15) / 16 * 16; }

class Mixer {
 public:
  virtual ~Mixer() = default;

  virtual std::string_view name() const = 0;
  virtual MixerTraits traits() const = 0;
  // The most bytes encode() ever uses.
  virtual std::size_t payload_capacity() const = 0;

  // Called before the first round if all peers start from the same vector, so that replicas can start there
  // too.
  virtual void start(std::span<const float> /*common*/) {}

  // Changes the gradient before the optimizer uses it (tracking, quasi-global momentum).
  virtual void gradient(Stream&, const RoundInfo&, std::span<float> /*gradient*/) {}

  // `shadow` is the published vector.  It stays valid and unchanged until result() of this round; if the
  // payload is kept, only until encode() returns.  Asynchronous: it stays valid for ever and changes with
  // every correction.
  virtual Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> shadow) = 0;

  virtual Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                                 std::span<std::byte> out) = 0;

  // Arrivals come from the network and may be malformed: return an error that says what is wrong; it ends the
  // run.  For a question, info.round is the sender's round.
  virtual Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) = 0;

  // Writes every element of `add`.  Only asynchronous mixers may return no value, which means no correction.
  virtual std::optional<Affine> result(Stream& stream, const RoundInfo& info, std::span<float> add) = 0;

  // Replaces arrived() and result() if the trainer has not changed its vector since publish(): to = vector +
  // correction, in one pass.  `to` may be `vector`.  Returns the squared 2-norm of the correction.  After an
  // error `to` is undefined.
  virtual Result<double> mix(Stream&, const RoundInfo&, std::span<const Arrival> /*arrivals*/,
                             std::span<const float> /*vector*/, std::span<float> /*to*/) {
    return fail(Errc::internal, "this algorithm does not mix in place");
  }

  // From the next round on (asynchronous: at once), `view` holds and `graph` connects its members.  `changed`
  // are the ranks that left, came, or restarted; discard what is stored about their edges.  A newcomer gets
  // its first view before its first round, and no start().
  virtual void view(const View& /*view*/, const Topology& /*graph*/, std::span<const PeerId> /*changed*/) {}

  // For the simulator's checkers: the replica shared with `peer`, as of the last payload encoded (own) or
  // handed over (theirs).  Empty if the algorithm keeps no replicas per edge.
  virtual std::span<const float> replica(PeerId, Replica) const { return {}; }
  // For the simulator's checkers.  No value if the algorithm is not push-sum, or before its first round.
  virtual std::optional<Mass> mass() const { return std::nullopt; }

  // Saves and restores the state that a restart needs.
  virtual void save(Writer&) const {}
  virtual Result<> load(Reader&) { return {}; }
};

}  // namespace gossamer
