#include "runtime/control/mesh/membership_reporter.h"

#include <fmt/format.h>

#include "runtime/control/net/addresses.h"

namespace gossamer::control {

namespace {

Death::Cause cause_of(wire::Departure::Kind kind) {
  switch (kind) {
    case wire::Departure::HEARTBEAT_TIMEOUT: return Death::Cause::heartbeat_timeout;
    case wire::Departure::EXITED: return Death::Cause::process_exited;
    case wire::Departure::PROTOCOL_VIOLATION:
    case wire::Departure::DUPLICATE_PROCESS: return Death::Cause::protocol_violation;
    default: return Death::Cause::connection_reset;
  }
}

}  // namespace

Roster::Entry MembershipReporter::make_entry(PeerId rank) const {
  const wire::Member& member = members_[rank];
  return {.rank = rank,
          .host = member.host(),
          .address = member.address(),
          .control_port = static_cast<std::uint16_t>(member.control_port()),
          .pid = member.pid(),
          .incarnation = member.incarnation(),
          .transport_address = member.transport_address(),
          .alive = members_.alive(rank),
          .slot = static_cast<std::uint16_t>(member.place().slot()),
          .machine = member.place().machine(),
          .outbound_only = member.outbound_only()};
}

Death MembershipReporter::make_death(const wire::Departure& departure, std::int64_t pid) const {
  return {.rank = departure.rank(),
          .host = members_[departure.rank()].host(),
          .pid = pid,
          .silent = Duration(departure.silent_ns()),
          .cause = cause_of(departure.kind()),
          .detected_by = departure.detected_by(),
          .incarnation = departure.incarnation(),
          .announced = is_graceful(departure.kind())};
}

Roster MembershipReporter::report_joined(bool started) {
  Roster roster{.self = members_.self(),
                .started = started,
                .id = members_.run_id(),
                .shares_hosts = members_.network().shares_hosts(),
                .round_trip = std::chrono::microseconds(members_.network().round_trip_us()),
                .bandwidth = static_cast<double>(members_.network().bandwidth())};
  std::vector<Incarnation> incarnations;
  for (PeerId rank = 0; rank < members_.size(); ++rank) {
    roster.peers.edit().push_back(make_entry(rank));
    incarnations.push_back(members_[rank].incarnation());
  }
  send_window_.open(incarnations);

  std::vector<PeerId> departed;
  bool run_ended = false;
  for (PeerId rank = 0; rank < members_.size(); ++rank) {
    const wire::Departure* departure = members_.log().departure(rank);
    if (departure == nullptr) continue;
    const bool left = is_graceful(departure->kind());
    if (left) departed.push_back(rank);
    if (departure->kind() == wire::Departure::LEFT) run_ended = true;
    send_window_.close(
        rank, incarnations[rank],
        {Errc::peer_gone, fmt::format("peer {} {} before this peer joined", rank, left ? "left" : "died")});
  }
  event_queue_.initialize(std::move(incarnations), std::move(departed), run_ended);

  const wire::Member& local = members_.local();
  if (started) log_.info("control: joined the run in progress as peer {}", local.rank());
  log_.debug("control: rank {} of {} peers, reachable at {}", local.rank(), members_.size(),
             format_host_port(local.address(), local.control_port()));
  return roster;
}

void MembershipReporter::report_departure(const wire::Departure& departure) {
  const PeerId rank = departure.rank();
  const wire::Member& member = members_[rank];
  const std::string peer = fmt::format("peer {} (host {})", rank, member.host());
  if (is_graceful(departure.kind())) {
    log_.debug("control: {} left", peer);
    send_window_.close(rank, departure.incarnation(), {Errc::peer_gone, peer + " has left"});
    return event_queue_.add_departed(rank, departure.kind() == wire::Departure::LEFT);
  }
  // Debug level, because the session reports the death together with its consequences.
  log_.debug("control: rank {} (host {}, pid {}) is dead: {}; silent for {:.3f} s; detected by rank {}", rank,
             member.host(), member.pid(), describe(departure.kind()),
             seconds(Duration(departure.silent_ns())), departure.detected_by());
  send_window_.close(rank, departure.incarnation(),
                     {Errc::peer_gone, fmt::format("{} is dead: {}", peer, describe(departure.kind()))});
  event_queue_.add(make_death(departure, member.pid()));
}

void MembershipReporter::report_unseen_departure(const wire::Departure& departure) {
  event_queue_.add_unseen(make_death(departure, 0));
}

void MembershipReporter::report_arrival(PeerId rank) {
  const wire::Member& member = members_[rank];
  log_.debug("control: rank {} (host {}, pid {}) rejoined as incarnation {}", rank, member.host(),
             member.pid(), member.incarnation());
  event_queue_.add(make_entry(rank));
}

void MembershipReporter::report_broadcast(const wire::Broadcast& broadcast) {
  event_queue_.add(Message{broadcast.rank(), broadcast.topic(), broadcast.content()},
                   broadcast.incarnation());
}

void MembershipReporter::report_leaving() {
  send_window_.close_all({Errc::peer_gone, "this peer is leaving"});
}

void MembershipReporter::report_left() { event_queue_.set_error({Errc::peer_gone, "this peer has left"}); }

void MembershipReporter::report_evicted(const std::string& reason) {
  log_.error("control: evicted from the run: {}", reason);
  const Error error{Errc::timed_out, reason};  // eviction usually follows a heartbeat timeout
  send_window_.close_all(error);
  event_queue_.set_error(error);
}

}  // namespace gossamer::control
