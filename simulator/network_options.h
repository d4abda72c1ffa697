// Configuration of the simulated network, hosts and faults. docs/reference/simulator.md documents every key.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <string_view>
#include <vector>

#include "base/clock.h"
#include "base/ids.h"
#include "base/random.h"
#include "base/result.h"
#include "topologies/topology_spec.h"

namespace gossamer::sim {

// A distribution of durations, sampled per message or step.
struct Delay {
  enum class Kind : std::uint8_t { constant, uniform, exponential, lognormal };
  Kind kind = Kind::constant;
  Duration base{};    // the constant value, the minimum (uniform, exponential) or the median (lognormal)
  Duration spread{};  // the maximum (uniform) or the mean added to `base` (exponential)
  double sigma = 0;   // lognormal: standard deviation of the logarithm

  Duration draw(Random& random) const;
  bool random() const { return kind != Kind::constant; }
  Duration mean() const;
};

struct LinkOptions {
  PeerId from = 0;
  PeerId to = 0;
  bool both_ways = true;
  std::optional<Delay> latency;
  std::optional<double> bandwidth;
  std::optional<double> loss;
};

// Peers behind one switch, which share an uplink for traffic to other racks.
struct RackOptions {
  std::vector<PeerId> peers;
  double uplink = 0;             // in each direction, bytes per second; 0: no limit
  std::optional<Delay> latency;  // to other racks; defaults to NetworkOptions::latency
};

struct StragglerOptions {
  PeerId peer = 0;
  double factor = 1;  // step time multiplier
};

// Multiplies the configured values from a given time until the next change.
struct SpeedChange {
  Duration at{};                // since the start of the run
  double bandwidth_factor = 1;  // of all links, NICs and uplinks
  double compute_factor = 1;    // of the step time of all peers
};

struct NetworkOptions {
  Delay latency{.base = std::chrono::microseconds(50)};
  double bandwidth = 0;                // per link, in bytes per second; 0 is unlimited
  double nic_bandwidth = 0;            // per NIC and direction, in bytes per second; 0 is unlimited
  std::map<PeerId, double> nics = {};  // replaces that for some peers
  Duration per_message{};              // fixed send overhead
  // Parameter count of the emulated model (`emulated_model`); 0 uses the trained model's size.
  double parameters = 0;
  bool in_order = true;                                    // each link is FIFO
  std::size_t puts_in_flight_max = 64;                     // per link
  Duration resend_after = std::chrono::milliseconds(200);  // as in ChannelsSetup
  Delay compute{.base = std::chrono::milliseconds(10)};    // one local step
  std::optional<Delay> control;                            // control-plane latency; defaults to `latency`
  std::vector<StragglerOptions> stragglers;
  std::vector<SpeedChange> changes;  // in the order of their times
  Duration clock_offset{};           // maximum offset from virtual time
  double clock_drift = 0;            // maximum relative drift
  std::vector<RackOptions> racks;    // disjoint
  std::vector<LinkOptions> links;    // the last entry for a link wins
  // If true, `links` are the only connections and other pairs are routed over them. Excludes `racks`.
  bool routed = false;
  std::vector<RackOptions> pods;       // switches above the racks, lowest level first; `latency` is unused
  std::size_t peers = 0;               // the only valid peer count, from `peers` or `slurm`; 0 allows any
  std::vector<PeerSpec> members = {};  // if `peers` is a list; `topology design` copies it

  double nic_of(PeerId peer) const { return nics.contains(peer) ? nics.at(peer) : nic_bandwidth; }
  // Returns the index of the peer's rack, or racks.size() if it has none.
  std::size_t rack_of(PeerId peer) const;
  // Returns the factors that apply at a time since the start of the run.
  SpeedChange speed_at(Duration elapsed) const;
  // Whether any delay or loss is random.
  bool random() const;
  bool has_lossy_link() const;
  // Whether a link is slower than by default, or the step times vary. Otherwise a plan takes it for one host.
  bool describes_hosts() const;
};

struct PartitionFault {
  Duration from{};            // since the start of the run
  Duration until{};           // since the start of the run
  std::vector<PeerId> peers;  // on one side; all other peers are on the other side
  bool one_way = false;       // only messages from `peers` to the others are lost
  // Also cuts the control plane, in both directions. After timeouts.heartbeat, each side declares the other
  // dead.
  bool control = false;
  bool isolated = false;  // `peers` are also cut off from each other

  // Whether the two peers are on different sides.
  bool separates(PeerId a, PeerId b) const;
};

// A data link that loses all messages. Its connections time out after timeouts.heartbeat, and other peers
// relay the control messages.
struct LinkFault {
  PeerId a = 0;
  PeerId b = 0;
  Duration from{};
  Duration until{};
  bool one_way = false;  // only messages from `a` to `b` are lost
};

// A peer whose process starts after the others. With membership.min_peers, the run starts without it.
struct LateStart {
  PeerId peer = 0;
  Duration at{};
};

struct PauseOptions {
  std::optional<PeerId> peer;  // unset: every peer independently; requires `every`
  Duration at{};
  Duration every{};  // mean gap between random pauses; 0 pauses once, at `at`
  Duration length{};
  // An evicted peer rejoins by itself. This is the restart delay if it gives up and exits; unset: never.
  std::optional<Duration> restart_after;
};

struct CrashOptions {
  PeerId peer = 0;
  Duration at{};
  // The time until the links go down; unset: never.
  std::optional<Duration> noticed_after = std::chrono::milliseconds(10);
  std::optional<Duration> restart_after;  // restart delay in elastic runs; unset: never
};

struct FaultPlan {
  double loss = 0;       // probability per message; a lost put may write a prefix
  double duplicate = 0;  // a notification arrives twice
  double reorder = 0;    // a message is held back so that later ones overtake it
  Duration reorder_delay = std::chrono::milliseconds(1);  // maximum extra delay
  double reject = 0;                                      // put() and notify() spuriously return would_block
  double reset = 0;  // a message breaks its link, and is lost with all later messages on that link
  // Delivers the notification without the data. This violates the Fabric contract, to test the checkers.
  double broken_puts = 0;
  // If false, a lossy fabric claims to be reliable, so nothing is retransmitted.
  bool repair = true;
  std::vector<PartitionFault> partitions;
  std::vector<PauseOptions> pauses;
  std::vector<CrashOptions> crashes;
  std::vector<LateStart> late_starts;
  std::vector<LinkFault> broken_links;
  // The peers that accept no connections, as behind NAT. Two of them cannot send models to each other.
  std::set<PeerId> closed_ports = {};

  bool empty() const;
};

// Paths in `yaml` are relative to `directory`.
Result<NetworkOptions> parse_network(std::string_view yaml, const std::string& origin,
                                     const std::string& directory = "");
Result<FaultPlan> parse_faults(std::string_view yaml, const std::string& origin);
Result<NetworkOptions> load_network(const std::string& path);
Result<FaultPlan> load_faults(const std::string& path);

// Fails if an option refers to a rank that does not exist.
Result<> validate(const NetworkOptions& network, const FaultPlan& faults, std::size_t peers);

}  // namespace gossamer::sim
