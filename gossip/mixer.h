// Interface of a gossip algorithm. Mixers do no I/O and have no clock or thread.
//
// A mixer decides which payloads travel along which edges, encodes and decodes them, and computes a
// correction to the model. A round starts from a *snapshot* of the model, and consists of one or more
// *phases*, in each of which the peer sends some payloads and awaits others. The engine (engine.h) moves the
// payloads, and makes these calls in each round:
//
//   begin(info, snapshot)        -> Plan: payloads to send and to await
//   encode(info, outgoing, out)     once per payload, when it can be sent
//   arrived(info, arrivals)      -> Plan for the next phase; the round ends if it awaits nothing
//   result(info, add)            -> Affine: model = a * model + add
//
// All vectors and payloads are in the memory of the Stream, on which the mixer enqueues its kernels.
//
// A round may repeat its exchange on several graphs, once per *hop*. If the trainer waits for the first hops
// and overlaps the others with its computation, each of these two parts has its own begin() and result().
//
// All payloads of a phase are encoded before arrived() is called. Arrivals are passed together, sorted by
// sender, so floating-point sums are reproducible.
//
// With `synchronization: stale`, rounds overlap and may close in any order. Index per-round state by
// RoundInfo::slot.
//
// An asynchronous mixer also receives requests: unsolicited payloads, one per arrived() call, to which it may
// reply. Its snapshot is the last published vector plus all corrections since. result() is called after every
// begin(), arrived() and encode(). A round may begin while earlier ones still wait for their partners, which
// its edges then leave out.
//
// view() reports membership changes between rounds. If a member leaves during a round, arrived() receives
// fewer payloads than planned or is not called.
//
// Not thread-safe.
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
#include "base/vector_view.h"
#include "gossip/view.h"
#include "kernels/compressor.h"
#include "topologies/topology.h"
#include "transports/channel.h"

namespace gossamer {

struct RoundInfo {
  Round round = 0;
  PeerId self = 0;
  std::size_t peers = 0;
  const Neighbourhood* edges = nullptr;            // this round's edges and weights
  double learning_rate = 0;                        // used in the preceding local step
  std::size_t slot = 0;                            // unique among open rounds; less than max_open_rounds
  std::uint32_t view = 0;                          // number of the view that the round belongs to
  std::uint32_t chunk = 0;                         // index into Mixer::chunks()
  std::span<const Neighbourhood> later_hops = {};  // the edges of the hops that follow `edges`
  Phase first_hop = 0;                             // the position of `edges` among the hops of the round
  // An accumulator for the squared 2-norm of the correction, in the stream's memory; may be null. If a kernel
  // adds the norm there (kernels/vector.h), the mixer need not wait for a device to return it.
  double* squared_norm = nullptr;
  // Set with EngineSetup::lends_snapshots. It is the snapshot as the engine stores it, and the last arrived()
  // must overwrite it with the correction. The vectors passed to begin() and result() are then that same
  // memory, or are empty if it is not one fp32 array.
  std::optional<VectorView> lent_snapshot = {};
};

// A payload that is encoded once and sent to every peer in `to`.
struct Outgoing {
  std::uint32_t id = 0;    // chosen by the mixer
  Phase phase = 0;         // matched against the receivers' Await::phase
  std::uint16_t kind = 0;  // chosen by the mixer and sent in the header
  std::vector<PeerId> to;
};

// A payload that must arrive before the phase can be mixed.
struct Await {
  PeerId from = 0;
  Phase phase = 0;
  friend auto operator<=>(const Await&, const Await&) = default;
};

// The communication of one phase.
struct Plan {
  std::vector<Outgoing> send;
  std::vector<Await> await;
  bool continues = false;  // call arrived() even if there are no senders, or all of them leave
};

// Describes the output of encode().
struct Encoded {
  std::size_t used = 0;  // bytes
  CodecId codec = CodecId::none;
  std::uint64_t count = 0;  // elements of the encoded vector
};

// model = a * model + add. With a = 1 the trainer may change the model during the round; a = 0 replaces the
// model.
struct Affine {
  double a = 1;
  std::optional<double> squared_norm = {};  // of `add`, if the mixer has computed it
  bool norm_accumulated = false;  // the mixer has added that norm to RoundInfo::squared_norm instead
};

enum class Exchanges : std::uint8_t { model, gradient };

// A vector that is bitwise identical at both ends of an edge.
enum class Replica : std::uint8_t {
  own,     // replica of this peer's vector
  theirs,  // replica of the neighbour's vector
};

// Push-sum state: weight, numerator, and the model that the trainer should hold.
struct Mass {
  double weight = 1;
  std::span<const float> x;
  std::span<const float> expected;
};

struct MixerTraits {
  Exchanges exchanges = Exchanges::model;
  bool asynchronous = false;          // peers do not share rounds
  bool mixes_in_one_pass = false;     // implements mix()
  bool corrects_gradient = false;     // implements gradient()
  bool uses_graph = true;             // false if the algorithm has its own schedule (all-reduce)
  std::optional<PeerId> server = {};  // the parameter server, whose model is the result of the run
  std::uint32_t hops = 1;             // number of consecutive graphs of the schedule that one round uses
};

// Rounds up the offset of an encoded vector within a payload. Device codecs need aligned loads.
constexpr std::size_t aligned(std::size_t size) { return (size + 15) / 16 * 16; }

class OuterOptimizer;

class Mixer {
 public:
  virtual ~Mixer() = default;

