// Offers vacant ranks to the launchers of invited machines (see request_rank() in join_query.h).
//
// A script may need minutes to join, or fail before it does. A rank is therefore reserved for as long as the
// launcher keeps its connection open, and not for a fixed time.
//
// A member that seems to be gone may only be asleep. Its rank therefore goes only to a launcher that asks for
// it, and other machines get ranks that have never been in use.
#pragma once

#include <map>
#include <optional>

#include "runtime/control/mesh/member_table.h"
#include "runtime/control/rendezvous/rendezvous.h"

namespace gossamer::control {

class RankOffers final : private ControlLink::Handler {
 public:
  RankOffers(const ControlOptions& options, const Rendezvous& rendezvous, const MemberTable& members,
             LinkPool& links)
      : options_(options), rendezvous_(rendezvous), members_(members), links_(links) {}

  void on_request(ControlLink& link, const wire::RankRequest& request);
  // Ends the reservations of the ranks that have become members. Call once per heartbeat interval.
  void tick();

 private:
  bool is_vacant(PeerId rank) const;
  std::optional<PeerId> unused_rank() const;
  bool may_become_vacant(PeerId rank);

  void on_closed(ControlLink& link, ControlLink::CloseReason) override;

  const ControlOptions& options_;
  const Rendezvous& rendezvous_;
  const MemberTable& members_;
  LinkPool& links_;
  std::map<PeerId, LinkPtr> reserved_;
  std::map<PeerId, Instant> wanted_since_;  // the ranks of live members for which a launcher is waiting
};

}  // namespace gossamer::control
