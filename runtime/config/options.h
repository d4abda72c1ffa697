// The communication options of an ExchangeSession, as plain structs.
//
// Set them directly or load them from a config file (runtime/config/run_config.h).
// docs/reference/configuration.md lists valid ranges.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "base/clock.h"
#include "gossip/algorithm_option.h"
#include "gossip/outer_options.h"
#include "kernels/compressor.h"
#include "topologies/topology_spec.h"

namespace gossamer {

struct FragmentHistory;  // gossip/fragment_schedule.h

enum class Synchronization : std::uint8_t {
  sync,   // each round waits for its neighbours
  stale,  // neighbours may lag by a bounded number of rounds
  async,  // peers exchange whenever they are ready
};

struct SynchronizationOptions {
  Synchronization mode = Synchronization::sync;
  std::uint32_t stale = 1;      // stale mode: maximum lag in rounds
  std::uint32_t max_skips = 8;  // async mode: exchanges that may be skipped while one is in flight
  // The number of neighbours that a round does not wait for. They may lag by up to `max_lag` rounds.
  std::uint32_t backup_workers = 0;
  std::uint32_t max_lag = 4;

  // The first `exact_steps` steps average gradients, and do not count as exchanges. The steps up to
  // `local_sgd_start_step` then all end with an exchange. After that, `local_steps` - 1 steps without an
  // exchange alternate with `mixing_steps` steps with one.
  std::uint64_t exact_steps = 0;
  std::uint32_t local_steps = 1;
  std::uint32_t mixing_steps = 1;
  std::uint64_t local_sgd_start_step = 0;
  std::uint32_t average_every = 0;  // every Nth exchange is an exact global average; 0 disables it
  // Parts of the model that are exchanged in turn, one every `local_steps` / `fragments` steps. Without
  // local steps, every step exchanges one.
  std::uint32_t fragments = 1;

  // Steps and exchanges are numbered from 1.
  bool exchanges_after(std::uint64_t step) const { return exchanges_in(step) > exchanges_in(step - 1); }
  std::uint64_t exchanges_in(std::uint64_t steps) const;  // number of exchanges in the first `steps` steps
  std::uint64_t step_of(std::uint64_t exchange) const;    // the step that ends with `exchange`; 0 maps to 0
  // The number of steps after which the pattern of local steps and exchanges repeats.
  std::uint64_t cycle() const {
    if (local_steps == 1) return mixing_steps;
    return std::uint64_t{local_steps} / fragments - 1 + mixing_steps;
  }
};

enum class MixingOrder : std::uint8_t { adapt_then_combine, combine_then_adapt };

struct MixingOptions {
  MixingOrder order = MixingOrder::adapt_then_combine;
  std::uint32_t blocking_hops = 0;  // Overlap::delayed: the first hops of a round, which its step waits for
  // Overlap::delayed: send the model that the momentum predicts (gossip/update/lookahead.h).
  bool lookahead = false;
  std::uint32_t optimizer_state_every = 0;  // steps between averages of the optimizer state; 0 disables them
  AlgorithmSettings options;                // the algorithm's own keys, e.g. options["step_size"] = 0.5
  // For tests, without a config key: keep replicas per edge, send their hashes and fail on a mismatch.
  bool verify_replicas = false;
};

enum class Overlap : std::uint8_t {
  none,
  delayed,    // results are applied one exchange late, so communication overlaps the next steps
  layerwise,  // each bucket is sent as soon as its gradients are ready
  backward,   // the exact all-reduce of a script begins during the backward pass
};

struct TransportOptions {
  // auto | tcp | ucx | libfabric. Tests can also assign "loopback", which connects the threads of one
  // process.
  std::string backend = "auto";
  std::string interface;            // interface name or subnet; empty selects one automatically
  std::string ucx_tls;              // UCX_TLS; empty lets UCX choose
  std::string provider;             // libfabric provider; empty lets libfabric choose
  std::string gpu_memory = "auto";  // auto | direct | staged (through host memory)
  bool checksum = false;            // for tests, without a config key: verify each payload
  // Peers on the same host read large payloads in place (transports/channel.h). Only tests disable it.
  bool zero_copy = true;
};

struct TimeoutOptions {
  Duration join = std::chrono::seconds(60);  // time allowed for all peers to join
  Duration heartbeat_interval = std::chrono::seconds(1);
  Duration heartbeat = std::chrono::seconds(10);  // a peer that is silent for this long is declared dead
  Duration stall = std::chrono::seconds(5);       // a longer wait is reported as a stall
  Duration stop = std::chrono::seconds(30);       // time allowed to exit after a stop request
  Duration hang = std::chrono::minutes(10);  // a training thread that keeps others waiting this long is hung
  Duration rejoin = std::chrono::minutes(10);  // time allowed to regain the quorum
  // Not a key: a longer default that replaces `join` while the processes first wait for each other.
  std::optional<Duration> start = {};

  Duration rendezvous() const { return start.value_or(join); }
};

enum class MembershipMode : std::uint8_t {
  fixed,    // a peer failure ends the run
  elastic,  // the other peers continue, and a restarted peer rejoins
};

struct MembershipOptions {
  MembershipMode mode = MembershipMode::fixed;
  std::size_t min_peers = 0;  // fewest peers that start or keep training; 0 means no minimum
  // The config loader moves topology.peers to `initial_peers`, and replaces it with a non-zero `max_peers`.
  std::size_t max_peers = 0;
  std::size_t initial_peers = 0;                  // peers expected at the start; 0 means topology.peers
  Duration last_call = std::chrono::seconds(30);  // wait for more peers once `min_peers` have joined
  bool force_restart = false;  // resume even if newer state is damaged or may exist elsewhere
  std::uint32_t restarts = 0;  // maximum restarts per peer by `gossamer run`
  Duration restart_after = std::chrono::seconds(1);
};

// One seed per source of randomness, so that experiments can vary them independently. Random graphs use
// TopologySpec::seed.
struct Seeds {
  Seeds() = default;
  explicit Seeds(std::uint64_t all)
      : split(all), partition(all), model(all), batches(all), exchange(all), network(all) {}
  friend bool operator==(const Seeds&, const Seeds&) = default;

