// A Mixer implements a gossip algorithm, in which each training process (a *peer*) repeatedly combines its
// values with those of its neighbours in a graph. The mixer decides which messages (*payloads*) to exchange,
// encodes and decodes them, and computes the result. It does no I/O: its caller, the Engine (engine.h), sends
// and receives the payloads.
//
// The training loop (the *trainer*) *publishes* a vector, which is its model or its gradient. That opens a
// *round*. The input of the round is the *snapshot*, the published values, and its output is a *correction*
// to the trainer's vector. A round consists of *phases*. In each, the peer sends some payloads and awaits
// others, as listed in a Plan.
//
// With a *synchronous* algorithm, all peers run the same numbered rounds. After start(), the engine makes the
// following calls in each round (some arguments are omitted):
//
//   plan = mixer.begin(info, snapshot);
//   while (true) {
//     for (const Outgoing& what : plan.send) mixer.encode(info, what, out);  // in any order
//     if (plan.await.empty() && !plan.continues) break;
//     plan = mixer.arrived(info, arrivals);  // once the awaited payloads have arrived
//   }
//   affine = mixer.result(info, add);  // the correction: vector = affine->a * vector + add
//
// A round runs either *in place*, on the vector of a trainer that waits for it, or is *delayed*: it works on
// a copy while training continues. If EngineSetup::max_open_rounds is greater than 1, the calls of several
// rounds are interleaved, and the rounds may finish in any order.
//
// Hops. A Topology is a sequence of graphs, and a *hop* is an exchange on one of them. If a round has several
// hops, the mixer plans them as successive phases. With EngineSetup::blocking_hops, the first hops run in
// place and the others are delayed. The engine then makes the calls above once for each of the two parts.
//
// Asynchronous algorithms. Each peer numbers its own rounds, and the calls differ as follows:
//
//   - A payload that no plan awaits is a *request*. It is passed to arrived() on its own, even if no round
//     is open. The returned Plan::send lists the replies; the rest of that plan is ignored.
//   - result() is called after every begin(), and after every successful encode() and arrived().
//   - With MixerTraits::mixes_in_one_pass, mix() on the snapshot replaces both arrived() and result().
//   - A round may begin while earlier ones still wait for slow peers. Its outgoing edges omit those peers.
//
// Membership. A peer is identified by its *rank*, a PeerId. A *view* (view.h) lists the ranks that take part
// (the *members*) and the broken links between them. If a member leaves or becomes unreachable during a
// round, the engine removes it from the round's edges and from the current plan. A planned encode() or
// arrived() call may therefore never happen.
//
// Memory. Vectors and payloads are in the memory of the Stream, which runs the mixer's computations
// (*kernels*) on the host or on a GPU. Kernels may still be running when a method returns.
//
// Errors. An error from encode(), arrived() or mix() is returned by Engine::step() and ends the run.
//
// Threading. A mixer has no thread or clock of its own. It is not thread-safe.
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
#include "base/state_archive.h"
#include "base/vector_view.h"
#include "gossip/view.h"
#include "kernels/compressor.h"
#include "topologies/topology.h"
#include "transports/channel.h"

