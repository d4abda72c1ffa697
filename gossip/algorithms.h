// Registry of gossip algorithms: names, requirements, options, presets and factories.
//
// To add an algorithm, create a file in gossip/mixers/ that defines NAME_algorithm(), and add NAME to
// gossip/mixers/meson.build. Other code reads the properties that it declares, and never compares its name.
#pragma once

#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>

#include "base/layout.h"
#include "base/result.h"
#include "gossip/algorithm_option.h"
#include "gossip/conflict.h"
#include "gossip/mixer.h"
#include "gossip/outer_options.h"
#include "gossip/scratch.h"
#include "kernels/compressor.h"
#include "topologies/topology.h"
#include "topologies/topology_spec.h"

namespace gossamer {

// What a mixer needs to know about its peer, its vector and the run.
struct MixerSetup {
  PeerId self = 0;
  std::size_t peers = 0;
  const Layout* layout = nullptr;          // layout of the exchanged vector; must outlive the mixer
  const Topology* topology = nullptr;      // must outlive the mixer
  const Compressor* compressor = nullptr;  // must outlive the mixer
  // Determines where vectors and payloads are stored (null: host memory). Must outlive the mixer.
  Stream* stream = nullptr;
  AlgorithmSettings options = {};   // read them through the algorithm's AlgorithmOption constants
  bool verify_replicas = false;     // for tests: compare per-edge replicas, if there are any, by their hashes
  bool edge_replicas = false;       // for tests: keep per-edge replicas even if an aggregate would do
  bool elastic = false;             // membership may change
  bool shares_hosts = false;        // see reduces_on_ring()
  std::size_t max_open_rounds = 1;  // rounds in flight: 1 + synchronization.stale
  // Number of payloads that may be missing when a round completes.
  std::size_t backup_workers = 0;
  std::uint64_t seed = 1;
  CompressionOptions compression = {};  // the settings of `compressor`
  OuterOptions outer = {};
  // The trainer does not modify its vector between publish() and apply(), so a result may overwrite it.
  bool trainer_waits = false;
  // Share one pool among all mixers that use the same stream.
  std::shared_ptr<ScratchPool> pool = std::make_shared<ScratchPool>();

