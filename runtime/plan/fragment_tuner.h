// The parts of the Planner that keep measuring after the exact start.
//
// In a synchronous run, each peer times a few steps of every block of rounds, and reports them to the
// aggregator. That peer asks its FragmentPolicy, and proposes any change for the agenda (agenda_driver.h).
// Nobody waits for a report: if one is missing, as that of a peer which has finished, the block changes
// nothing.
//
// An asynchronous peer replies to a request for any part of the model, so each chooses its own fragments.
//
// All methods require PeerTracker::exclude_background(), and take the engine's lock themselves.
#pragma once

#include <map>

#include "runtime/group/wait_loop.h"
#include "runtime/plan/agenda/agenda_driver.h"
#include "runtime/plan/fragment_policy.h"

namespace gossamer {

class FragmentTuner {
 public:
  // The references must outlive this object. `options` are those in force. While it exists, the `agenda`
  // follows the fragments.
  FragmentTuner(const ExchangeOptions& options, const Clock& clock, DataPlane& data, PeerTracker& peers,
                WaitLoop& wait, AgendaDriver& agenda);
  ~FragmentTuner();
  FragmentTuner(const FragmentTuner&) = delete;
  FragmentTuner& operator=(const FragmentTuner&) = delete;

  // Whether the current step is one of those that are timed.
  bool times_step() const;
  // Call after the round of each step has begun. See BlockReport; `distance` is the current one.
  void end_step(double latency, double distance);

 private:
  // Running totals at the end of a step.
  struct Counters {
    Time now = {};
    Duration waited = {};
    Duration sending = {};
  };

  void receive_report(PeerId from, const TimingReport::Block& report, const View& view, Agenda& agenda);

  const ExchangeOptions& options_;
  const Clock& clock_;
  DataPlane& data_;
  PeerTracker& peers_;
  WaitLoop& wait_;
  AgendaDriver& agenda_;

  std::optional<Counters> counters_;  // set if this peer has seen all timed steps of the block so far
  BlockReport own_;
  double halfway_distance_ = 0;  // after half of the timed steps

  // Used on the aggregator.
  FragmentPolicy policy_;
  std::map<PeerId, TimingReport::Block> reports_;  // the latest of each peer
};

class AsyncFragmentTuner {
 public:
  // The references must outlive this object. `options` are those in force.
  AsyncFragmentTuner(const ExchangeOptions& options, const Clock& clock, DataPlane& data, WaitLoop& wait)
      : options_(options), clock_(clock), data_(data), wait_(wait), policy_(options) {}

  // Call after each step, whether or not it has begun a round. The arguments are those of FragmentTuner. May
  // return a change for this peer's next block.
  std::optional<FragmentChange> end_step(double latency, double distance);

 private:
  // Running totals at the end of the first step of a block.
  struct BlockStart {
    Round end = 0;  // the first round of the next block
    Time now = {};
    Duration waited = {};
    Round closed_rounds = 0;
    Duration round_time = {};
  };

  const ExchangeOptions& options_;
  const Clock& clock_;
  DataPlane& data_;
  WaitLoop& wait_;
  FragmentPolicy policy_;
  BlockStart start_;
  std::uint64_t steps_ = 0;  // since then
  bool sent_state_ = false;  // likewise
  bool has_decided_ = false;
};

}  // namespace gossamer
