// A run while it trains, as people and programs see it: made from what the recorder hears.
//
// Has no clock and no connection.  Belongs to one thread.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "base/clock.h"
#include "runtime/monitor/run_observer.h"
#include "runtime/metrics/stalls.h"

namespace gossamer {

// What one peer does.
struct LivePeer {
  enum class State : std::uint8_t { unheard, training, waiting, silent, stopped, finished, gone };
  State state = State::unheard;
  std::string host;
  std::uint64_t step = 0;
  Round round = 0;
  double loss = kUnknown;
  double step_s = kUnknown;                          // that a step has taken lately
  double waiting_share = kUnknown;                   // of that time
  double bytes_per_s = kUnknown;                     // sent
  std::uint64_t bytes_sent = 0, bytes_received = 0;  // by all its incarnations
  double wait_s = 0;
  double waiting_s = 0;             // in the wait under way
  std::vector<PeerId> waiting_for;  // in that wait
  double heard_s = kUnknown;        // since its last sign of life
  std::uint64_t staleness = 0;      // the most rounds that a neighbour's payload is old
};

// Payloads from one peer to another.
struct LiveEdge {
  PeerId from = 0, to = 0;
  double bytes_per_s = 0;                  // lately
  std::optional<std::uint64_t> staleness;  // rounds since the last payload arrived
};

struct LiveEvent {
  enum class Kind : std::uint8_t { bad, good };
  double seconds = 0;  // since the common start
  Kind kind = Kind::bad;
  std::string text;
};

// A point of the curves.
struct LiveSample {
  double step = 0, seconds = 0, bytes = 0;  // means over the peers
  double loss = kUnknown, min_loss = kUnknown, max_loss = kUnknown;
  double accuracy = kUnknown, consensus_distance = kUnknown;
};

class LiveRun {
 public:
  explicit LiveRun(RunInfo facts);
  LiveRun(const LiveRun&) = delete;
  LiveRun& operator=(const LiveRun&) = delete;

  // What a RunObserver hears.
  void status_report(PeerId peer, const StatusReport& status_report, Time now);
  void interval(const Status& mean, Time now);
  void event(const Event& event, Time now);
  void stall(const std::string& text, bool over, Time now);
  void ended(const RunSummary& summary, Time now);
  void failed(const std::string& why, Time now);

  const RunInfo& facts() const { return facts_; }
  std::vector<LivePeer> peers(Time now) const;
  std::vector<LiveEdge> edges() const;
  const std::deque<LiveEvent>& events() const { return events_; }
  const std::vector<LiveSample>& samples() const { return samples_; }
  // Another number after each new sample.
  std::uint64_t drawing() const { return drawing_; }

  // Of the peers that take part; accuracy and consensus distance are the last that are known.
  LiveSample mean() const;
  double seconds(Time now) const;       // since the common start, until the end
  double seconds_left(Time now) const;  // unknown for a run without a known length
  // Until when the recorder knows what the peers do.
  Time known_until(Time now) const;
  // Which peer keeps others waiting; empty: none.
  std::string stalled(Time now) const;
  // How the run ended; empty while it goes on.
  const std::string& end() const { return end_; }
  // Empty if the run failed, too.
  const std::optional<RunSummary>& result() const { return result_; }

 private:
  // A moment in the life of a peer, from which its paces are measured.
  struct Mark {
    double seconds = 0, wait_s = 0;
    std::uint64_t step = 0, bytes_sent = 0;
    std::map<PeerId, std::uint64_t> sent_to;
  };
  struct Known {
    bool present = true;
    std::optional<StatusReport> status_report;  // the last one
    Time heard;
    double loss = kUnknown;  // the last that is known
    Mark from, next;         // paces are those since `from`; `next` takes its place later
    std::uint64_t sent_before = 0, received_before = 0;  // by earlier incarnations
  };

  void add(const LiveSample& sample, Time now);
  void say(LiveEvent::Kind kind, std::string text, Time now);

  RunInfo facts_;
  std::vector<Known> peers_;
  StallDetector stalls_;
  std::optional<Time> started_, ended_;
  std::vector<LiveSample> samples_;
  std::size_t together_ = 1, joined_ = 0;  // points that make one sample; those in the last one
  std::uint64_t drawing_ = 1;
  Time sampled_;
  bool status_reports_sampled_ = false;  // since the last interval
  std::deque<LiveEvent> events_;
  std::string end_;
  std::optional<RunSummary> result_;
};

}  // namespace gossamer
