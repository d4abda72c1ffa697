// Follows a run at its recorder, as the recorder hears of it: the page that shows a run while it trains is
// one.
#pragma once

#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "runtime/metrics/records.h"
#include "runtime/report/status_line.h"
#include "runtime/session/session.h"
#include "topologies/topology.h"

namespace gossamer {

// What is known of a run before it trains.
struct RunInfo {
  std::string name, algorithm, codec, transport;
  const Topology* topology = nullptr;  // outlives the observer
  std::size_t parameters = 0;
  std::uint64_t steps = 0;  // of each peer; 0: known only at the end
  double epochs = 0;        // 0: not known
  PeerId aggregator = 0;
  std::vector<std::string> hosts;  // by rank
  std::vector<bool> present;       // by rank; false: the peer is gone
  std::string out;                 // the folder of the results; may be empty
  Duration stall{};                // a peer that has waited for so long is stalled
};

// The thread that trains calls it, so each call returns at once.
class RunObserver {
 public:
  virtual ~RunObserver() = default;

  virtual void status_report(PeerId peer, const StatusReport& status_report) = 0;
  // All peers have reported a step.
  virtual void interval(const Status& mean) = 0;
  // A member has died, left, returned, ...
  virtual void event(const Event& event) = 0;
  // Peers have waited for long, and for which; or they go on.
  virtual void stall(const std::string& text, bool over) = 0;

  // The last call is one of these.  After neither of them the recorder has ended before the run.
  virtual void ended(const RunSummary& summary) = 0;
  virtual void failed(const std::string& why) = 0;
};

using MakeObservers = std::function<std::vector<std::unique_ptr<RunObserver>>(const RunInfo&)>;

}  // namespace gossamer
