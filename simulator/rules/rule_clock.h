// Times the gradients and the messages of a rule (rule_settings.h), in the order in which it makes them.
//
// A step of a rule may have any number of gradients, with messages before and after each. It therefore
// becomes several steps of a StepClock, each of which has at most one computation, at its start.
//
// Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <limits>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "base/result.h"
#include "simulator/lockstep/step_clock.h"
#include "simulator/simulation.h"

namespace gossamer::sim {

// Returns why a RuleClock cannot time the run, as words that can follow "because", or an empty string.
std::string obstacle_to_rule_clock(const RunConfig& run, const NetworkOptions& network,
                                   const FaultPlan& faults);

class RuleClock {
 public:
  // REQUIRES: there is no obstacle. Errors: invalid_argument if the network does not fit the peers.
  static Result<std::unique_ptr<RuleClock>> create(const RunConfig& run, const NetworkOptions& network,
                                                   std::size_t parameters);

  // All peers compute one gradient.
  void compute();
  // All peers send, and then wait for what they receive. The arguments have one element for each message.
  // Errors: invalid_argument if a message does not join two peers of the run.
  Result<> exchange(std::span<const std::int64_t> senders, std::span<const std::int64_t> receivers,
                    std::span<const std::int64_t> bytes);
  // Ends a step of the rule. If it `is_marked`, take_marks() will return its costs.
  void end_step(bool is_marked);
  // Returns the peers' costs at the ends of the marked steps that all have completed since the last call.
  std::vector<std::vector<PeerCosts>> take_marks();
  // Lets the peers complete everything, and returns their final costs.
  std::vector<PeerCosts> finish();

  Duration elapsed() const { return clock_->elapsed(); }

 private:
  struct Mark {
    std::uint64_t steps = 0;  // of the StepClock
    std::vector<PeerCosts> costs;
    std::size_t untimed = 0;
  };

  RuleClock(RunConfig run, NetworkOptions network);

  bool is_open() const { return computes_ || !payloads_.empty(); }
  void add_message(PeerId from, PeerId to, std::size_t bytes);
  void flush();
  void time_step(PeerId peer, std::uint64_t steps);

  RunConfig run_;
  const NetworkOptions network_;
  std::unique_ptr<StepClock> clock_;
  std::size_t piece_bytes_ = std::numeric_limits<std::size_t>::max();  // a longer message is divided
  std::uint64_t added_steps_ = 0;
  std::deque<Mark> marks_;

  // The next step of the StepClock.
  bool computes_ = false;
  bool has_pieces_ = false;
  std::uint32_t phase_ = 0;
  std::vector<SentPayload> payloads_;
};

}  // namespace gossamer::sim
