#include "runtime/monitoring/dashboard/live_run.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>

#include "base/text.h"
#include "runtime/monitoring/collector/status_reports.h"

namespace gossamer {
namespace {

constexpr std::size_t kMaxSamples = 1024;
constexpr std::size_t kMaxEvents = 200;
// Long runs log metrics rarely. If the last sample is older than this, status reports provide the next one.
Duration sample_after(double elapsed_s) { return from_seconds(std::clamp(elapsed_s / 20, 1.0, 5.0)); }
// Rates are measured over at least this many seconds and at least two steps.
constexpr double kRateWindow = 5;
// A quiet peer may be in a long step. It is shown as silent only after this many seconds, plus two report
// intervals, two recent step times and the time of the work that it has announced.
constexpr double kSilenceGrace = 5;

double mean_of_known(double a, double b) {
  if (std::isnan(a)) return b;
  if (std::isnan(b)) return a;
  return (a + b) / 2;
}

LiveSample merged(const LiveSample& a, const LiveSample& b) {
  LiveSample both = b;
  both.loss = mean_of_known(a.loss, b.loss);
  both.min_loss = std::fmin(a.min_loss, b.min_loss);
  both.max_loss = std::fmax(a.max_loss, b.max_loss);
  if (std::isnan(b.accuracy)) both.accuracy = a.accuracy;
  if (std::isnan(b.consensus_distance)) both.consensus_distance = a.consensus_distance;
  return both;
}

}  // namespace

LiveGraph lay_out_graph(const Topology& graph) {
  if (graph.peer_count() > kMaxDrawnPeers) return {.period = graph.period()};
  return {graph.period(), uses_circular_layout(graph), layout_peers(graph)};
}

LiveRun::LiveRun(RunInfo info)
    : info_(std::move(info)),
      peers_(info_.hosts.size()),
      stalls_(info_.aggregator, info_.stall, status_report_interval(peers_.size()), peer_hosts()) {
  for (std::size_t peer = 0; peer < peers_.size(); ++peer) peers_[peer].present = info_.present[peer];
}

PeerHosts LiveRun::peer_hosts() const {
  return [this](PeerId peer) { return peer < info_.hosts.size() ? info_.hosts[peer] : ""; };
}

void LiveRun::status_report(PeerId id, const StatusReport& report, Time now) {
  if (id >= peers_.size()) return;
  PeerState& peer = peers_[id];
  const bool restarted = peer.status_report && report.bytes_sent < peer.status_report->bytes_sent;
  if (restarted) {
    peer.sent_before += peer.status_report->bytes_sent;
    peer.received_before += peer.status_report->bytes_received;
  }
  const Counters counters{report.seconds, report.step, report.bytes_sent, report.sent_to};
  if (!peer.status_report || restarted || report.seconds < peer.from.seconds) {
    peer.from = peer.next = counters;
  } else if (report.seconds - peer.next.seconds >= kRateWindow && report.step >= peer.next.step + 2) {
    peer.from = std::exchange(peer.next, counters);
  }
  if (!std::isnan(report.loss)) peer.loss = report.loss;
  // The aggregator also reports while it writes a file, but then receives nothing.
  const bool has_stepped = !peer.status_report || report.step != peer.status_report->step;
  if (id != info_.aggregator || report.waiting_s > 0 || has_stepped) polled_ = now;
  peer.joining = report.phase == RunPhase::joining;
  peer.status_report = report;
  peer.last_report = now;
  stalls_.update(id, report, now);
  if (id != info_.aggregator) return;
  info_.steps = report.steps;
  started_ = now + -from_seconds(report.seconds);
  LiveSample sample = mean();
  sample.accuracy = sample.consensus_distance = kUnknown;  // not part of status reports
  if (now - sampled_ < sample_after(sample.seconds) || std::isnan(sample.loss)) return;
  if (!samples_.empty() && sample.step < samples_.back().step + 1) return;
  add(sample, now);
  status_reports_sampled_ = true;
}

void LiveRun::interval(const Status& mean, Time now) {
  LiveSample sample{.step = static_cast<double>(mean.step),
                    .seconds = mean.elapsed_s,
                    .bytes = mean.bytes_per_peer,
                    .accuracy = mean.accuracy,
                    .consensus_distance = mean.consensus_distance};
  if (!std::exchange(status_reports_sampled_, false)) {  // status reports have not covered the loss
    sample.loss = mean.loss;
    sample.min_loss = mean.min_loss;
    sample.max_loss = mean.max_loss;
  }
  add(sample, now);
}

void LiveRun::records(const std::vector<IntervalRecord>& records) {
  for (const IntervalRecord& record : records) logged_.add(record);
  ++samples_version_;
}

void LiveRun::add(const LiveSample& sample, Time now) {
  sampled_ = now;
  ++samples_version_;
  if (!samples_.empty() && points_in_last_sample_ < points_per_sample_) {
    samples_.back() = merged(samples_.back(), sample);
    ++points_in_last_sample_;
    return;
  }
  samples_.push_back(sample);
  points_in_last_sample_ = 1;
  if (samples_.size() < kMaxSamples) return;
  for (std::size_t i = 0; i < kMaxSamples / 2; ++i)
    samples_[i] = merged(samples_[2 * i], samples_[2 * i + 1]);
  samples_.resize(kMaxSamples / 2);
  points_in_last_sample_ = points_per_sample_ *= 2;
}

void LiveRun::event(const Event& event) {
  using Kind = Event::Kind;
  const bool gone = event.kind == Kind::died || event.kind == Kind::left || event.kind == Kind::aborted;
  const bool joined = event.kind == Kind::returned || event.kind == Kind::entered;
  if ((gone || joined) && event.peer < peers_.size()) peers_[event.peer].present = joined;
  if (event.kind == Kind::returned && event.peer < peers_.size()) {
    info_.hosts[event.peer] = event.host;
    peers_[event.peer].joining = true;
  }
  if (gone) stalls_.remove(event.peer);
}

void LiveRun::incident(const Incident& incident) {
  ++incident_counts_[static_cast<std::size_t>(incident.kind)];
  if (incident.kind == Incident::Kind::checkpoint || incident.kind == Incident::Kind::resume)
    checkpoint_ = incident;
  // Routine checkpoints would push the faults out of the list.
  if (incident.kind != Incident::Kind::checkpoint)
    add_event(incident.is_fault() ? LiveEvent::Kind::bad : LiveEvent::Kind::good, incident.text,
              incident.seconds);
}

double LiveRun::checkpoint_age(Time now) const {
  return checkpoint_ ? std::max(0.0, seconds(now) - checkpoint_->seconds) : kUnknown;
}

void LiveRun::ended(const RunSummary& summary, Time now) {
  for (const PeerSummary& one : summary.peers) {
    if (one.peer >= peers_.size() || !peers_[one.peer].status_report) continue;
    StatusReport& last = *peers_[one.peer].status_report;
    last.step = one.steps;
    last.round = one.rounds;
    last.waiting_s = 0;
    last.wait_s = one.wait_s;
  }
  result_ = summary;
  end_ = fmt::format("the run finished after {}", format_duration(summary.wall_s));
  ended_ = now;
  add_event(LiveEvent::Kind::good, end_, seconds(now));
}

void LiveRun::failed(const std::string& reason, Time now) {
  end_ = reason;
  ended_ = now;
  add_event(LiveEvent::Kind::bad, reason, seconds(now));
}

void LiveRun::add_event(LiveEvent::Kind kind, std::string text, double at) {
  events_.push_back({at, kind, std::move(text)});
  if (events_.size() > kMaxEvents) events_.pop_front();
}

// The aggregator's training thread forwards all status reports, so none arrive while it is in a long step.
Time LiveRun::known_until(Time now) const {
  if (ended_) return *ended_;
  const bool is_silent = polled_ && now - *polled_ > 2 * status_report_interval(peers_.size());
  return is_silent ? *polled_ : now;
}

// Completes `peer` from its latest status report. REQUIRES: there is one.
void LiveRun::add_report(LivePeer& peer, PeerId id, Time now) const {
  const PeerState& known = peers_[id];
  const StatusReport& report = *known.status_report;
  peer.step = report.step;
  peer.round = report.round;
  peer.bytes_sent = known.sent_before + report.bytes_sent;
  peer.bytes_received = known.received_before + report.bytes_received;
  peer.wait_s = report.wait_s;
  const Time observed_until = id == info_.aggregator ? ended_.value_or(now) : known_until(now);
  peer.silent_s = gossamer::seconds(observed_until - known.last_report);
  if (!known.present || known.joining) return;

  peer.loss = known.loss;
  peer.phase = report.phase;
  for (const auto& [from, rounds] : report.staleness) peer.staleness = std::max(peer.staleness, rounds);
  double timeout =
      kSilenceGrace + 2 * gossamer::seconds(status_report_interval(peers_.size())) + report.quiet_s;
  if (!std::isnan(report.step_s)) timeout += 2 * report.step_s;
  if (result_) {
    peer.state = LivePeer::State::finished;
  } else if (ended_) {
    peer.state = LivePeer::State::stopped;
  } else if (peer.silent_s > timeout) {
    peer.state = LivePeer::State::silent;
  } else if (report.blocked_s() >= 1 && (report.transfers.empty() || report.blocked_s() >= kRateWindow)) {
    peer.state = LivePeer::State::waiting;
    peer.waiting_s = report.blocked_s();
    peer.waiting_for = report.waiting_for;
  } else {
    peer.state = LivePeer::State::training;
    if (gossamer::seconds(now - known.last_report) < kActivityLifetime)
      peer.activity = info_.names.apply(describe_activity(report, peer_hosts()));
  }

  const bool is_outdated = gossamer::seconds(ended_.value_or(now) - known.last_report) > timeout;
  if (peer.state == LivePeer::State::stopped || is_outdated) return;
  if (peer.waiting_s >= kRateWindow) {  // the rates advance with steps, so they still precede the stall
    peer.waiting_share = 1;
    peer.bytes_per_s = 0;
    return;
  }
  peer.step_s = report.step_s;
  peer.waiting_share = report.waiting_share;
  if (const double elapsed = report.seconds - known.from.seconds; elapsed > 0)
    peer.bytes_per_s = static_cast<double>(report.bytes_sent - known.from.bytes_sent) / elapsed;
}

std::vector<LivePeer> LiveRun::peers(Time now) const {
  std::vector<LivePeer> all;
  for (PeerId id = 0; id < peers_.size(); ++id) {
    LivePeer& peer = all.emplace_back(LivePeer{.host = info_.hosts[id], .name = info_.names.name(id)});
    if (peer.name.empty()) peer.name = peer.host;
    if (peers_[id].status_report) add_report(peer, id, now);
    if (!peers_[id].present)
      peer.state = LivePeer::State::gone;
    else if (peers_[id].joining)
      peer.state = LivePeer::State::joining;
  }
  return all;
}

std::vector<LiveEdge> LiveRun::edges(Time now) const {
  const std::vector<LivePeer> senders = peers(now);
  std::vector<LiveEdge> all;
  for (PeerId from = 0; from < peers_.size(); ++from) {
    const PeerState& known = peers_[from];
    if (!known.status_report || !known.present || known.joining) continue;
    const double elapsed = known.status_report->seconds - known.from.seconds;
    for (const auto& [to, bytes] : known.status_report->sent_to) {
      const auto before = known.from.sent_to.find(to);
      std::uint64_t recent_bytes = bytes;
      if (before != known.from.sent_to.end()) recent_bytes -= before->second;
      if (recent_bytes == 0 || elapsed <= 0 || to >= peers_.size() || !peers_[to].present) continue;
      LiveEdge edge{.from = from, .to = to};
      if (senders[from].bytes_per_s > 0) edge.bytes_per_s = static_cast<double>(recent_bytes) / elapsed;
      if (peers_[to].status_report)
        if (const auto rounds = peers_[to].status_report->staleness.find(from);
            rounds != peers_[to].status_report->staleness.end())
          edge.staleness = rounds->second;
      all.push_back(edge);
    }
  }
  return all;
}

LiveSample LiveRun::mean() const {
  LiveSample mean;
  double count = 0;
  double loss_weights = 0;
  double loss = 0;
  for (const PeerState& peer : peers_) {
    if (!peer.status_report || !peer.present || peer.joining) continue;
    ++count;
    mean.step += static_cast<double>(peer.status_report->step);
    mean.bytes += static_cast<double>(peer.sent_before + peer.status_report->bytes_sent);
    mean.seconds = std::max(mean.seconds, peer.status_report->seconds);
    if (std::isnan(peer.loss)) continue;
    loss_weights += peer.status_report->loss_weight;
    loss += peer.status_report->loss_weight * peer.loss;
    mean.min_loss = std::fmin(mean.min_loss, peer.loss);
    mean.max_loss = std::fmax(mean.max_loss, peer.loss);
  }
  if (count > 0) {
    mean.step /= count;
    mean.bytes /= count;
  }
  if (loss_weights > 0) mean.loss = loss / loss_weights;
  for (double LiveSample::*value : {&LiveSample::accuracy, &LiveSample::consensus_distance})
    for (auto at = samples_.rbegin(); at != samples_.rend() && std::isnan(mean.*value); ++at)
      mean.*value = (*at).*value;
  return mean;
}

double LiveRun::seconds(Time now) const {
  if (started_) return std::max(0.0, gossamer::seconds(ended_.value_or(now) - *started_));
  return 0;
}

StatusReport LiveRun::job_status() const {
  return peers_[info_.aggregator].status_report.value_or(StatusReport{.phase = RunPhase::starting});
}

double LiveRun::seconds_left() const { return ended_ ? kUnknown : job_status().left_s; }

std::string LiveRun::stalled(Time now) const {
  if (ended_) return {};
  const auto stall = stalls_.current(known_until(now));
  return stall ? info_.names.apply(stall->text) : std::string();
}

}  // namespace gossamer