namespace gossamer {

// Describes the round that a call belongs to. For a request and its replies, only `round`, `self`, `peers`,
// `view`, `chunk` and `squared_norm` are set, and `round` is the requester's. See also Mixer::gradient().
struct RoundInfo {
  Round round = 0;
  PeerId self = 0;
  std::size_t peers = 0;  // the number of ranks, including those that are not members
  // This peer's edges and their weights in the first hop that begin() starts. Does not advance with the hops.
  const Neighbourhood* edges = nullptr;
  double learning_rate = 0;  // of the training step that published the vector
  // An index for the mixer's per-round state, unique among open rounds. It is less than
  // EngineSetup::max_open_rounds if the algorithm is synchronous, and may be larger otherwise.
  std::size_t slot = 0;
  std::uint32_t view = 0;                          // View::number of the round's view
  std::uint32_t chunk = 0;                         // index into Mixer::chunks(); 0 if that is empty
  std::span<const Neighbourhood> later_hops = {};  // the edges of the other hops that begin() starts
  Phase first_hop = 0;                             // the position of `edges` among all hops of the round
  // An accumulator for the squared 2-norm of the correction, in the stream's memory; may be null. If a kernel
  // adds the norm there (kernels/vector.h), the mixer need not wait for a GPU to return it.
  double* squared_norm = nullptr;
  // Set if EngineSetup::lends_snapshots is true, which saves memory by using one buffer for the snapshot and
  // the correction. This is that buffer, and it may contain bf16 tensors. The last arrived() must overwrite
  // it with the correction, and result() must set Affine::norm_accumulated. The vectors passed to begin() and
  // result() are this same memory if it is one fp32 array, and are empty otherwise.
  std::optional<VectorView> lent_snapshot = {};
  // Set if that buffer is the trainer's vector itself. The last mix() must then overwrite it with the mixed
  // values, and gets no vector of its own. This is the counter with which to round them; see write_view().
  std::optional<std::uint64_t> lent_in_place = {};
};

// A payload that is encoded once and sent to every peer in `to`.
struct Outgoing {
  std::uint32_t id = 0;    // lets the mixer recognize the payload in encode(); not sent
  Phase phase = 0;         // matched against the receivers' Await::phase
  std::uint16_t kind = 0;  // defined by the mixer; receivers find it in Arrival::header
  std::vector<PeerId> to;
  // For mixers with hops: the position of this one among all hops of the round. See Channels::send().
  std::optional<std::uint32_t> hop = {};
};

// Identifies a payload of the same round and chunk that the engine waits for before it calls arrived().
struct Await {
  PeerId from = 0;
  Phase phase = 0;
  friend auto operator<=>(const Await&, const Await&) = default;
};

// The communication of one phase.
struct Plan {
  std::vector<Outgoing> send;
  std::vector<Await> await;
  // If true, arrived() is called even if `await` is empty, or becomes empty because the senders leave. If
  // false, the round ends in those cases once its payloads have been sent.
  bool continues = false;
  // Optional, and only for showing progress: about how many bytes the chunk will receive in this and all
  // later phases. Only the first plan needs it. With 0, the engine judges by other chunks and rounds.
  std::uint64_t expected_bytes = 0;
};

// Describes the output of encode(). Receivers find these values in Arrival::header.
struct Encoded {
  std::size_t used = 0;           // the number of bytes written
  CodecId codec = CodecId::none;  // the compression format
  std::uint64_t count = 0;        // the number of elements of the vector that was encoded
};

// Describes the correction `vector = a * vector + add`, where `add` is written by Mixer::result(). With a =
// 1, it preserves the changes that the trainer has made since the snapshot; a = 0 replaces the vector.
//
// The engine records the size of each correction. It measures `add` itself unless the mixer reports the
// squared 2-norm in one of the two ways below.
struct Affine {
  double a = 1;
  std::optional<double> squared_norm = {};  // the squared norm, if the mixer has computed it
  bool norm_accumulated = false;            // the mixer has added it to *RoundInfo::squared_norm instead
};

// Which vector the trainer publishes.
enum class Exchanges : std::uint8_t { model, gradient };

// A *replica* is an approximation of a peer's vector, of which that peer and a neighbour keep bitwise
// identical copies. This enum selects one of the two replicas of an edge. Checkpoints store its numbers.
enum class Replica : std::uint8_t {
  own,     // replica of this peer's vector
  theirs,  // replica of the neighbour's vector
};

// The state of a *push-sum* algorithm, in which each peer sends shares of a vector `x` and of a weight to its
// neighbours, and uses x / weight as its model.
struct Mass {
  double weight = 1;
  std::span<const float> x;
  // The last snapshot plus the corrections since. The next snapshot differs from it by the trainer's updates.
  std::span<const float> expected;
};

// The properties of an algorithm that determine how it must be called.
struct MixerTraits {
  Exchanges exchanges = Exchanges::model;
  bool asynchronous = false;       // each peer numbers its own rounds and serves requests
  bool mixes_in_one_pass = false;  // implements mix()
  bool corrects_gradient = false;  // implements gradient()
  // False if the mixer may exchange with peers that are not its neighbours in the topology, as all-reduce
  // does.
  bool uses_graph = true;
  // Models travel both ways along every edge, whose direction only says who starts the exchange.
  bool two_way_edges = false;
  // If set, the rank of a central peer (a parameter server) whose model is the result of the run.
  std::optional<PeerId> server = {};
  std::uint32_t hops = 1;  // the number of hops per round
};

// Rounds `size` up to a multiple of 16. Use it for the offset of an encoded vector within a payload, because
// GPU codecs need aligned addresses.
constexpr std::size_t aligned(std::size_t size) { return (size + 15) / 16 * 16; }

class OuterOptimizer;

class Mixer {
 public:
  virtual ~Mixer() = default;

  virtual std::string_view name() const = 0;
  virtual MixerTraits traits() const = 0;
  // Returns an upper bound on the number of bytes that one encode() call writes.
  virtual std::size_t payload_capacity() const = 0;

  // Returns the *chunks*, the ranges of the vector that are exchanged independently, or an empty span if the
  // vector is not split. The engine makes the calls of a round separately for each chunk, and passes only
  // that chunk's elements. Algorithms do not override this; chunked_mixer.h combines one mixer per chunk.
  virtual std::span<const Bucket> chunks() const { return {}; }

