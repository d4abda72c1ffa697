#include "runtime/control/rendezvous/rank_offers.h"

#include <fmt/format.h>

#include "runtime/control/rendezvous/rejoin_service.h"

namespace gossamer::control {

bool RankOffers::is_vacant(PeerId rank) const {
  if (rank >= options_.peers || reserved_.contains(rank)) return false;
  return members_.active() ? !members_.alive(rank) : rendezvous_.awaits(rank);
}

void RankOffers::on_request(ControlLink& link, const wire::RankRequest& request) {
  if (members_.active() && !options_.elastic)
    return send_rejection(link, wire::Rejection::STARTED,
                          "the run has already started; to add machines later, use membership.mode=elastic");
  PeerId rank = 0;
  if (request.has_preferred() && is_vacant(request.preferred())) rank = request.preferred();
  while (rank < options_.peers && !is_vacant(rank)) ++rank;
  if (rank == options_.peers)
    return send_rejection(
        link, wire::Rejection::NOT_IN_RUN,
        fmt::format(
            "no rank is vacant, because other machines hold all {}; a rank becomes free when its machine "
            "leaves or its failure is noticed, and a larger run needs a restart with more --peers",
            options_.peers));

  wire::Frame frame;
  wire::RankOffer& offer = *frame.mutable_rank_offer();
  offer.set_rank(rank);
  offer.set_peers(static_cast<std::uint32_t>(options_.peers));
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
