// The list of gossip algorithms: names, requirements and factories.
//
// To add an algorithm, write a file in gossip/mixers/ that ends with its Algorithm, and add its name to the
// list in gossip/mixers/meson.build.
#pragma once

#include <limits>
#include <memory>
#include <span>
#include <string>
#include <string_view>

#include "base/layout.h"
#include "base/result.h"
#include "gossip/mixer.h"
#include "kernels/compressor.h"
#include "topologies/topology.h"

namespace gossamer {

// CHOCO-SGD's two forms; see mixers/choco.cc.
enum class ReplicaForm : std::uint8_t { automatic, per_edge, aggregate };

struct MixerSetup {
  PeerId self = 0;
  std::size_t peers = 0;
  const Layout* layout = nullptr;          // of the vector exchanged; outlives the mixer
  const Topology* topology = nullptr;      // outlives the mixer
  const Compressor* compressor = nullptr;  // outlives the mixer
  // Where vectors and payloads lie.  Outlives the mixer; null: the host.
  Stream* stream = nullptr;
  double step_size = 1;  // CHOCO's gamma
  ReplicaForm replicas = ReplicaForm::automatic;
  bool verify_replicas = false;  // send a hash of each replica along, and compare
  bool elastic = false;          // members may leave and come
  std::size_t max_open_rounds = 1;   // rounds that may be under way at once: 1 + synchronization.stale
  // Payloads that a round may go on without.
  std::size_t backup_workers = 0;
  double momentum = 0.9;  // qg-dsgdm's beta and mu; decentlam's beta; motef's 1 - lambda
  double clip = std::numeric_limits<double>::infinity();  // clipped-gossip's tau: a distance between models
  double bound = 16;                                      // moniqua's theta: how far models may be apart
  std::size_t rank = 1;                                   // power-gossip: columns of each basis
  std::size_t power_iterations = 1;                       // power-gossip: phases of a round
  std::uint64_t seed = 1;
};

// What an algorithm requires of the mixing matrix W, from the weakest to the strongest.
enum class Weights : std::uint8_t {
  any,        // does not use W
  columns,    // columns sum to 1: what a peer keeps and what it sends
  doubly,     // rows and columns sum to 1
  symmetric,  // doubly, with the same weight in both directions of every edge
};

// What an algorithm requires of the graph.
enum class Shape : std::uint8_t {
  any,
  fixed,         // the same in every round
  tree,          // fixed, undirected, no cycle
  star,          // a tree with a hub
  power_of_two,  // any graph, of 2^k peers
};

struct Algorithm {
  std::string_view name;     // as run files write it
  std::string_view summary;  // one sentence
  std::string_view source;   // the paper
  Exchanges exchanges = Exchanges::model;
  Weights weights = Weights::any;
  Shape shape = Shape::any;
  bool keeps_mean = false;      // the corrections of a round sum to zero over all peers
  bool asynchronous = false;    // peers never wait for each other: synchronization: async
  bool rounds_overlap = false;  // supports synchronization: stale
  // Supports synchronization.backup_workers: nothing counts on a payload that is missing.
  bool drops_late = false;
  bool lossy_codecs = false;  // supports all codecs; otherwise only none, fp16, bf16 and `codecs`
  std::span<const CodecId> codecs = {};
  bool fp32_only = false;   // supports only the codec none
  bool elastic = false;        // peers may leave and come while it runs
  bool needs_full_vector = false;  // needs the whole vector at once, so no overlap: layerwise
  bool own_momentum = false;   // has its own momentum: needs optimizer: sgd without momentum
  bool step_size = false;      // moves towards its neighbours by MixerSetup::step_size
  Result<std::unique_ptr<Mixer>> (*make)(const MixerSetup&) = nullptr;
};

std::span<const Algorithm> algorithms();

// Null if there is no such algorithm.
const Algorithm* find_algorithm(std::string_view name);

// Checks that algorithm, topology and codec fit together (requirements.h), then makes the mixer.
// Errors: invalid_argument with the reason and the nearest choice that works.
Result<std::unique_ptr<Mixer>> make_mixer(std::string_view algorithm, const MixerSetup& setup);

}  // namespace gossamer
