// The simulated network, the machines and their faults, as plain data.
//
// docs/simulator.md documents every key of the two files, its default and the reason.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "base/clock.h"
#include "base/ids.h"
#include "base/random.h"
#include "base/result.h"

namespace gossamer::sim {

// A time that is drawn anew for every message or step.
struct Delay {
  enum class Kind : std::uint8_t { constant, uniform, exponential, lognormal };
  Kind kind = Kind::constant;
  Duration base{};    // constant: the time; uniform, exponential: the least; lognormal: the median
  Duration spread{};  // uniform: the most; exponential: the mean of what is added to `base`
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

// Peers behind one switch. What they exchange with peers outside passes the uplink, which they share.
struct RackOptions {
  std::vector<PeerId> peers;
  double uplink = 0;             // in each direction, bytes per second; 0: no limit
  std::optional<Delay> latency;  // from here to another rack; none: as elsewhere
};

struct StragglerOptions {
  PeerId peer = 0;
  double factor = 1;  // its steps take this many times as long
};

struct NetworkOptions {
  Delay latency{.base = std::chrono::microseconds(50)};
  double bandwidth = 0;       // of each link, bytes per second; 0: no limit
  double card_bandwidth = 0;  // of each peer's network card in each direction; 0: no limit
  Duration per_message{};     // that the sender's card needs for any message, beside the time of its bytes
  // Bytes are those of a model with so many parameters (`as_if`); 0: of the one that is trained.
  double parameters = 0;
  bool in_order = true;                 // messages on one link arrive in the order in which they left
  std::size_t puts_in_flight_max = 64;  // per link
  Duration resend_after = std::chrono::milliseconds(200);  // as in TransportSetup
  Delay compute{.base = std::chrono::milliseconds(10)};    // one local step
  std::optional<Delay> control;  // of a message of the control plane; none: as `latency`
  std::vector<StragglerOptions> stragglers;
  Duration clock_offset{};         // each clock is ahead of virtual time by up to this
  double clock_drift = 0;          // and runs fast or slow by up to this fraction
  std::vector<RackOptions> racks;  // a peer is in one of them at most
  std::vector<LinkOptions> links;  // the last entry for a link wins

  // The rack of a peer, or racks.size().
  std::size_t rack_of(PeerId peer) const;
  // Whether messages or steps take times that are drawn.
  bool random() const;
  // What holds from one peer to another. `latency` and `bandwidth` are set; `loss` only if `links` says so.
  LinkOptions link(PeerId from, PeerId to) const;
};

struct PartitionFault {
  Duration from{}, until{};   // since the start of the run
  std::vector<PeerId> peers;  // on one side; all other peers are on the other side
  bool one_way = false;       // only messages from `peers` to the others are lost
};

struct PauseOptions {
  std::optional<PeerId> peer;  // none: all, each at moments of its own; only with `every`
  Duration at{};
  Duration every{};  // at random moments, on average so far apart; 0: once, at `at`
  Duration length{};
  std::optional<Duration> restart_after;  // elastic runs: after a peer has ended because the others took it
                                          // for dead; none: it stays away
};

struct CrashOptions {
  PeerId peer = 0;
  Duration at{};
  std::optional<Duration> noticed_after =
      std::chrono::milliseconds(10);      // until the others' fabrics notice; none: never
  std::optional<Duration> restart_after;  // elastic runs: until the next incarnation starts; none: never
};

struct FaultPlan {
  double loss = 0;       // of a put or a notice; any first part of a lost put may land
  double duplicate = 0;  // a notice arrives twice
  double reorder = 0;    // a message is held back so that later ones overtake it
  Duration reorder_delay = std::chrono::milliseconds(1);  // the longest time for which it is held back
  double reject = 0;  // put() and notify() return would_block although there is room
  // Breaks the one promise of a fabric, to prove that the checkers notice: the notice arrives although the
  // bytes did not land.
  double broken_puts = 0;
  // If false, a fabric that loses messages claims to be reliable, so nothing is sent again.
  bool repair = true;
  std::vector<PartitionFault> partitions;
  std::vector<PauseOptions> pauses;
  std::vector<CrashOptions> crashes;
};

Result<NetworkOptions> parse_network(std::string_view yaml, const std::string& origin);
Result<FaultPlan> parse_faults(std::string_view yaml, const std::string& origin);
Result<NetworkOptions> load_network(const std::string& path);
Result<FaultPlan> load_faults(const std::string& path);

// Errors: a peer is named that does not exist.
Result<> validate(const NetworkOptions& network, const FaultPlan& faults, std::size_t peers);

}  // namespace gossamer::sim
