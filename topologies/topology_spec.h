// The contents of a topology file as plain data: peers, graphs and weight rule. See load_topology(),
// make_topology() and to_yaml().
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "topologies/topology.h"

namespace gossamer {

// How W is computed from the graph. d_i is the degree of peer i.
enum class WeightRule : std::uint8_t {
  standard,       // metropolis for undirected edges, uniform for directed ones
  metropolis,     // 1 / (1 + max(d_i, d_j)): symmetric and doubly stochastic; needs undirected edges
  uniform,        // 1 / (1 + out-degree of the sender): column stochastic
  max_degree,     // 1 / (1 + largest degree of the graph): the same for every edge; needs undirected edges
  lazy,           // (I + W) / 2 of the standard rule: no eigenvalue below 0
  best_constant,  // I - a L for the Laplacian L and the optimal a; self weights may be <= 0; undirected only
  // These two keep given weights, and choose the omitted self weights so that each row or column sums to 1.
  row_stochastic,     // 1 / (1 + in-degree of the receiver); also permits averaging that shifts the mean
  column_stochastic,  // 1 / (1 + out-degree of the sender)
  given,              // `weights: explicit` in files: each edge is [from, to, weight]
};

std::string_view name(WeightRule rule);
std::optional<WeightRule> weight_rule(std::string_view name);

struct PeerSpec {
  std::string name;
  std::string host;                    // where the peer runs, as [user@]host; empty allows any host
  std::uint16_t port = 0;              // on which it listens; 0 selects a free port
  std::vector<std::string> gpus = {};  // one per process, as in CUDA_VISIBLE_DEVICES; empty if not assigned
  std::map<std::string, std::string> env = {};  // variables of its processes
  std::optional<double> share = {};             // of each step's micro-batches, relative to the other peers
  // The name is a label such as n1.example.org, and the file does not say whether that is also the host.
  bool name_may_be_host = false;

  // Whether anything but the name is set.
  bool is_placed() const { return !host.empty() || port != 0 || !gpus.empty() || !env.empty() || share; }
  friend bool operator==(const PeerSpec&, const PeerSpec&) = default;
};

// The name that a listed peer gets if its file gives it none.
std::string default_peer_name(PeerId rank);

// How messages refer to a peer: by the name that its file gives it, and otherwise by its rank.
std::string peer_label(std::span<const PeerSpec> members, PeerId rank);

struct EdgeSpec {
  PeerId from = 0;
  PeerId to = 0;
  std::optional<double> weight;  // W[to][from], and W[from][to] when undirected
  friend bool operator==(const EdgeSpec&, const EdgeSpec&) = default;
};

// A family's options, each stored as a list of numbers: {0} or {1} for a flag, one element for a scalar, and
// several for a shape or hops. Family::options declares the valid keys.
using FamilyOptions = std::map<std::string, std::vector<double>, std::less<>>;

// One entry of a schedule: an edge list or a family, which may itself be time-varying.
struct GraphSpec {
  std::string family;  // empty if the graph is given by `edges`
  FamilyOptions options;
  std::vector<EdgeSpec> edges;
  bool directed = false;   // applies to `edges`
  std::size_t rounds = 0;  // duration in a schedule; 0 means the graph's period
  double matcha = 0;       // fraction of edges active per round (see matcha.h); 0 disables MATCHA
  friend bool operator==(const GraphSpec&, const GraphSpec&) = default;
};

struct TopologySpec {
  std::string name;  // display name; defaults to the family
  std::size_t peers = 0;
  std::vector<PeerSpec> members;    // empty, or one per peer
  std::vector<GraphSpec> schedule;  // repeated in this order; usually one graph
  WeightRule weights = WeightRule::standard;
  std::uint64_t seed = 1;           // for random families; reproducible across machines
  bool allow_disconnected = false;  // a run may use the graph although some models never reach each other
  // Unless this is 0, the ranks from here on are spare: they are room for machines that join an elastic run
  // later, and must cost nothing until then. Files do not contain it.
  std::size_t first_spare = 0;

  // The number of ranks that are not spare.
  std::size_t regular_peers() const { return first_spare > 0 && first_spare < peers ? first_spare : peers; }
  friend bool operator==(const TopologySpec&, const TopologySpec&) = default;
};

// Returns a spec that consists of a single family.
TopologySpec family_spec(std::string family, std::size_t peers, FamilyOptions options = {});

// Builds a topology. Returns Errc::invalid_argument for an invalid spec, such as an unsupported peer count,
// an endpoint out of range, non-stochastic weights or a disconnected random graph.
Result<std::unique_ptr<Topology>> make_topology(const TopologySpec& spec);

// Returns the sorted ranks that `self` sends to or receives from in any round. For an aperiodic schedule,
// these are all other peers.
std::vector<PeerId> potential_neighbours(const Topology& topology, PeerId self);
// The same for a run that has not grown yet. A peer allocates for these at its start.
std::vector<PeerId> first_neighbours(const Topology& topology, PeerId self);

}  // namespace gossamer
