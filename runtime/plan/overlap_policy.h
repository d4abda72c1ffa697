// Chooses between blocking and delayed hops, so that a run reaches a given loss in the least time.
//
// A blocking step waits for the slowest peer and for all its hops. A delayed one hides both, but lowers the
// loss less. All functions are pure.
#pragma once

#include <cstddef>
#include <cstdint>

#include "runtime/group/link_model.h"

namespace gossamer {

// What the first steps of the exact start say about the computation. All times are in seconds.
struct StepTimes {
  // Compilation and a first evaluation may inflate this many steps, so the means leave them out.
  static constexpr std::uint64_t kUnusualSteps = 3;
  static constexpr std::uint64_t kEnoughSteps = 24;

  std::uint64_t steps = 0;
  double shortest = 0;          // of the slowest peer of each step
  double sum_of_slowest = 0;    // likewise
  double slowest_of_means = 0;  // the largest mean of any one peer

  // Takes the largest time of this step, and the largest mean so far, over all peers.
  void add(double slowest, double slowest_mean);
  // Returns those with which a resumed job continues. They are complete or empty, because the peers' own
  // means are lost, and the rest of the exact start may be too short to measure the spread again.
  StepTimes after_resume() const;
  // The time of a step that waits for nobody but a peer that is always slow.
  double typical() const;
  // How much longer a step takes on average if it waits for whichever peer is slowest in it.
  double spread() const;
};

// The basis of the choice.
struct OverlapFacts {
  enum class Links : std::uint8_t {
    unknown,
    one_host,
    probed,
    other_rounds,  // the script has replaced the graph or the local steps that were probed for
    absent_peers,  // they may join on links that nobody has probed
    closed_ports,  // the graph has been adapted to peers that cannot connect
  };

  Links links = Links::unknown;
  // These require probed links.
  ExchangeTime blocking = {};
  ExchangeTime delayed = {};
  StepTimes times = {};
};

// The additional steps that delayed hops need for the loss of blocking ones, as a share of those.
double steps_lost_to_delay(std::size_t peers);

// The seconds per step of a run that waits for its hops.
double blocking_step_seconds(const OverlapFacts& facts);

// Whether that is the faster way to a loss, if a delayed step takes `delayed_seconds`.
bool blocking_is_faster(const OverlapFacts& facts, double delayed_seconds, std::size_t peers);

}  // namespace gossamer
