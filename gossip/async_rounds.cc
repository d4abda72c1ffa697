#include "gossip/async_rounds.h"

#include <algorithm>
#include <bit>
#include <set>

namespace gossamer {
namespace {

// A round is overdue after this multiple of the usual time of a round.
constexpr int kOverdueFactor = 4;
// The initial value and the lower bound of that usual time.
constexpr Duration kFirstRoundTime = std::chrono::milliseconds(250);
constexpr Duration kShortestRoundTime = std::chrono::milliseconds(10);

// Returns the open round that has not been set aside, or null. Only the newest one can be that round.
const OpenRound* awaited_round(const OpenRounds& open) {
  if (open.empty()) return nullptr;
  const OpenRound& newest = open.rbegin()->second;
  return newest.set_aside ? nullptr : &newest;
}

// Includes the partners of chunks that have not started, and those whose reply has not been mixed yet.
std::set<PeerId> partners_of(const OpenRounds& open) {
  std::set<PeerId> partners;
  for (const auto& [number, round] : open) {
    for (const ChunkExchange& exchange : round.exchanges) {
      for (const Await& await : exchange.awaits) partners.insert(await.from);
      for (const UnsentPayload& payload : exchange.sends)
        partners.insert(payload.what.to.begin(), payload.what.to.end());
    }
  }
  return partners;
}

}  // namespace

AsyncRounds::AsyncRounds(const EngineSetup& setup, const MixerTraits& traits, const Clock& clock,
                         const ViewSchedule& views)
    : self_(setup.self),
      peers_(setup.peers),
      max_skips_(setup.max_skips),
      has_server_(traits.server.has_value()),
      clock_(clock),
      views_(views),
      usual_round_time_(kFirstRoundTime),
      requesters_(views.neighbours()) {}

bool AsyncRounds::can_publish(const OpenRounds& open, Round next_round) const {
  return skips_ < max_skips_ || can_set_aside(open, next_round);
}

// Once this is true, it stays true until the next model or view, or until the round closes.
bool AsyncRounds::can_set_aside(const OpenRounds& open, Round next_round) const {
  if (has_server_ || open.size() > kMaxSetAside) return false;
  const OpenRound* const round = awaited_round(open);
  if (!round || clock_.now() < round->overdue) return false;
  return !edges_to_idle_neighbours(open, next_round).out.empty();
}

bool AsyncRounds::should_open_round(OpenRounds& open) {
  if (skips_ >= max_skips_) {
    open.rbegin()->second.set_aside = true;
    skips_ = 0;
  }
  skipped_last_exchange_ = awaited_round(open) != nullptr;
  if (skipped_last_exchange_) ++skips_;
  return !skipped_last_exchange_;
}

Neighbourhood AsyncRounds::edges_to_idle_neighbours(const OpenRounds& open, Round next_round) const {
  const std::set<PeerId> busy = partners_of(open);
  const auto is_unavailable = [&](const Edge& edge) {
    return busy.contains(edge.peer) || !views_.latest().reaches(self_, edge.peer);
  };
  Neighbourhood edges;
  const auto graphs = static_cast<std::uint32_t>(2 * std::bit_width(peers_));
  for (std::uint32_t later = 0; later < graphs && edges.out.empty(); ++later) {
    edges = views_.latest_edges(next_round, later);
    std::erase_if(edges.out, is_unavailable);
  }
  return edges;
}

void AsyncRounds::round_opened(OpenRound& round) const {
  round.overdue = round.opened + kOverdueFactor * usual_round_time_;
}

void AsyncRounds::round_closed(const OpenRound& round) {
  if (!round.set_aside) skips_ = 0;
  // The estimate must follow a slow network quickly. Its growth is limited nevertheless, or one partner that
  // was frozen for a long time would delay the detection of the next one.
  const Duration elapsed = clock_.now() - round.opened;
  const Duration limited = std::clamp(elapsed, usual_round_time_ / 2, kOverdueFactor * usual_round_time_);
  usual_round_time_ = std::max(kShortestRoundTime, limited);
}

std::optional<Time> AsyncRounds::deadline(const OpenRound& round) const {
  if (skips_ < max_skips_ || clock_.now() >= round.overdue) return std::nullopt;
  return round.overdue;
}

void AsyncRounds::extend_requesters() {
  for (const PeerId peer : views_.neighbours())
    if (std::ranges::find(requesters_, peer) == requesters_.end()) requesters_.push_back(peer);
}

}  // namespace gossamer
