#include "gossip/round_pacer.h"

#include <algorithm>

namespace gossamer {

void RoundPacer::observe() {
  deadline_.reset();
  for (SentRound& sent : recent_)
    if (!sent.ended && std::ranges::none_of(sent.receivers, std::cref(links_.is_sending_to)))
      sent.ended = clock_.now();
}

bool RoundPacer::holds(Round round, PeerId to) {
  if (recent_.empty()) return false;
  SentRound& previous = recent_.back();
  if (previous.round == round || previous.ended || previous.receivers.contains(to)) return false;
  const Time now = clock_.now();
  if (!previous.holds_next_until) {
    const Times times = estimate();
    const Duration head_start = now - previous.began;
    if (head_start >= times.sending) return false;
    // The head start contains a local step, so the second bound is about the time of an undisturbed round.
    const Duration margin = std::min(times.round_trip, times.round_trip / 2 + head_start);
    previous.holds_next_until = previous.began + times.sending + margin;
  }
  if (now >= *previous.holds_next_until) return false;
  deadline_ = previous.holds_next_until;
  return true;
}

void RoundPacer::count_send(Round round, std::span<const PeerId> to) {
  constexpr std::size_t kRememberedRounds = 8;
  if (recent_.empty() || recent_.back().round != round)
    recent_.push_back({.round = round, .began = clock_.now()});
  if (recent_.size() > kRememberedRounds) recent_.pop_front();
  recent_.back().receivers.insert(to.begin(), to.end());
  recent_.back().ended.reset();
}

// A round ends one round trip after its last byte has left. Slow links, queues and late polls only ever add
// to both measurements, so their minima count.
RoundPacer::Times RoundPacer::estimate() const {
  Duration shortest_round = Duration::max();
  Duration shortest_round_trip = Duration::max();
  for (const SentRound& sent : recent_) {
    if (sent.ended) shortest_round = std::min(shortest_round, *sent.ended - sent.began);
    for (const PeerId to : sent.receivers) {
      const Duration round_trip = links_.round_trip(to);
      if (round_trip > Duration::zero()) shortest_round_trip = std::min(shortest_round_trip, round_trip);
    }
  }
  if (shortest_round == Duration::max() || shortest_round <= shortest_round_trip) return {};
  return {.sending = shortest_round - shortest_round_trip, .round_trip = shortest_round_trip};
}

}  // namespace gossamer
