#include "runtime/control/mesh/member_table.h"

#include <fmt/format.h>

#include "runtime/control/mesh/overlay.h"

namespace gossamer::control {

namespace {

MemberTable::Status status_after(const wire::Departure& departure) {
  return is_graceful(departure.kind()) ? MemberTable::Status::left : MemberTable::Status::dead;
}

}  // namespace

bool is_graceful(wire::Departure::Kind kind) {
  return kind == wire::Departure::LEFT || kind == wire::Departure::ABORTED;
}

std::string_view describe(wire::Departure::Kind kind) {
  switch (kind) {
    case wire::Departure::LEFT:
    case wire::Departure::ABORTED: return "left the run";
    case wire::Departure::RESET: return "connection reset";
    case wire::Departure::HEARTBEAT_TIMEOUT: return "heartbeat timeout";
    case wire::Departure::EXITED: return "process exited";
    case wire::Departure::PROTOCOL_VIOLATION: return "protocol violation";
    case wire::Departure::DUPLICATE_PROCESS: return "two processes joined with the same rank";
    case wire::Departure::ABSENT: return "has not joined";
    default: return "unknown reason";
  }
}

bool is_valid(const wire::Member& member, std::size_t peers) {
  return member.rank() < peers && member.control_port() > 0 && member.control_port() <= 65535 &&
         member.incarnation() > 0;
}

void MemberTable::initialize(const wire::Roster& roster, PeerId self) {
  phase_ = Phase::active;
  run_id_ = roster.run();
  network_ = roster.network();
  self_ = self;
  members_.assign(roster.members().begin(), roster.members().end());
  status_.assign(size(), Status::alive);
  for (const wire::MembershipChange& change : roster.changes()) {
    if (change.has_departure()) {
      status_[change.departure().rank()] = status_after(change.departure());
      log_.add(change.departure());
    } else if (change.has_broadcast()) {
      log_.add(change.broadcast());  // not delivered, because it predates this peer
    } else {
      log_.add(change.arrival());
      if (change.arrival().member().instance() == local().instance()) local_arrival_ = change.arrival();
    }
  }
}

void MemberTable::evict_self(const std::string& reason) {
  if (!in_run()) return;
  phase_ = Phase::evicted;
  observer_.on_evicted(reason);
}

PeerId MemberTable::rank_at(std::size_t distance, bool ascending) const {
  const std::size_t offset = ascending ? distance : size() - distance;
  return static_cast<PeerId>((self_ + offset) % size());
}

bool MemberTable::ends_run(PeerId rank) const {
  return status_[rank] == Status::left &&
         (!elastic_ || log_.departure(rank)->kind() == wire::Departure::LEFT);
}

// When the run ends, departed neighbours are not replaced. Their replacements would be leaving too.
std::set<PeerId> MemberTable::nearest_alive(bool ascending) const {
  std::set<PeerId> ranks;
  for (std::size_t distance = 1, found = 0; distance < size() && found < kNeighboursPerSide; ++distance) {
    const PeerId rank = rank_at(distance, ascending);
    if (alive(rank)) ranks.insert(rank);
    found += alive(rank) || ends_run(rank);
  }
  if (local().outbound_only() && leader().value_or(self_) != self_) ranks.insert(*leader());
  return ranks;
}

// These are never replaced, because all links into a range of departed ranks would move to a single peer.
std::set<PeerId> MemberTable::far_alive(bool ascending) const {
  std::set<PeerId> ranks;
  for (const std::size_t distance : long_links(size()))
    if (const PeerId rank = rank_at(distance, ascending); alive(rank)) ranks.insert(rank);
  return ranks;
}

std::set<PeerId> MemberTable::neighbours() const {
  std::set<PeerId> ranks;
  for (const bool ascending : {true, false}) {
    ranks.merge(nearest_alive(ascending));
    ranks.merge(far_alive(ascending));
  }
  return ranks;
}

std::optional<PeerId> MemberTable::leader() const {
  for (const bool outbound_only : {false, true})
    for (PeerId rank = 0; rank < size(); ++rank) {
      const bool stays = rank == self_ ? active() : alive(rank);
      if (stays && members_[rank].outbound_only() == outbound_only) return rank;
    }
  return std::nullopt;
}

void MemberTable::apply(const wire::Departure& departure) {
  const PeerId rank = departure.rank();
  if (!in_run() || rank >= size()) return;
  const Incarnation known = members_[rank].incarnation();
  if (departure.incarnation() < known) return;
  if (rank == self_) {
    if (is_graceful(departure.kind()) && departure.incarnation() == known) return;
    return evict_self(fmt::format("peer {} declared this peer dead: {} after {} ms", departure.detected_by(),
                                  describe(departure.kind()), departure.silent_ns() / 1'000'000));
  }
  if (alive(rank)) remove(rank, departure);
  if (departure.incarnation() == known) return;

  // This peer missed the arrival, but others may have acted on it, so the departure must be reported.
  members_[rank].set_incarnation(departure.incarnation());
  members_[rank].set_instance(0);
  status_[rank] = status_after(departure);
  log_.add(departure);
  if (ends_run(rank)) run_is_ending_ = true;
  observer_.on_unseen_departure(departure);
  observer_.on_membership_changed();
}

void MemberTable::apply(const wire::Arrival& arrival) {
  const wire::Member& member = arrival.member();
  if (!in_run() || !is_valid(member, size())) return;
  const PeerId rank = member.rank();
  const wire::Member& known = members_[rank];
  if (member.incarnation() < known.incarnation()) return;
  if (member.incarnation() == known.incarnation()) {
    if (member.instance() == known.instance()) return;
    if (rank != self_) return declare_dead(rank, wire::Departure::DUPLICATE_PROCESS);
    return evict_self(fmt::format("another process (host {}, pid {}) joined with the same rank",
                                  member.host(), member.pid()));
  }
  if (rank == self_)
    return evict_self(
        fmt::format("this peer was declared dead and replaced by another process (host {}, pid {})",
                    member.host(), member.pid()));
  if (alive(rank)) remove(rank, arrival.previous());
  add(arrival);
}

void MemberTable::apply(const wire::Broadcast& broadcast) {
  const PeerId rank = broadcast.rank();
  if (!in_run() || rank >= size() || rank == self_ || !alive(rank)) return;
  if (broadcast.incarnation() != members_[rank].incarnation() || !log_.add(broadcast)) return;
  observer_.on_broadcast(broadcast);
  observer_.on_membership_changed();
}

void MemberTable::broadcast(std::string topic, std::string content) {
  if (!active()) return;
  wire::Broadcast broadcast;
  broadcast.set_rank(self_);
  broadcast.set_incarnation(local().incarnation());
  broadcast.set_number(++broadcasts_);
  broadcast.set_topic(std::move(topic));
  broadcast.set_content(std::move(content));
  log_.add(broadcast);
  observer_.on_membership_changed();
}

wire::Departure MemberTable::make_departure(PeerId rank, wire::Departure::Kind kind) const {
  wire::Departure departure;
  departure.set_rank(rank);
  departure.set_incarnation(members_[rank].incarnation());
  departure.set_kind(kind);
  departure.set_detected_by(self_);
  return departure;
}

void MemberTable::declare_dead(PeerId rank, wire::Departure::Kind kind, Duration silent) {
  if (!in_run() || !alive(rank)) return;
  wire::Departure departure = make_departure(rank, kind);
  departure.set_silent_ns(silent.count());
  remove(rank, std::move(departure));
}

// Removes the current incarnation of a live rank. `departure` may describe a later incarnation.
void MemberTable::remove(PeerId rank, wire::Departure departure) {
  departure.set_rank(rank);
  departure.set_incarnation(members_[rank].incarnation());
  status_[rank] = status_after(departure);
  log_.add(departure);
  if (ends_run(rank)) run_is_ending_ = true;
  observer_.on_departure(departure);
  observer_.on_membership_changed();
}

void MemberTable::add(const wire::Arrival& arrival) {
  const PeerId rank = arrival.member().rank();
  members_[rank] = arrival.member();
  status_[rank] = Status::alive;
  log_.add(arrival);
  observer_.on_arrival(rank);
  observer_.on_membership_changed();
}

}  // namespace gossamer::control
