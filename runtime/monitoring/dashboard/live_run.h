// The dashboard's model of a run in progress, built from the reports that the metrics aggregator receives.
//
// Performs no I/O and takes the time as an argument. Not thread safe.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "base/clock.h"
#include "runtime/monitoring/collector/run_observer.h"
#include "runtime/monitoring/dashboard/logged_curves.h"
#include "runtime/monitoring/metrics/stalls.h"
#include "topologies/analysis/draw.h"

namespace gossamer {

// How to draw the graph on which the members mix.
struct LiveGraph {
  std::size_t period = 0;  // see Topology::period()
  bool is_circular = false;
  std::vector<Position> places = {};  // by rank; empty if there are too many peers to draw
};
LiveGraph lay_out_graph(const Topology& graph);

// The current state of one peer.
struct LivePeer {
  enum class State : std::uint8_t { no_report, training, waiting, silent, stopped, finished, gone, joining };
  State state = State::no_report;
  std::string host;
  std::uint64_t step = 0;
  Round round = 0;
  double loss = kUnknown;
  double step_s = kUnknown;          // recent mean step time
  double waiting_share = kUnknown;   // fraction of the step time spent waiting
  double bytes_per_s = kUnknown;     // recent send rate
  std::uint64_t bytes_sent = 0;      // summed over all incarnations
  std::uint64_t bytes_received = 0;  // summed over all incarnations
  double wait_s = 0;
  double waiting_s = 0;             // duration of the current wait
  std::vector<PeerId> waiting_for;  // the peers that this peer is blocked on
  double silent_s = kUnknown;       // time since the last status report
  std::uint64_t staleness = 0;      // maximum over the neighbours, in rounds
  std::string name;                 // from the topology file, or else the host
  RunPhase phase = RunPhase::starting;
  std::string activity;  // see describe_activity()
};

// Traffic from one peer to another.
struct LiveEdge {
  PeerId from = 0;
  PeerId to = 0;
  double bytes_per_s = 0;                  // recent rate
  std::optional<std::uint64_t> staleness;  // rounds since the last payload arrived
};

struct LiveEvent {
  enum class Kind : std::uint8_t { bad, good };
  double seconds = 0;  // since the start of the run
  Kind kind = Kind::bad;
  std::string text;
};

// One point on the charts.
struct LiveSample {
  double step = 0;     // mean over the peers
  double seconds = 0;  // mean over the peers
  double bytes = 0;    // mean over the peers
  double loss = kUnknown;
  double min_loss = kUnknown;
  double max_loss = kUnknown;
  double accuracy = kUnknown;
  double consensus_distance = kUnknown;
};

class LiveRun {
 public:
  explicit LiveRun(RunInfo info);
  LiveRun(const LiveRun&) = delete;
  LiveRun& operator=(const LiveRun&) = delete;

  // Inputs, which mirror the RunObserver methods.
  void status_report(PeerId peer, const StatusReport& status_report, Time now);
  void interval(const Status& mean, Time now);
  void records(const std::vector<IntervalRecord>& records);
  void event(const Event& event);
  void set_graph(LiveGraph graph) { graph_ = std::move(graph); }
  void incident(const Incident& incident);
  void ended(const RunSummary& summary, Time now);
  void failed(const std::string& reason, Time now);

  const RunInfo& info() const { return info_; }
  // Returns the graph of set_graph(), or else lays out the configured one.
  LiveGraph graph() const { return graph_ ? *graph_ : lay_out_graph(*info_.topology); }
  std::vector<LivePeer> peers(Time now) const;
  std::vector<LiveEdge> edges(Time now) const;
  const std::deque<LiveEvent>& events() const { return events_; }
  std::uint64_t incident_count(Incident::Kind kind) const {
    return incident_counts_[static_cast<std::size_t>(kind)];
  }
  // The step of the last checkpoint and the training time since then, in seconds; kUnknown if there is none.
  double checkpoint_step() const { return checkpoint_ ? static_cast<double>(checkpoint_->step) : kUnknown; }
  double checkpoint_age(Time now) const;
  const std::vector<LiveSample>& samples() const { return samples_; }
  const LoggedCurves& logged() const { return logged_; }
  // Changes whenever samples() or logged() does.
  std::uint64_t samples_version() const { return samples_version_; }

  // Returns the mean over the current members, with the latest known accuracy and consensus distance.
  LiveSample mean() const;
  double seconds(Time now) const;  // elapsed time; stops at the end of the run
  double seconds_left() const;     // kUnknown if the number of steps is unknown
  // The latest report of the aggregator, whose status line the dashboard repeats.
  StatusReport job_status() const;
  PeerHosts peer_hosts() const;
  // Returns the time up to which the reports are complete.
  Time known_until(Time now) const;
  // Describes the current stall, or returns "" if there is none.
  std::string stalled(Time now) const;
  // Describes how the run ended, or returns "" while it is in progress.
  const std::string& end() const { return end_; }
  // Set only after the run has succeeded.
  const std::optional<RunSummary>& result() const { return result_; }

 private:
  // A snapshot of a peer's counters, from which rates are computed.
  struct Counters {
    double seconds = 0;
    std::uint64_t step = 0;
    std::uint64_t bytes_sent = 0;
    std::map<PeerId, std::uint64_t> sent_to;
  };
  struct PeerState {
    bool present = true;
    bool joining = false;                       // it has connected again, but has not reported yet
    std::optional<StatusReport> status_report;  // the latest report
    Time last_report;
    double loss = kUnknown;             // the latest known value
    Counters from;                      // start of the current rate window
    Counters next;                      // start of the next one
    std::uint64_t sent_before = 0;      // byte totals of previous incarnations
    std::uint64_t received_before = 0;  // byte totals of previous incarnations
  };

  void add_report(LivePeer& peer, PeerId id, Time now) const;
  void add(const LiveSample& sample, Time now);
  void add_event(LiveEvent::Kind kind, std::string text, double at);

  RunInfo info_;
  std::optional<LiveGraph> graph_;
  std::vector<PeerState> peers_;
  StallDetector stalls_;
  std::optional<Time> started_;
  std::optional<Time> polled_;  // when the aggregator last looked for the reports of the others
  std::optional<Time> ended_;
  std::vector<LiveSample> samples_;
  LoggedCurves logged_;
  std::size_t points_per_sample_ = 1;
  std::size_t points_in_last_sample_ = 0;
  std::uint64_t samples_version_ = 1;
  Time sampled_;
  bool status_reports_sampled_ = false;  // a status report has added a sample since the last interval()
  std::deque<LiveEvent> events_;
  std::array<std::uint64_t, Incident::kKindNames.size()> incident_counts_{};
  std::optional<Incident> checkpoint_;
  std::string end_;
  std::optional<RunSummary> result_;
};

}  // namespace gossamer