  // Initializes state that peers must agree on, such as replicas. `common` is the same on all peers: it is
  // their model, or the mean of their models if these differ. The mixer must not keep the span. Called before
  // the mixer's first round, possibly more than once. May be omitted if the algorithm has no state.
  virtual void start(std::span<const float> /*common*/) {}
  // Called instead of start() if EngineSetup::lends_snapshots is true and `common` is not one fp32 array. The
  // default implementation aborts.
  virtual void start_from_segments(VectorView /*common*/) {
    GOSSAMER_CHECK(false, "this mixer needs an fp32 array");
  }

  // Lets the algorithm read and modify the gradient of a training step before the optimizer uses it. Only
  // RoundInfo::learning_rate and RoundInfo::round, the number of the next round, are set.
  virtual void gradient(Stream&, const RoundInfo&, std::span<float> /*gradient*/) {}

  // Starts a round and returns the plan of its first phase.
  //
  // A synchronous mixer may keep `snapshot` and read it in this round's calls, up to and including result().
  // It has the same values in each call, unless the mixer overwrites them through mix() or
  // RoundInfo::lent_snapshot. However, if the vector must be converted to fp32, the engine may first pass a
  // placeholder with undefined contents. It then calls begin() again with the real snapshot before the
  // round's other calls, and ignores the second plan. To support such vectors, begin() must be repeatable and
  // must not read the values.
  //
  // For an asynchronous mixer, `snapshot` stays valid after the round, and always holds the last published
  // vector plus all corrections since. To let the mixer serve requests before its first round, the engine may
  // make one extra call in which *info.edges is empty. It ignores the plan of that call.
  virtual Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) = 0;

  // Writes the payload `what`, an element of Plan::send, to `out`, which has at least payload_capacity()
  // bytes. Called once a receiver can accept the payload. Returns an error if, for example, the codec cannot
  // represent a value.
  virtual Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                                 std::span<std::byte> out) = 0;

  // Processes the payloads of a phase and returns the plan of the next one. An empty plan ends the round.
  //
  // `arrivals` is sorted by sender, so that floating-point sums are reproducible. It omits senders that were
  // removed from the round, and up to EngineSetup::backup_workers late ones. The bytes stay valid only for
  // this call and the kernels that it enqueues. They are untrusted: return an error if they are malformed.
  virtual Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) = 0;

  // Returns the round's correction and writes every element of `add`, unless RoundInfo::lent_snapshot already
  // holds it. An asynchronous mixer returns the correction since the previous call, or nullopt if there is
  // none. A synchronous mixer must return a value, even if arrived() was never called.
  virtual std::optional<Affine> result(Stream& stream, const RoundInfo& info, std::span<float> add) = 0;

  // Called instead of arrived() for hops that run in place, if MixerTraits::mixes_in_one_pass is true. Adds
  // the correction of this phase directly to `vector`, which is the memory of the snapshot, and its squared
  // 2-norm to *RoundInfo::squared_norm. Returns the next plan. After an error, `vector` is undefined.
  //
  // If mix() returns an empty plan, result() is not called. It is still called if the round ends in another
  // way, for example because there is no sender to wait for.
  virtual Result<Plan> mix(Stream&, const RoundInfo&, std::span<const Arrival> /*arrivals*/,
                           std::span<float> /*vector*/) {
    return fail(Errc::internal, "this algorithm does not mix in place");
  }

  // Switches to a new view, whose members are connected by `graph`. The mixer must discard the state that it
  // shares with `changed`, the ranks that left, joined, restarted or became unreachable.
  //
  // A synchronous mixer gets this call before the view's first round, when no round is open. An asynchronous
  // one gets it immediately, even during a round. A peer that joins a run in progress gets it instead of
  // start(), with all ranks in `changed`.
  virtual void view(const View& /*view*/, const Topology& /*graph*/, std::span<const PeerId> /*changed*/) {}

  // For tests. Returns the replica shared with the given peer, as of the last payload encoded (Replica::own)
  // or received (Replica::theirs). Returns an empty span if there is no such replica.
  virtual std::span<const float> replica(PeerId, Replica) const { return {}; }
  // For tests. Returns the push-sum state, or nullopt if the mixer exposes none. There is none until the
  // first round of the current view has begun.
  virtual std::optional<Mass> mass() const { return std::nullopt; }

  // Returns the mixer's *outer optimizer*, which takes one step of SGD with momentum per round
  // (outer_optimizer.h), or null if it has none. The mixer retains ownership.
  virtual OuterOptimizer* outer_optimizer() { return nullptr; }

  // Writes the algorithm's state for a checkpoint, as records that mixers/mixer_state.proto describes.
  // REQUIRES: no round is open.
  virtual void save(const StateWriter&) const {}
  // Restores the state that save() wrote with the same configuration. Called before the first round, and
  // possibly after start(). Returns an error if the data is invalid; the state may then be partly
  // overwritten.
  virtual Result<> load(const StateReader&) { return {}; }
};

}  // namespace gossamer
