#include "runtime/control/rendezvous/rejoin_service.h"

#include <fmt/format.h>

#include <utility>

#include "runtime/control/rendezvous/rendezvous_state.h"

namespace gossamer::control {

namespace {

constexpr int kMaxFallbacks = 8;

std::string describe_member(const wire::Member& member) {
  return fmt::format("peer {} (host {}, pid {})", member.rank(), member.host(), member.pid());
}

std::string address_for(const ControlLink& client, const wire::Member& member) {
  // A member with a loopback address runs on this host, which the client has just reached.
  const bool translate = is_loopback_literal(member.address()) && !is_local(client.remote().address());
  return translate ? unmap_v4(client.local().address()).to_string() : member.address();
}

// A process that has left at the end of this run asks for its script's next one, whatever the settings are.
bool has_completed_run(const MemberTable& members, const wire::Join& join) {
  if (join.rank() >= members.size() || !members.ends_run(join.rank())) return false;
  return members[join.rank()].pid() == join.pid() && members[join.rank()].host() == join.host();
}

}  // namespace

std::string endpoint_for(const ControlLink& client, const wire::Member& member) {
  return format_host_port(address_for(client, member), member.control_port(), member.place().slot());
}

google::protobuf::RepeatedPtrField<std::string> fallbacks_for(const ControlLink& client,
                                                              const MemberTable& members, PeerId primary) {
  google::protobuf::RepeatedPtrField<std::string> endpoints;
  for (std::size_t step = 1; step < members.size() && endpoints.size() < kMaxFallbacks; ++step) {
    const auto rank = static_cast<PeerId>((members.self() + step) % members.size());
    if (members.alive(rank) && rank != primary && !members[rank].outbound_only())
      endpoints.Add(endpoint_for(client, members[rank]));
  }
  return endpoints;
}

void RejoinService::on_join(ControlLink& link, const wire::Join& join, const wire::Join& local) {
  if (!members_.in_run())
    return send_rejection(link, wire::Rejection::NOT_IN_RUN, "no longer a member of the run");
  if (!join.rejoin() && has_completed_run(members_, join))
    return send_rejection(link, wire::Rejection::NOT_IN_RUN, "the previous run is still shutting down");
  if (const auto rejection = check_compatibility(local, join, "the running peers")) {
    warnings_.add("rejected " + describe(join) + ": " + rejection->reason());
    return send_rejection(link, rejection->code(), rejection->reason());
  }
  if (!join.failure().empty()) {
    warnings_.add(describe_failure(join));
    return send_rejection(link, wire::Rejection::FAILED, "the run continues without this peer");
  }
  // The process may have an earlier request on a connection that has broken.
  for (const Request& earlier : waiting_)
    if (earlier.join.instance() == join.instance()) earlier.link->finish(kCloseTimeout);

  const Request request{link.shared_from_this(), join};
  links_.set_handler(request.link, this);
  waiting_.push_back(request);
  process_waiting();
  if (waiting_.empty() || waiting_.back().link != request.link) return;
  log_.debug("control: {} is waiting to rejoin: {}", describe(join), wait_reason(join));
  send_waiting(request);
}

void RejoinService::process_waiting() {
  if (!members_.in_run()) return;
  for (Request& request : std::exchange(waiting_, {})) {
    if (request.link->finishing()) continue;
    if (members_.leader() != members_.self())
      redirect_to_leader(request);
    else if (!try_admit(request))
      waiting_.push_back(std::move(request));
  }
}

// Returns true if the request was admitted or rejected, and false if it must wait.
bool RejoinService::try_admit(const Request& request) {
  const wire::Join& join = request.join;
  const PeerId rank = join.rank();
  if (members_.alive(rank)) {
    if (members_[rank].instance() != join.instance() || rank == members_.self() || connections_.inbound(rank))
      return false;
    // This process is a member, but its roster was not delivered.
    if (members_[rank].incarnation() > 1) {
      send_roster(rank, request);
      return true;
    }
    // The others await a first incarnation in the collectives of the start, which a joining peer skips.
    members_.declare_dead(rank, wire::Departure::RESET);
  }

  const auto address = choose_address(request);
  if (!address) {
    links_.reject(*request.link, wire::Rejection::UNREACHABLE, address.error().message);
    return true;
  }
  wire::Arrival arrival;
  *arrival.mutable_member() = make_member(join, rank, members_[rank].incarnation() + 1, *address);
  if (const wire::Departure* previous = members_.log().departure(rank))
    *arrival.mutable_previous() = *previous;
  members_.add(arrival);
  send_roster(rank, request);
  return true;
}

// Returns the address at which all live members can reach the joining peer.
Result<std::string> RejoinService::choose_address(const Request& request) const {
  const wire::Join& join = request.join;
  const IpAddress source = unmap_v4(request.link->remote().address());
  const std::string address = join.address().empty() ? source.to_string() : join.address();
  const bool remote = !is_local(source);
  for (PeerId rank = 0; rank < members_.size(); ++rank) {
    if (!members_.alive(rank)) continue;
    const wire::Member& member = members_[rank];
    if (remote && member.loopback_only())
      return loopback_unreachable(describe_member(member), member.address(), describe(join));
    if (!is_loopback_literal(address) || is_local_literal(member.address())) continue;
    if (join.loopback_only()) return loopback_unreachable(describe(join), address, describe_member(member));
    // The joining peer shares this host, and a remote member needs a routable address for it.
    const std::string& local = members_.local().address();
    return is_loopback_literal(local) ? primary_address().to_string() : local;
  }
  return address;
}

std::string RejoinService::wait_reason(const wire::Join& join) const {
  return "the previous " + describe_member(members_[join.rank()]) + " has not been declared dead";
}

void RejoinService::send_waiting(const Request& request) {
  wire::Frame frame;
  wire::Waiting& waiting = *frame.mutable_waiting();
  waiting.set_status(wait_reason(request.join));
  waiting.set_started(true);
  *waiting.mutable_fallback_addresses() = fallbacks_for(*request.link, members_, members_.self());
  request.link->send(frame);
}

// Completes an admission. The connection becomes the inbound connection from the new member.
void RejoinService::send_roster(PeerId rank, const Request& request) {
  const LinkPtr& link = request.link;
  wire::Frame frame;
  wire::Roster& roster = *frame.mutable_roster();
  roster.set_run(members_.run_id());
  roster.set_coordinator(members_.self());
  roster.set_started(true);
  *roster.mutable_network() = members_.network();
  for (PeerId other = 0; other < members_.size(); ++other) {
    wire::Member& member = *roster.add_members();
    member = members_[other];
    member.set_address(address_for(*link, member));
  }
  // This peer is not told when its own address changes.
  if (const auto contacted = parse_host_port(request.join.contacted());
      contacted && !is_loopback_literal(contacted->host) &&
      contacted->port == members_.local().control_port())
    roster.mutable_members(static_cast<int>(members_.self()))->set_address(contacted->host);
  members_.log().since(0, [&](const wire::MembershipChange& change) { *roster.add_changes() = change; });
  link->send(frame);
  connections_.adopt(rank, link);
}

void RejoinService::redirect_to_leader(const Request& request) {
  ControlLink& link = *request.link;
  const auto leader = members_.leader();
  if (!leader) return send_rejection(link, wire::Rejection::NOT_IN_RUN, "the last member is leaving the run");
  wire::Frame frame;
  if (request.join.relay()) {
    wire::Join& join = *frame.mutable_join() = request.join;
    join.set_relay(false);
    join.clear_contacted();
    if (join.port_state() == wire::Join::UNCHECKED) join.set_port_state(wire::Join::OPEN);
    if (join.address().empty()) join.set_address(unmap_v4(link.remote().address()).to_string());
    return relay_.forward(link, *leader, std::move(frame));
  }
  wire::Redirect& redirect = *frame.mutable_redirect();
  redirect.set_instance(members_.local().instance());
  redirect.set_address(endpoint_for(link, members_[*leader]));
  *redirect.mutable_fallback_addresses() = fallbacks_for(link, members_, *leader);
  link.send(frame);
  link.finish(kCloseTimeout);
}

void RejoinService::tick() {
  for (const Request& request : waiting_) send_waiting(request);
}

void RejoinService::reject_waiting() {
  for (const Request& request : std::exchange(waiting_, {}))
    send_rejection(*request.link, wire::Rejection::FINISHED,
                   "the run finished before this peer could join it");
}

void RejoinService::close_all() {
  for (const Request& request : std::exchange(waiting_, {})) request.link->finish(kCloseTimeout);
}

void RejoinService::on_malformed(ControlLink& link, const std::string& reason) {
  links_.reject(link, wire::Rejection::MALFORMED, reason);
}

void RejoinService::on_closed(ControlLink& link, ControlLink::CloseReason) {
  std::erase_if(waiting_, [&](const Request& request) { return request.link.get() == &link; });
}

}  // namespace gossamer::control