  std::uint64_t split = 1;      // train/test split
  std::uint64_t partition = 1;  // assignment of samples to peers
  std::uint64_t model = 1;      // model initialization
  std::uint64_t batches = 1;    // sample order and synthetic data
  std::uint64_t exchange = 1;   // stochastic rounding and partner selection
  std::uint64_t network = 1;    // the simulator's delays and faults
};

// These are not settings. ExchangeSession derives them from the roster, so they are equal on all peers.
struct NetworkFacts {
  bool shares_hosts = false;   // see Roster
  double bandwidth_delay = 0;  // bytes; see bandwidth_delay() in buffer_plan.h
  // These are equal on all members once the session has started.
  bool slow_link = false;            // rare bulk transfers give up some precision to save time
  std::vector<double> uplinks = {};  // measured bytes per second, by rank; 0 or missing if unknown
};

// What a run may choose for itself, because its config leaves it open. resolve() sets these; see
// runtime/config/defaults.h.
struct OpenChoices {
  bool measures_links = false;  // a program trains with a tuned preset; all but `hops` require this
  bool exact_steps = false;
  bool exact_dtype = false;
  bool fragments = false;
  bool peer_order = false;
  bool overlap = false;  // `delayed` may become `none`
  bool hops = false;     // steps that wait may take as many as reach every peer
};

// An entry of the list in synchronization.fragments: their number from a given round on.
struct ReplayedFragments {
  std::uint64_t round = 0;
  std::uint32_t count = 1;
};

// An entry of the list that `balance` replays: the micro-batches of each rank from a given step on.
struct ReplayedShares {
  std::uint64_t step = 0;
  std::vector<std::uint32_t> counts = {};
};

// How the peers divide the micro-batches of a step (runtime/plan/shares.h). At most one field is set.
struct BalanceOptions {
  static constexpr std::uint32_t kMaxNominalCount = 65536;

  bool automatic = false;
  std::vector<double> proportions = {};       // by rank
  std::vector<ReplayedShares> replayed = {};  // the first entry is that of step 0

  bool enabled() const { return automatic || !proportions.empty() || !replayed.empty(); }
};

struct ExchangeOptions {
  std::string algorithm = "d-psgd";  // see gossip/algorithms.h
  bool tuned = false;                // the other options started from Algorithm::tuned
  // Why `algorithm: auto` has not chosen one-bit gossip. Empty if it has, or if the user named the algorithm.
  std::string fallback_reason;
  TopologySpec topology;
  SynchronizationOptions synchronization;
  std::string
      exact_dtype;  // "bf16" rounds the gradients that the exact start sends; otherwise "fp32" or empty
  CompressionOptions compression;
  std::uint32_t ratio_warmup = 0;  // top-k, random-k: rounds over which the ratio decays to compression.ratio
  MixingOptions mixing;
  OuterOptions outer;
  BalanceOptions balance;
  Overlap overlap = Overlap::none;
  // Layerwise overlap: minimum bucket size in MiB; 0 tunes it from measured exchange costs.
  double bucket_mib = 1;
  double buffer_mib = 0;     // size of the receive pool; 0 derives it from the model size
  bool check_memory = true;  // fail at start-up if the estimate exceeds the available host memory
  // Layerwise overlap: start the next step as soon as the first layers are exchanged.
  bool priority_scheduling = false;
  TransportOptions transport;
  std::string control_interface;   // like transport.interface; empty uses the route to the rendezvous
  std::uint16_t control_port = 0;  // the port to listen on; 0 selects a free port
  std::string control_advertise;   // the host or host:port at which other peers reach this one
  TimeoutOptions timeouts;
  MembershipOptions membership;
  std::uint32_t max_weight_growth = 20;  // see update_guard.h and runtime/state/state_guard.h
  Seeds seeds;
  NetworkFacts network;
  // Only in a simulation: the model for which the trained one stands, and whose buffer plan it follows.
  std::shared_ptr<const Layout> emulated_model;
  OpenChoices open;
  // Set by a session's planner for a job that was first saved before unskewed peers shared Adam's second
  // moments and blocking hops were damped. Its saved state and its further steps depend on that.
  bool keeps_first_rule = false;
  // If this is not empty, the plan takes its fragments from here instead of from measurements. The first
  // entry is that of round 0.
  std::vector<ReplayedFragments> replayed_fragments;
  // Set by a session's planner if the number of fragments may change. synchronization.fragments is then the
  // latest choice.
  std::shared_ptr<const FragmentHistory> fragment_history;

  bool replays_fragments() const { return open.fragments && !replayed_fragments.empty(); }
  // The number of peers that a launcher starts.
  std::size_t initial_peers() const {
    return membership.initial_peers > 0 ? membership.initial_peers : topology.peers;
  }
};

// Return the spelling used in config files.
std::string to_yaml(const std::vector<ReplayedFragments>& history);
std::string to_yaml(const BalanceOptions& balance);
std::string_view name(Synchronization mode);
std::string_view name(Overlap overlap);
std::string_view name(MembershipMode mode);
std::string_view name(MixingOrder order);
std::string_view name(CodecId codec);
std::string_view name(Norm norm);
std::string_view name(Scope scope);

}  // namespace gossamer
