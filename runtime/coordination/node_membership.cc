#include "runtime/coordination/node_membership.h"

#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <utility>

#include "base/reserved_port.h"
#include "gossip/membership.h"
#include "runtime/coordination/messages.h"

namespace gossamer {
namespace {

using BoundaryReport = wire::NodeBoundaryReport;

constexpr std::string_view kDonorTopic = "donor";
constexpr std::string_view kNodeRendezvousTopic = "node-rendezvous";

std::string own_host_name() {
  std::array<char, 256> name{};
  ::gethostname(name.data(), name.size() - 1);
  return name.data();
}

std::string host_part(const std::string& address) { return address.substr(0, address.rfind(':')); }

// Blocks until other leaders have sent the addresses of their `processes`, or `gives_up` returns true.
Result<std::vector<worker_messages::Received>> wait_for_addresses(Group& group, std::string_view topic,
                                                                  std::size_t processes,
                                                                  const std::function<bool()>& gives_up) {
  Result<std::vector<worker_messages::Received>> received;
  const auto has_answer = [&] { return !received || !received->empty(); };
  GOSSAMER_TRY(group.wait([&] {
    if (!has_answer())
      received = worker_messages::receive(group, topic, wire::WorkerMessage::kNodeAddresses, processes);
    return has_answer() || gives_up();
  }));
  return received;
}

// Returns the offer of the member with the fastest uplink. Waits for more than the given `offers` while they
// name a faster one, until `gives_up` returns true, because that member may be unable to be a donor.
Result<worker_messages::Received> choose_fastest_offer(Group& group,
                                                       std::vector<worker_messages::Received> offers,
                                                       std::size_t processes,
                                                       const std::function<bool()>& gives_up) {
  const auto count_faster_members = [&](const worker_messages::Received& offer) {
    return std::ranges::count_if(offer.message.node_addresses().faster_members(), [&](PeerId peer) {
      return peer < group.size() && peer != group.rank() && group.alive(peer);
    });
  };
  for (;;) {
    const worker_messages::Received best = std::ranges::min(offers, {}, count_faster_members);
    if (count_faster_members(best) == 0) return best;
    GOSSAMER_TRY_ASSIGN(const auto more, wait_for_addresses(group, kDonorTopic, processes, gives_up));
    if (more.empty()) return best;
    offers.insert(offers.end(), more.begin(), more.end());
  }
}

// Runs on the leaders when a run starts. Each process of the root hosts the rendezvous of its local rank, so
// that node sends its `listeners` to the others.
Result<wire::NodeRoute> share_rendezvous(Group& group, const std::vector<std::string>& listeners) {
  wire::NodeRoute route;
  route.set_kind(wire::NodeRoute::STARTS);
  route.set_members(group.member_count());
  route.set_root(group.root());
  if (group.rank() != group.root()) {
    GOSSAMER_TRY_ASSIGN(const auto received, wait_for_addresses(group, kNodeRendezvousTopic, listeners.size(),
                                                                [] { return false; }));
    *route.mutable_addresses() = received.back().message.node_addresses().addresses();
    return route;
  }

  // The leader's address is known to be reachable, whereas its host name may not resolve.
  const std::string leader_host = host_part(listeners.front());
  for (std::string address : listeners) {
    if (host_part(address) == leader_host)
      address = sibling_address(group.address(group.rank()), address.substr(leader_host.size() + 1));
    route.add_addresses(std::move(address));
  }
  wire::WorkerMessage message;
  *message.mutable_node_addresses()->mutable_addresses() = route.addresses();
  for (PeerId peer = group.rank() + 1; peer < group.size(); ++peer)
    if (group.member(peer)) GOSSAMER_TRY(group.send(peer, kNodeRendezvousTopic, message.SerializeAsString()));
  return route;
}

wire::WorkerMessage admission_message(const ViewStart& start) {
  wire::WorkerMessage message;
  message.mutable_admission()->set_round(start.round);
  message.mutable_admission()->set_step(start.step);
  return message;
}

BoundaryReport::RankStatus rank_status(const Group& group, PeerId peer) {
  if (group.member(peer)) return BoundaryReport::MEMBER;
  if (group.alive(peer)) return BoundaryReport::JOINING;
  return BoundaryReport::ABSENT;
}

// What a node does at a step boundary. All of its processes derive it from the same reports.
struct NodeDecision {
  std::size_t member_count = 0;
  bool stops = false;
  bool waits = false;             // the node stays at the boundary, and reports again
  std::vector<PeerId> receivers;  // the joining nodes that get the training state now
};

NodeDecision decide_at_boundary(const std::vector<wire::WorkerMessage>& reports) {
  NodeDecision decision;
  for (const wire::WorkerMessage& message : reports) {
    if (message.boundary_report().stop_requested()) decision.stops = true;
    if (message.boundary_report().must_wait()) decision.waits = true;
  }
  const BoundaryReport& leader = reports.front().boundary_report();
  for (int peer = 0; peer < leader.ranks_size(); ++peer) {
    std::size_t requests = 0;
    bool is_joining = false;
    for (const wire::WorkerMessage& message : reports) {
      const BoundaryReport::RankStatus status = message.boundary_report().ranks(peer);
      if (status == BoundaryReport::REQUESTING) ++requests;
      if (status == BoundaryReport::REQUESTING || status == BoundaryReport::JOINING) is_joining = true;
    }
    if (requests == reports.size()) decision.receivers.push_back(static_cast<PeerId>(peer));
    if (leader.ranks(peer) == BoundaryReport::MEMBER) {
      ++decision.member_count;
      if (is_joining) decision.waits = true;  // the leaders' session has admitted it, but another has not yet
    }
  }
  return decision;
}

}  // namespace

Result<> NodeMembership::connect(SessionOptions options, const Join& join) {
  const LocalGroup& node = env_.node;
  node.forget_failure();
  former_members_.reset();
  if (options.former_run) GOSSAMER_TRY(combine_former_runs(*options.former_run));
  GOSSAMER_TRY_ASSIGN(const ReservedPort port, node.agree(reserve_port()));
  GOSSAMER_TRY_ASSIGN(const auto listeners,
                      gather_addresses(fmt::format("{}:{}", own_host_name(), port.number)));
  // After a restart, the address of one process may lead to another, so the sessions compare their local
  // rank.
  options.config_fields.push_back({"local rank", std::to_string(node.rank)});
  options.slice = SliceOptions{.leads = node.is_leader(),
                               .donor = [this] { return donor_; },
                               .agree_on_start = [this](std::uint64_t step) { return agree_on_start(step); }};

  // The leader connects first, and tells the others how it has entered the run.
  ExchangeSession* leader_session = nullptr;
  const auto connect_leader = [&]() -> Result<wire::NodeRoute> {
    if (!node.is_leader()) return wire::NodeRoute();
    GOSSAMER_TRY_ASSIGN(leader_session, join(options));
    return find_route(*leader_session, options.former_run.has_value(), listeners);
  };
  wire::WorkerMessage message;
  GOSSAMER_TRY_ASSIGN(*message.mutable_route(), node.agree(connect_leader()));
  GOSSAMER_TRY_ASSIGN(message, worker_messages::from_leader(node, message, node.size));
  const wire::NodeRoute& route = message.route();
  donor_ = route.donor();

  Result<> joined;
  if (!node.is_leader()) joined = follow_route(route, options, join);
  if (route.kind() == wire::NodeRoute::JOINS) {
    // To the other processes, a donor that has finished looks like one that has failed. The leader was
    // connected during their attempts, so its session knows whether the run has ended.
    GOSSAMER_TRY(node.barrier());
    if (leader_session) joined = leader_session->group().leave_if_run_missed();
  }
  GOSSAMER_TRY(node.agree(std::move(joined)));
  if (route.kind() == wire::NodeRoute::FORMS_AGAIN && node.is_leader())
    former_members_ = options.former_run->members;
  awaiting_since_.reset();
  return {};
}

// The node can continue the run only if all of its processes can. Only some may have lost their quorum,
// because the surviving processes of a failed node announce their departure.
Result<> NodeMembership::combine_former_runs(FormerRun& own) const {
  wire::WorkerMessage message;
  message.mutable_former_run()->set_can_continue(own.progress > 0);
  message.mutable_former_run()->set_lost_quorum(own.lost_quorum);
  GOSSAMER_TRY_ASSIGN(const auto all, worker_messages::gather_in_node(env_.node, message));
  for (const wire::WorkerMessage& other : all) {
    if (!other.former_run().can_continue()) own.progress = 0;
    if (other.former_run().lost_quorum()) own.lost_quorum = true;
  }
  return {};
}

Result<std::vector<std::string>> NodeMembership::gather_addresses(const std::string& own) const {
  wire::WorkerMessage message;
  message.set_listen_address(own);
  GOSSAMER_TRY_ASSIGN(const auto all, worker_messages::gather_in_node(env_.node, message));
  std::vector<std::string> addresses;
  for (const wire::WorkerMessage& other : all) addresses.push_back(other.listen_address());
  return addresses;
}

// `listeners` has the host and a free port of each process.
Result<wire::NodeRoute> NodeMembership::find_route(ExchangeSession& session, bool is_rejoining,
                                                   const std::vector<std::string>& listeners) const {
  if (session.group().joining()) return find_donor(session.group(), is_rejoining);
  if (!is_rejoining) return share_rendezvous(session.group(), listeners);
  wire::NodeRoute route;
  route.set_kind(wire::NodeRoute::FORMS_AGAIN);
  return route;
}

Result<wire::NodeRoute> NodeMembership::find_donor(Group& group, bool is_rejoining) const {
  Duration limit = env_.config.timeouts.join;
  if (is_rejoining) limit = std::max(limit, env_.config.timeouts.rejoin);
  const Time deadline = env_.clock.now() + limit;
  const auto is_overdue = [&] { return env_.clock.now() > deadline; };
  GOSSAMER_TRY_ASSIGN(const auto offers, wait_for_addresses(group, kDonorTopic, env_.node.size, is_overdue));
  if (offers.empty())
    return fail(Errc::timed_out,
                fmt::format("no running node offered its state within {:g} s; check that they are making "
                            "progress, or increase timeouts.join",
                            seconds(limit)));

  const Time choice_due = env_.clock.now() + env_.config.timeouts.stall;
  const auto must_choose = [&] { return env_.clock.now() > choice_due; };
  GOSSAMER_TRY_ASSIGN(const auto fastest, choose_fastest_offer(group, offers, env_.node.size, must_choose));
  const auto& [donor, offer] = fastest;
  wire::NodeRoute route;
  route.set_kind(wire::NodeRoute::JOINS);
  route.set_donor(donor);
  // The donor would not know if its address had changed, so use the one at which this process has reached it.
  const std::string offered_host = host_part(offer.node_addresses().addresses(0));
  for (std::string address : offer.node_addresses().addresses()) {
    if (host_part(address) == offered_host)
      address.replace(0, offered_host.size(), host_part(group.address(donor)));
    route.add_addresses(std::move(address));
  }
  return route;
}

Result<> NodeMembership::follow_route(const wire::NodeRoute& route, SessionOptions options,
                                      const Join& join) const {
  // The job's addresses belong to the leaders. This process contacts only the one that the route names.
  options.fallback_addresses.clear();
  options.first_on_host = false;
  const bool joins = route.kind() == wire::NodeRoute::JOINS;
  const int local_rank = static_cast<int>(env_.node.rank);
  if (route.kind() == wire::NodeRoute::FORMS_AGAIN) {
    // The leader waits for a quorum, so this process can form its session alone and at once.
    options.former_run->members = {*options.rank};
    options.rendezvous = options.former_run->address;
    options.slice->contacts = FormerRun{.address = options.rendezvous, .progress = 1, .lost_quorum = true};
  } else if (joins) {
    options.rendezvous = route.addresses(local_rank);
    // With a progress of 0, this process never forms a run of its own.
    options.slice->contacts = FormerRun{.addresses = {options.rendezvous}, .progress = 0};
  } else {
    options.rendezvous = route.addresses(local_rank);
    options.first_on_host = options.rank == route.root();  // it binds that address
    options.slice->initial_peers = route.members();
  }

  const Result<ExchangeSession*> session = join(std::move(options));
  if (!session && joins && session.error().code == Errc::peer_gone)
    return fail(Errc::evicted, fmt::format("node {} failed before it could send the state", donor_));
  if (!session) return Failure(session.error());
  // The other nodes would wait for this one's leader in their first step, and so never admit this process.
  if (!joins && (*session)->group().joining()) {
    const char* const timeout =
        env_.config.membership.min_peers > 0 ? "membership.last_call" : "timeouts.join";
    return fail(Errc::timed_out,
                fmt::format("the run has started without local rank {} of this node; restart the node, or "
                            "increase {}",
                            local_rank, timeout));
  }
  return {};
}

// The session calls this when it has received the state of `state_step`, and then applies for membership from
// the returned point on. The leader accepts any point. The others wait until it has been admitted.
Result<ViewStart> NodeMembership::agree_on_start(std::uint64_t state_step) const {
  wire::WorkerMessage own;
  own.set_received_step(state_step);
  GOSSAMER_TRY_ASSIGN(const auto all, worker_messages::gather_in_node(env_.node, own));
  for (const wire::WorkerMessage& other : all)
    if (other.received_step() != state_step)
      return fail(Errc::evicted, "the processes of this node received different steps");
  if (env_.node.is_leader()) return ViewStart();
  // The leader sends this from compare_admissions().
  GOSSAMER_TRY_ASSIGN(const auto leader, worker_messages::from_leader(env_.node, admission_message({})));
  return ViewStart{static_cast<Round>(leader.admission().round()), leader.admission().step()};
}

Result<> NodeMembership::compare_admissions(const ViewStart& own) const {
  const wire::WorkerMessage message = admission_message(own);
  // The other processes are waiting for this in agree_on_start().
  if (env_.node.is_leader()) GOSSAMER_TRY(worker_messages::from_leader(env_.node, message));
  GOSSAMER_TRY_ASSIGN(const auto all, worker_messages::gather_in_node(env_.node, message));
  for (const wire::WorkerMessage& other : all)
    if (other.admission().round() != own.round || other.admission().step() != own.step)
      return fail(Errc::evicted, "the processes of this node were admitted at different steps");
  return {};
}

Result<> NodeMembership::confirm_start(const ExchangeSession& session) {
  if (session.group().joining()) GOSSAMER_TRY(compare_admissions(session.admission().view_start()));

  const FormerRun self = session.group().former_run();
  GOSSAMER_TRY_ASSIGN(addresses_, gather_addresses(self.outbound_only ? "" : self.address));
  // A node can be a donor only if all of its processes accept connections.
  if (std::ranges::count(addresses_, "") > 0) addresses_.clear();

  wire::WorkerMessage own;
  own.set_member_count(session.group().member_count());
  GOSSAMER_TRY_ASSIGN(const auto leader, worker_messages::from_leader(env_.node, own));
  member_count_ = leader.member_count();
  return {};
}

// The session sends the offer in the background. A joining node that had to wait for a step boundary to learn
// of its donor would miss one more step.
void NodeMembership::set_state_offer(ExchangeSession& session, bool offers) const {
  if (!env_.node.is_leader()) return;
  Group& group = session.group();
  group.receive(kDonorTopic);  // discards late offers from when this node joined
  if (!offers || addresses_.empty()) {
    group.greet_joiners(kDonorTopic, "");
    return;
  }
  wire::WorkerMessage offer;
  for (const std::string& address : addresses_) offer.mutable_node_addresses()->add_addresses(address);
  for (const PeerId peer : session.admission().faster_members())
    offer.mutable_node_addresses()->add_faster_members(peer);
  group.greet_joiners(kDonorTopic, offer.SerializeAsString());
}

Result<> NodeMembership::share_eviction(Group& group) {
  wire::WorkerMessage own;
  own.set_eviction("");
  if (group.isolation())
    own.set_eviction("a process of this node was evicted: " + group.isolation()->message);
  GOSSAMER_TRY_ASSIGN(const auto all, worker_messages::gather_in_node(env_.node, own));
  std::string reason;
  for (const wire::WorkerMessage& other : all) reason = std::max(reason, other.eviction());
  if (!reason.empty()) group.isolate(reason);
  return {};
}

// The leader gives up once it has sent nothing for timeouts.stall. A late node may have asked another member
// for the state, and that member cannot reach its step boundary while this one waits.
bool NodeMembership::awaits_quorum(ExchangeSession& session) {
  if (!former_members_) return false;
  if (!awaiting_since_) awaiting_since_ = env_.clock.now();
  const Duration idle = std::min(env_.clock.now() - *awaiting_since_, session.stats().idle);
  const auto is_member = [&](PeerId peer) { return session.group().member(peer); };
  const bool has_stalled = idle > env_.config.timeouts.stall;
  if (has_quorum(*former_members_, is_member) || has_stalled) former_members_.reset();
  return former_members_.has_value();
}

Result<wire::NodeBoundaryReport> NodeMembership::make_report(ExchangeSession& session) {
  Group& group = session.group();
  const auto lock = group.exclude_background();  // the membership must not change while the report is made
  GOSSAMER_TRY(session.poll());
  BoundaryReport report;
  report.set_stop_requested(life_.stop_requested());
  report.set_must_wait(awaits_quorum(session));
  for (PeerId peer = 0; peer < group.size(); ++peer) report.add_ranks(rank_status(group, peer));
  set_state_offer(session, !life_.stop_requested());
  const bool has_joiner = std::ranges::count(report.ranks(), BoundaryReport::JOINING) > 0;
  if (env_.node.is_leader() && has_joiner && session.admission().view_is_changing())
    report.set_must_wait(true);
  for (const PeerId peer : session.admission().state_requests())
    report.set_ranks(static_cast<int>(peer), BoundaryReport::REQUESTING);
  return report;
}

Result<> NodeMembership::poll(ExchangeSession& session) {
  constexpr Duration kPause = std::chrono::milliseconds(2);
  Group& group = session.group();
  for (;;) {
    wire::WorkerMessage own;
    GOSSAMER_TRY_ASSIGN(*own.mutable_boundary_report(), make_report(session));
    GOSSAMER_TRY_ASSIGN(const auto reports, worker_messages::gather_in_node(env_.node, own, group.size()));
    const NodeDecision decision = decide_at_boundary(reports);
    member_count_ = decision.member_count;
    stop_agreed_ = decision.stops;
    if (decision.stops) life_.request_stop(env_.clock.now());
    if (!decision.receivers.empty()) GOSSAMER_TRY(session.admission().send_state(decision.receivers));
    if (!decision.waits) return {};
    const Time until = env_.clock.now() + kPause;
    GOSSAMER_TRY(group.wait([&] { return env_.clock.now() >= until; }));
  }
}

}  // namespace gossamer
