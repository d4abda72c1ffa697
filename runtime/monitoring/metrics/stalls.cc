#include "runtime/monitoring/metrics/stalls.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "base/text.h"

namespace gossamer {
namespace {

constexpr Duration kBackoffMax = std::chrono::hours(1);

std::uint64_t first_blocked_step(const std::map<PeerId, std::uint64_t>& waiting) {
  std::uint64_t first = waiting.begin()->second;
  for (const auto& [peer, step] : waiting) first = std::min(first, step);
  return first;
}

}  // namespace

StallDetector::StallDetector(PeerId self, Duration timeout, Duration report_interval, PeerHosts hosts)
    : self_(self), timeout_(timeout), report_interval_(report_interval), hosts_(std::move(hosts)) {}

void StallDetector::update(PeerId peer, const StatusReport& status_report, Time now) {
  peers_[peer] = {status_report, now};
}

// Whether a peer that is not blocked itself is merely slow. It keeps reporting while it trains or moves data,
// and announces other work beforehand.
bool StallDetector::is_busy(PeerId peer, Time now) const {
  const auto found = peers_.find(peer);
  if (found == peers_.end()) return false;
  const auto& [report, at] = found->second;
  return seconds(now - at) < seconds(std::max(timeout_, 2 * report_interval_)) + report.quiet_s;
}

// Whether a peer is blocked. The threshold is half the timeout, because peers block at different times.
// A blocked peer keeps sending reports, so a peer whose report is stale does not count.
bool StallDetector::waits(const Received& received, Time now) const {
  return received.status_report.blocked_s() >= seconds(timeout_) / 2 &&
         now - received.at < timeout_ + 3 * report_interval_;
}

std::optional<StallDetector::Message> StallDetector::next_message(Time now, std::optional<PeerId> only) {
  const auto still_waits = [&](const auto& one) {
    const auto received = peers_.find(one.first);
    return received != peers_.end() && waits(received->second, now) &&
           received->second.status_report.step == one.second;
  };
  if (reported_ && std::ranges::none_of(reported_->waiting, still_waits)) {
    Message message{fmt::format("step {} continued after {}", first_blocked_step(reported_->waiting),
                                format_duration(seconds(now - reported_->since))),
                    true};
    reported_.reset();
    return message;
  }
  if (now < quiet_until_) return std::nullopt;
  std::optional<Stall> stall = current(now);
  if (!stall || (only && stall->slow != only)) return std::nullopt;
  // Reset the backoff after a long period without stalls.
  const bool fresh = backoff_ == Duration{} || now - quiet_until_ > backoff_;
  const Duration initial = 12 * timeout_;
  if (fresh)
    backoff_ = initial;
  else
    backoff_ = std::min(2 * backoff_, std::max(kBackoffMax, initial));
  quiet_until_ = now + backoff_;
  reported_ = std::move(stall);
  return Message{reported_->text, false};
}

std::optional<StallDetector::Stall> StallDetector::current(Time now) const {
  std::set<PeerId> waiting;
  std::set<PeerId> running;
  double longest = 0;
  for (const auto& [peer, received] : peers_) {
    if (waits(received, now)) {
      waiting.insert(peer);
      longest = std::max(longest, received.status_report.blocked_s());
    } else {
      running.insert(peer);
    }
  }
  if (longest < seconds(timeout_)) return std::nullopt;
  std::map<PeerId, std::set<PeerId>> blocked_by;  // maps a straggler to the peers that wait for it
  bool all_for_neighbours = true;
  for (const PeerId peer : waiting) {
    const std::vector<PeerId>& neighbours = peers_.at(peer).status_report.waiting_for;
    std::set<PeerId> awaited(neighbours.begin(), neighbours.end());
    if (awaited.empty()) {  // the peer is in a barrier, and so waits for all running peers
      all_for_neighbours = false;
      awaited = running;
    }
    for (const PeerId other : awaited)
      if (!waiting.contains(other)) blocked_by[other].insert(peer);
  }
  // If others are waiting for this peer, it was the straggler and has recovered.
  const auto is_excused = [&](const auto& entry) {
    return entry.first == self_ || is_busy(entry.first, now);
  };
  const bool has_cause = std::erase_if(blocked_by, is_excused) > 0;
  if (blocked_by.empty() && (has_cause || !all_for_neighbours)) return std::nullopt;

  // Breaks ties.
  const auto silence = [&](PeerId peer) {
    return peers_.contains(peer) ? now - peers_.at(peer).at : Duration::max();
  };
  std::optional<PeerId> slow;  // empty for a circular wait
  std::set<PeerId> others;     // the peers that wait for `slow`
  std::set<PeerId> rest;       // further stragglers
  for (const auto& [peer, blocked] : blocked_by) {
    rest.insert(peer);
    if (slow && std::pair(blocked.size(), silence(peer)) <= std::pair(others.size(), silence(*slow)))
      continue;
    slow = peer;
    others = blocked;
  }
  Stall stall{.slow = slow, .since = now + -from_seconds(longest)};
  for (const PeerId peer : slow ? others : waiting) stall.waiting[peer] = peers_.at(peer).status_report.step;
  const std::uint64_t step = first_blocked_step(stall.waiting);
  if (!slow) {
    for (const PeerId peer : waiting)
      if (peers_.at(peer).status_report.idle_s < seconds(timeout_)) return std::nullopt;
    stall.text = fmt::format("step {}: {} are waiting for the data network, which delivers nothing", step,
                             peer_list(waiting));
    return stall;
  }
  rest.erase(*slow);
  stall.text = fmt::format("step {}: {} {} waiting for {}", step, peer_list(others),
                           others.size() == 1 ? "is" : "are", describe(*slow, now));
  if (!rest.empty())
    stall.text +=
        fmt::format("; {} {} also blocking other peers", peer_list(rest), rest.size() == 1 ? "is" : "are");
  return stall;
}

std::vector<PeerId> StallDetector::causes_of_wait(PeerId peer, Time now) const {
  // A peer may have been blocked when it failed, but then it has stopped saying so.
  const auto is_blocked = [&](PeerId one) {
    const auto found = peers_.find(one);
    return found != peers_.end() && found->second.status_report.blocked_s() >= seconds(report_interval_) &&
           now - found->second.at < 3 * report_interval_;
  };
  if (!is_blocked(peer)) return {};
  std::set<PeerId> causes;
  std::set<PeerId> reached = {peer};
  for (std::vector<PeerId> open = {peer}; !open.empty();) {
    std::vector<PeerId> awaited = peers_.at(open.back()).status_report.waiting_for;
    open.pop_back();
    if (awaited.empty())  // it is in a barrier
      for (const auto& [other, received] : peers_) awaited.push_back(other);
    for (const PeerId other : awaited) {
      if (!reached.insert(other).second) continue;
      if (is_blocked(other))
        open.push_back(other);
      else
        causes.insert(other);
    }
  }
  return {causes.begin(), causes.end()};
}

Duration StallDetector::deadlock_time(Time now) const {
  const auto is_blocked = [&](const auto& entry) { return waits(entry.second, now); };
  if (peers_.empty() || !std::ranges::all_of(peers_, is_blocked)) return {};
  double shortest = peers_.begin()->second.status_report.blocked_s();
  for (const auto& [peer, received] : peers_)
    shortest = std::min(shortest, received.status_report.blocked_s());
  if (members_changed_) shortest = std::min(shortest, seconds(now - *members_changed_));
  return from_seconds(shortest);
}

std::string StallDetector::describe(PeerId peer, Time now) const {
  const std::string text = describe_peer(peer, hosts_);
  const auto found = peers_.find(peer);
  if (found == peers_.end()) return text + ", which has not reported yet";
  return text + fmt::format(", last seen {:.0f} s ago", seconds(now - found->second.at));
}

}  // namespace gossamer