  virtual std::string_view name() const = 0;
  virtual MixerTraits traits() const = 0;
  // Upper bound on the bytes that encode() writes.
  virtual std::size_t payload_capacity() const = 0;

  // The ranges that are exchanged independently; empty if the vector is not split. The calls of a round then
  // apply to one chunk each. Algorithms do not override this; see chunked_mixer.h.
  virtual std::span<const Bucket> chunks() const { return {}; }

  // Called before the first round if all peers start from the same vector. Used to initialize replicas.
  virtual void start(std::span<const float> /*common*/) {}
  // With EngineSetup::lends_snapshots, replaces start() for a vector that is not one fp32 array.
  virtual void start_from_segments(VectorView /*common*/) {
    GOSSAMER_CHECK(false, "this mixer needs an fp32 array");
  }

  // Changes the gradient before the optimizer uses it (tracking, quasi-global momentum).
  virtual void gradient(Stream&, const RoundInfo&, std::span<float> /*gradient*/) {}

  // Starts a round. `snapshot` is the published vector. It holds the same values in every call up to this
  // round's result(). For asynchronous mixers it stays valid and changes with every correction.
  // These may also get one call without edges before the first round, whose plan is ignored.
  virtual Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) = 0;

  // Writes the payload `what` of the current plan to `out`, which has at least payload_capacity() bytes. An
  // error, such as a value that the codec cannot represent, ends the run.
  virtual Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                                 std::span<std::byte> out) = 0;

  // Mixes the payloads of a phase, and plans the next phase. Arrivals are untrusted: if one is malformed,
  // return an error, which ends the run. For an asynchronous request, info.round is the sender's round.
  virtual Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) = 0;

  // Returns the round's correction, and writes every element of `add`. Only asynchronous mixers may return no
  // value, which means no correction.
  virtual std::optional<Affine> result(Stream& stream, const RoundInfo& info, std::span<float> add) = 0;

  // Optional fusion of arrived() and result(), used if the snapshot is the trainer's vector. Adds the
  // correction of this phase to `vector`, and its squared 2-norm to info.squared_norm. The round ends with an
  // empty plan. After an error `vector` is undefined.
  virtual Result<Plan> mix(Stream&, const RoundInfo&, std::span<const Arrival> /*arrivals*/,
                           std::span<float> /*vector*/) {
    return fail(Errc::internal, "this algorithm does not mix in place");
  }

  // Applies a membership change from the next round on (immediately if asynchronous). `graph` connects the
  // members. Discard per-edge state for `changed`, the ranks that left, joined, restarted or became
  // unreachable. A joining peer gets this call instead of start().
  virtual void view(const View& /*view*/, const Topology& /*graph*/, std::span<const PeerId> /*changed*/) {}

  // For the simulator's checkers: the replica shared with `peer`, as of the last payload encoded (own) or
  // received (theirs). Empty if the algorithm keeps no per-edge replicas.
  virtual std::span<const float> replica(PeerId, Replica) const { return {}; }
  // For the simulator's checkers. No value if the algorithm is not push-sum, or before its first round.
  virtual std::optional<Mass> mass() const { return std::nullopt; }

  // The mixer's outer optimizer, if it has one.
  virtual OuterOptimizer* outer_optimizer() { return nullptr; }

  // Save and restore the algorithm state for checkpoints.
  virtual void save(Writer&) const {}
  virtual Result<> load(Reader&) { return {}; }
};

}  // namespace gossamer