  // Returns a temporary with the size of the layout.
  Scratch scratch() const { return {pool, stream, layout->size()}; }
};

// What an algorithm requires of the mixing matrix W, from the weakest to the strongest.
enum class Weights : std::uint8_t {
  any,        // does not use W
  columns,    // column stochastic: each peer's self weight and outgoing weights sum to 1
  rows,       // row stochastic: its self weight and incoming weights do
  doubly,     // doubly stochastic: rows and columns sum to 1
  symmetric,  // doubly stochastic, with the same weight in both directions of every edge
};

// What an algorithm requires of the graph.
enum class Shape : std::uint8_t {
  any,
  fixed,         // the same in every round
  tree,          // fixed, undirected, no cycle
  star,          // one central peer connected to all others
  power_of_two,  // any graph with 2^k peers
};

// The settings that a config gets unless it overrides them.
struct Preset {
  std::string_view family = {};  // graph family; empty selects the simplest one of the required shape
  WeightRule weights = WeightRule::standard;
  CompressionOptions compression = {};
  std::uint32_t local_steps = 1;
  OuterOptions outer = {};
  std::uint64_t exact_steps = 0;
  bool adapts_to_peers = false;  // the hops and the overlap depend on the number of peers
  // The most fragments that a run chooses by itself. AD-PSGD and CHOCO-SGD lose much more quality with 16
  // than with 8.
  std::uint32_t max_planned_fragments = 1;
};

// The length of the exact start in tuned presets. Each of its steps sends as much as 15 to 30 gossip steps of
// the default, so it is as short as the model quality allows.
inline constexpr std::uint64_t kTunedExactSteps = 25;

// How an algorithm communicates in a particular run. Buffers are planned from this before any mixer exists.
struct TrafficPlan {
  enum class Pattern : std::uint8_t {
    graph,       // along the edges of the topology
    ring,        // one slice per peer circles a ring
    direct,      // DirectAllReduce
    all_gather,  // each peer sends its vector to all others
    hypercube,   // log2(peers) partners in turn
  };
  Pattern pattern = Pattern::graph;
  std::uint32_t hops = 1;          // as in MixerTraits
  bool converts_state = false;     // the state is not stored in fp32, so a round needs temporaries for it
  bool keeps_own_payload = false;  // a chunk holds what it has sent until its neighbours' payloads arrive
  bool borrows_snapshot = false;   // supports EngineSetup::lends_snapshots, and then holds only payloads
  // A chunk that waits for the network holds no fp32 temporary, so its size can follow that of its payloads.
  bool holds_only_payloads = false;
  // If set, returns the size in bytes of a usual payload, which is then less than the codec's capacity.
  std::size_t (*usual_payload)(const Layout&) = nullptr;
  // For an algorithm that compresses by itself: a codec whose payloads have the same size.
  std::optional<CompressionOptions> equivalent_codec = {};
};

// Describes an algorithm: what it requires of a run, what it supports, and how to create its Mixer.
struct Algorithm {
  std::string_view name;     // as written in config files
  std::string_view summary;  // one sentence
  std::string_view source;   // the paper
  Exchanges exchanges = Exchanges::model;
  Weights weights = Weights::any;
  Shape shape = Shape::any;
  bool keeps_mean = false;      // the corrections of a round sum to zero if W is doubly stochastic
  bool asynchronous = false;    // requires synchronization: async
  bool only_pushes = false;     // its asynchronous payloads get no reply
  bool rounds_overlap = false;  // supports synchronization: stale
  // Tolerates dropped payloads, and therefore supports synchronization.backup_workers.
  bool drops_late = false;
  bool lossy_codecs = false;  // supports all codecs; otherwise only none, fp16, bf16 and `codecs`
  std::span<const CodecId> codecs = {};
  bool fp32_only = false;            // supports only the codec none
  bool elastic = false;              // supports membership changes
  bool needs_full_vector = false;    // cannot be split into buckets
  bool needs_full_tensors = false;   // cannot be split into chunks
  bool own_momentum = false;         // requires optimizer: sgd without momentum
  bool uses_graph = true;            // false if it never reads the topology
  bool two_way_edges = false;        // see MixerTraits
  bool unbiased_codec = false;       // always uses the unbiased variant of a codec
  bool propagates_overflow = false;  // a non-finite input makes the result non-finite, with every codec
  bool memory_bound = false;         // without a codec, a round is one pass over the neighbours' payloads
  bool looks_ahead = false;          // supports mixing.lookahead (lookahead.h)
  // The algorithm has state, but can still mix 16-bit or scattered tensors without an fp32 copy of the model.
  // Its begin() must only record the snapshot. It quantizes its state in the blocks of the preset's codec, so
  // chunks must not split those blocks.
  bool reads_segments = false;
  // Applies MixerSetup::outer itself instead of being wrapped, and supports synchronization.fragments.
  bool own_outer_optimizer = false;
  // Its first round relies on all peers having the same model, for example as the value of their replicas.
  bool needs_common_start = false;
  std::span<const AlgorithmOption> options = {};
  Preset preset = {};                // as published
  std::optional<Preset> tuned = {};  // for `preset: tuned`
  // May read the topology, `options` and `compression`, but not the compressor or the layout.
  TrafficPlan (*traffic)(const MixerSetup&) = [](const MixerSetup&) { return TrafficPlan{}; };
  // For memory estimates: persistent state, in multiples of the fp32 model, and vectors per payload.
  double state_vectors = 0;
  double (*graph_state_vectors)(const MixerSetup&) = nullptr;  // additional state that depends on the graph
  std::size_t payload_vectors = 1;
  // Optional: checks requirements that the fields above cannot express. It runs after those are met.
  std::optional<Conflict> (*find_conflict)(const MixerSetup&) = nullptr;
  Result<std::unique_ptr<Mixer>> (*make)(const MixerSetup&) = nullptr;

  // Returns null if the algorithm has no such option.
  const AlgorithmOption* find_option(std::string_view option) const;
};

// Whether the codec loses more than rounding to 16 bits does.
bool is_lossy(CodecId codec);
// Whether every peer is known to be a neighbour of all others in every round.
bool is_complete(const Topology& topology);

// The algorithm that leaves all mixing to the training script. find_algorithm() knows it, but algorithms()
// lists only those that mix.
inline constexpr std::string_view kCustomAlgorithm = "custom";

std::span<const Algorithm> algorithms();

// Adds an algorithm that is defined outside gossip/mixers/. Call it at the start of the program, because it
// invalidates the results of algorithms() and find_algorithm().
void register_algorithm(const Algorithm& algorithm);

// Returns null if no algorithm has this name.
const Algorithm* find_algorithm(std::string_view name);

// Creates a mixer. Fails with not_found for an unknown algorithm, and with invalid_argument if the algorithm
// does not support the options, topology, codec or synchronization mode (requirements.h).
Result<std::unique_ptr<Mixer>> make_mixer(std::string_view algorithm, const MixerSetup& setup);

}  // namespace gossamer
