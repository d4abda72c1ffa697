// Receives the live metrics of a run on the aggregator peer. The dashboard implements this interface.
#pragma once

#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "base/peer_names.h"
#include "runtime/monitoring/metrics/incidents.h"
#include "runtime/monitoring/metrics/records.h"
#include "runtime/monitoring/report/status_line.h"
#include "runtime/session/session.h"
#include "topologies/topology.h"

namespace gossamer {

// Static information about a run.
struct RunInfo {
  std::string name;
  std::string algorithm;
  std::string codec;
  std::string transport;
  const Topology* topology = nullptr;  // outlives the observer
  std::size_t parameters = 0;
  std::uint64_t steps = 0;  // per peer; 0 if unknown
  double epochs = 0;        // 0 if unknown
  PeerId aggregator = 0;
  std::vector<std::string> hosts;  // by rank
  std::vector<bool> present;       // by rank; whether the peer is a member
  std::string out;                 // output directory; may be empty
  Duration stall{};                // timeouts.stall
  PeerNames names = {};
};

// Whether `event` says that its peer is no longer a member of the run.
inline bool is_departure(const Event& event) {
  return event.kind == Event::Kind::died || event.kind == Event::Kind::left ||
         event.kind == Event::Kind::aborted;
}

// Called on the training thread, so implementations must not block.
class RunObserver {
 public:
  virtual ~RunObserver() = default;

  virtual void status_report(PeerId peer, const StatusReport& status_report) = 0;
  // All peers have reported a step.
  virtual void interval(const Status& mean) = 0;
  // Further records of any peers, which hold the numbers that they have logged.
  virtual void records(const std::vector<IntervalRecord>& records) = 0;
  // The membership has changed.
  virtual void event(const Event& event) = 0;
  // The members now mix on `graph` instead of RunInfo::topology. It is valid only during this call.
  virtual void graph(const Topology& graph) = 0;
  // An incident has been recorded. A new observer first receives the earlier incidents of the run.
  virtual void incident(const Incident& incident) = 0;

  // One of these is the last call, unless the aggregator exits before the run ends.
  virtual void ended(const RunSummary& summary) = 0;
  virtual void failed(const std::string& reason) = 0;
};

using MakeObservers = std::function<std::vector<std::unique_ptr<RunObserver>>(const RunInfo&)>;

}  // namespace gossamer
