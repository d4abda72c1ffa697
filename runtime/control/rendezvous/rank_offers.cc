#include "runtime/control/rendezvous/rank_offers.h"

#include <fmt/format.h>

#include "runtime/control/rendezvous/rejoin_service.h"

namespace gossamer::control {

bool RankOffers::is_vacant(PeerId rank) const {
  if (rank >= options_.peers || reserved_.contains(rank)) return false;
  return members_.active() ? !members_.alive(rank) : rendezvous_.awaits(rank);
}

// A run in progress offers its spare ranks first, because an initial one may belong to a member of an earlier
// job. Rank 0 belongs to the machine that invites.
std::optional<PeerId> RankOffers::unused_rank() const {
  const std::size_t first = members_.active() ? options_.initial_peers : 0;
  for (std::size_t offset = 0; offset < options_.peers; ++offset) {
    const auto rank = static_cast<PeerId>((first + offset) % options_.peers);
    if (rank == 0 || !is_vacant(rank)) continue;
    const wire::Departure* const departure = members_.log().departure(rank);
    if (!departure || departure->kind() == wire::Departure::ABSENT) return rank;
  }
  return std::nullopt;
}

// A machine may restart before its failure is noticed. If its rank outlives that time, another one has it.
bool RankOffers::may_become_vacant(PeerId rank) {
  if (!members_.active() || rank >= options_.peers || rank == members_.self() || !members_.alive(rank))
    return false;
  const Instant since = wanted_since_.try_emplace(rank, steady_now()).first->second;
  return steady_now() - since < options_.heartbeat_timeout + 3 * options_.heartbeat_interval;
}

void RankOffers::on_request(ControlLink& link, const wire::RankRequest& request) {
  if (members_.active() && !options_.elastic)
    return send_rejection(link, wire::Rejection::STARTED,
                          "the run has already started; to add machines later, use membership.mode=elastic");
  std::optional<PeerId> chosen = unused_rank();
  if (request.has_preferred()) {
    if (may_become_vacant(request.preferred()))
      return send_rejection(
          link, wire::Rejection::NOT_IN_RUN,
          fmt::format("rank {}, which this machine had before, is still in use", request.preferred()));
    if (is_vacant(request.preferred())) chosen = request.preferred();
  }
  if (!chosen)
    return send_rejection(
        link, wire::Rejection::NOT_IN_RUN,
        fmt::format("no rank is vacant, because other machines hold all {}; to replace one that is gone for "
                    "good, set "
                    "GOSSAMER_RANK to its rank, and for a larger run, restart it with more --peers",
                    options_.peers));
  if (request.has_preferred()) wanted_since_.erase(request.preferred());
  const PeerId rank = *chosen;

  wire::Frame frame;
  wire::RankOffer& offer = *frame.mutable_rank_offer();
  offer.set_rank(rank);
  offer.set_peers(static_cast<std::uint32_t>(options_.peers));
  offer.set_initial_peers(static_cast<std::uint32_t>(options_.initial_peers));
  if (members_.active()) *offer.mutable_addresses() = fallbacks_for(link, members_, members_.self());
  reserved_[rank] = link.shared_from_this();
  links_.set_handler(reserved_[rank], this);
  link.send(frame);
}

void RankOffers::tick() {
  if (!members_.active()) return;
  for (const auto& [rank, link] : reserved_)
    if (members_.alive(rank) && !link->finishing()) link->finish(Duration::zero());
}

void RankOffers::on_closed(ControlLink& link, ControlLink::CloseReason) {
  std::erase_if(reserved_, [&](const auto& entry) { return entry.second.get() == &link; });
}

}  // namespace gossamer::control
