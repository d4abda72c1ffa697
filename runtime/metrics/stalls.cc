#include "runtime/metrics/stalls.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "base/text.h"

namespace gossamer {
namespace {

constexpr std::size_t kPeersNamed = 4;
constexpr Duration kQuietMost = std::chrono::hours(1);

Round first_round(const std::map<PeerId, Round>& waiting) {
  Round first = waiting.begin()->second;
  for (const auto& [peer, round] : waiting) first = std::min(first, round);
  return first;
}

}  // namespace

std::string peer_list(const std::set<PeerId>& peers) {
  std::string text = peers.size() == 1 ? "peer" : "peers";
  const std::size_t named = peers.size() <= kPeersNamed ? peers.size() : kPeersNamed - 1;
  std::size_t count = 0;
  for (const PeerId peer : peers) {
    if (count == named) break;
    const bool last = ++count == peers.size();
    text += fmt::format("{}{}", count == 1 ? " " : last ? " and " : ", ", peer);
  }
  return named == peers.size() ? text : text + fmt::format(" and {} others", peers.size() - named);
}

StallDetector::StallDetector(PeerId self, Duration timeout, Duration status_report, std::function<std::string(PeerId)> host)
    : self_(self), deadline_(timeout), status_report_(status_report), host_(std::move(host)) {}

void StallDetector::update(PeerId peer, const StatusReport& status_report, Time now) { peers_[peer] = {status_report, now}; }

// Peers block one after another, so they count as blocked from half the timeout. A blocked peer keeps sending
// reports, so a stale report means that it has moved on.
bool StallDetector::waits(const Heard& heard, Time now) const {
  return heard.status_report.waiting_s >= seconds(deadline_) / 2 && now - heard.at < deadline_ + 3 * status_report_;
}

std::optional<StallDetector::Word> StallDetector::next_message(Time now, std::optional<PeerId> only) {
  const auto still_waits = [&](const auto& one) {
    const auto heard = peers_.find(one.first);
    return heard != peers_.end() && waits(heard->second, now) && heard->second.status_report.round == one.second;
  };
  if (told_ && std::ranges::none_of(told_->waiting, still_waits)) {
    Word word{fmt::format("round {} continued after {}", first_round(told_->waiting),
                          format_duration(seconds(now - told_->since))),
              true};
    told_.reset();
    return word;
  }
  if (now < quiet_until_) return std::nullopt;
  std::optional<Stall> stall = current(now);
  if (!stall || (only && stall->slow != only)) return std::nullopt;
  // Reset the backoff after a long period without stalls.
  const bool fresh = quiet_ == Duration{} || now - quiet_until_ > quiet_;
  quiet_ = fresh ? 12 * deadline_ : std::min(2 * quiet_, std::max(kQuietMost, 12 * deadline_));
  quiet_until_ = now + quiet_;
  told_ = std::move(stall);
  return Word{told_->text, false};
}

std::optional<StallDetector::Stall> StallDetector::current(Time now) const {
  std::set<PeerId> waiting, at_work;
  double longest = 0;
  for (const auto& [peer, heard] : peers_) {
    const bool waits_now = waits(heard, now);
    (waits_now ? waiting : at_work).insert(peer);
    if (waits_now) longest = std::max(longest, heard.status_report.waiting_s);
  }
  if (longest < seconds(deadline_)) return std::nullopt;
  std::map<PeerId, std::set<PeerId>> kept_waiting;  // by the peer that they wait for
  bool all_for_neighbours = true;
  for (const PeerId peer : waiting) {
    const std::vector<PeerId>& neighbours = peers_.at(peer).status_report.waiting_for;
    all_for_neighbours &= !neighbours.empty();
    // A peer that is not waiting for a neighbour is in a barrier, and so waits for all running peers.
    for (const PeerId other : neighbours.empty() ? at_work : std::set(neighbours.begin(), neighbours.end()))
      if (!waiting.contains(other)) kept_waiting[other].insert(peer);
  }
  // If others are waiting for this peer, it was the straggler and has recovered.
  const bool was_slow = kept_waiting.erase(self_) > 0;
  if (kept_waiting.empty() && (was_slow || !all_for_neighbours)) return std::nullopt;

  std::optional<PeerId> slow;  // empty for a circular wait
  std::set<PeerId> others, rest;
  for (const auto& [peer, their] : kept_waiting) {
    rest.insert(peer);
    if (their.size() <= others.size()) continue;
    slow = peer;
    others = their;
  }
  Stall stall{.slow = slow, .since = now + -from_seconds(longest)};
  for (const PeerId peer : slow ? others : waiting) stall.waiting[peer] = peers_.at(peer).status_report.round;
  const Round round = first_round(stall.waiting);
  if (!slow) {
    stall.text = fmt::format("round {}: {} are waiting for each other", round, peer_list(waiting));
    return stall;
  }
  rest.erase(*slow);
  stall.text = fmt::format("round {}: {} {} waiting for {}", round, peer_list(others),
                           others.size() == 1 ? "s" : "", describe(*slow, now));
  if (!rest.empty())
    stall.text +=
        fmt::format("; {} {} also blocking other peers", peer_list(rest), rest.size() == 1 ? "s" : "");
  return stall;
}

Duration StallDetector::standstill(Time now) const {
  const auto stall = current(now);
  if (!stall || stall->slow || stall->waiting.size() < peers_.size()) return {};
  double shortest = peers_.at(stall->waiting.begin()->first).status_report.waiting_s;
  for (const auto& [peer, heard] : peers_) shortest = std::min(shortest, heard.status_report.waiting_s);
  return from_seconds(shortest);
}

std::string StallDetector::describe(PeerId peer, Time now) const {
  const std::string host = host_(peer);
  std::string text = fmt::format("peer {}{}", peer, host.empty() ? "" : fmt::format(" ({})", host));
  const auto found = peers_.find(peer);
  if (found == peers_.end()) return text + ", which has not reported yet";
  return text + fmt::format(", last seen {:.0f} s ago", seconds(now - found->second.at));
}

}  // namespace gossamer
