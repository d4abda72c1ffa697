#include "runtime/worker/node_membership.h"

#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <utility>

#include "base/reserved_port.h"
#include "gossip/membership.h"
#include "runtime/worker/context.h"

namespace gossamer {
namespace {

// Messages between leaders. They carry one address for each local rank.
constexpr std::string_view kDonorTopic = "donor";
constexpr std::string_view kNodeRendezvousTopic = "node-rendezvous";

constexpr const char* kNoAddress = "none";

std::string pack_addresses(const std::vector<std::string>& addresses) {
  Writer writer;
  for (const std::string& address : addresses) writer.text(address);
  return writer.string();
}

Result<std::vector<std::string>> unpack_addresses(std::string_view bytes, std::size_t count) {
  Reader reader(bytes);
  std::vector<std::string> addresses(count);
  for (std::string& address : addresses) address = reader.text();
  if (!reader.ok()) return fail(Errc::corrupt, "another node sent a malformed list of addresses");
  return addresses;
}

std::string own_host_name() {
  std::array<char, 256> name{};
  ::gethostname(name.data(), name.size() - 1);
  return name.data();
}

std::string host_part(const std::string& address) { return address.substr(0, address.rfind(':')); }

std::string pack_start(const ViewStart& start) {
  Writer writer;
  writer.put(start.round);
  writer.put(start.step);
  return writer.string();
}

bool are_equal(const std::vector<std::string>& messages) {
  return std::ranges::all_of(messages, [&](const std::string& each) { return each == messages.front(); });
}

}  // namespace

// How the leader has entered the run, which the other processes repeat.
struct NodeMembership::Route {
  enum class Kind : std::uint8_t { starts, joins, forms_again };

  Kind kind = Kind::starts;
  PeerId donor = 0;
  std::uint64_t members = 0;   // with which the run starts
  std::string addresses = {};  // of the donor, or of the rendezvous

  std::string pack() const {
    Writer writer;
    writer.put(kind);
    writer.put(donor);
    writer.put(members);
    writer.text(addresses);
    return writer.string();
  }
  static Route unpack(std::string_view bytes) {
    Reader reader(bytes);
    return {reader.get<Kind>(), reader.get<PeerId>(), reader.get<std::uint64_t>(), reader.text()};
  }
};

// What one process knows at a step boundary.
struct NodeMembership::Report {
  // A rank that is requesting is also joining.
  static constexpr char kAbsent = 'a', kJoining = 'j', kRequesting = 'r', kMember = 'm';

  bool stops = false;
  bool waits = false;          // it cannot leave the boundary yet, whatever the others report
  std::string standings = {};  // by rank

  std::string pack() const {
    return std::string{static_cast<char>(stops), static_cast<char>(waits)} + standings;
  }
  static Report unpack(const std::string& bytes) { return {bytes[0] != 0, bytes[1] != 0, bytes.substr(2)}; }
  bool is_joining(PeerId peer) const { return standings[peer] == kJoining || standings[peer] == kRequesting; }
};

Result<> NodeMembership::connect(SessionOptions options,
                                 const std::function<Result<>(SessionOptions)>& join) {
  const LocalGroup& group = peer_.options.local_group;
  group.forget_failure();
  former_members_.reset();
  if (options.former_run) GOSSAMER_TRY(combine_former_runs(*options.former_run));
  GOSSAMER_TRY_ASSIGN(const ReservedPort port, group.agree(reserve_port()));
  GOSSAMER_TRY_ASSIGN(const auto listeners,
                      group.all_gather(fmt::format("{}:{}", own_host_name(), port.number)));
  // After a restart, the address of one process may lead to another.
  options.config_fields.push_back({"local rank", std::to_string(group.rank)});
  options.slice = SliceOptions{.leads = group.is_leader(),
                               .donor = [this] { return donor_; },
                               .agree_on_start = [this](std::uint64_t step) { return agree_on_start(step); }};

  Result<Route> own = Route();
  if (group.is_leader()) own = join(options).and_then([&] { return find_route(listeners); });
  GOSSAMER_TRY_ASSIGN(const Route decided, group.agree(std::move(own)));
  GOSSAMER_TRY_ASSIGN(const std::string packed, group.from_leader(decided.pack()));
  const Route route = Route::unpack(packed);
  donor_ = route.donor;

  Result<> joined;
  if (!group.is_leader()) {
    follow(route, options);
    joined = join(options);
    if (!joined && route.kind == Route::Kind::joins && joined.error().code == Errc::peer_gone)
      joined = fail(Errc::evicted, fmt::format("node {} failed before it could send the state", donor_));
    // The others would wait for the leader in their first step, and so never admit this process.
    if (joined && route.kind != Route::Kind::joins && peer_.session->group().joining())
      joined =
          fail(Errc::timed_out,
               fmt::format("the run has started without local rank {} of this node; restart the node, or "
                           "increase {}",
                           group.rank,
                           peer_.config.membership.min_peers > 0 ? "membership.last_call" : "timeouts.join"));
  }
  if (route.kind == Route::Kind::joins) {
    // To the other processes, a donor that has finished looks like one that has failed. The leader was
    // connected during their attempts, so its session knows whether the run has ended.
    GOSSAMER_TRY(group.all_gather(""));
    if (group.is_leader()) joined = peer_.session->group().leave_if_run_missed();
  }
  GOSSAMER_TRY(group.agree(std::move(joined)));
  if (route.kind == Route::Kind::forms_again && group.is_leader())
    former_members_ = options.former_run->members;
  last_progress_.reset();
  return {};
}

// The node can continue the run only if all of its processes can. Only some may have lost their quorum,
// because the survivors of a failed node announce their departure.
Result<> NodeMembership::combine_former_runs(FormerRun& own) const {
  const std::string flags{static_cast<char>(own.progress > 0), static_cast<char>(own.lost_quorum)};
  GOSSAMER_TRY_ASSIGN(const auto all, peer_.options.local_group.all_gather(flags));
  for (const std::string& theirs : all) {
    if (theirs[0] == 0) own.progress = 0;
    own.lost_quorum |= theirs[1] != 0;
  }
  return {};
}

// Runs on the leader, which has a session. `listeners` has a free port of each process.
Result<NodeMembership::Route> NodeMembership::find_route(const std::vector<std::string>& listeners) {
  if (peer_.session->group().joining()) return find_donor();
  if (peer_.options.session.former_run) return Route{Route::Kind::forms_again};
  return share_rendezvous(listeners);
}

// The processes of node 0 coordinate the start of their sessions.
Result<NodeMembership::Route> NodeMembership::share_rendezvous(const std::vector<std::string>& listeners) {
  Group& group = peer_.session->group();
  Route route{.members = group.member_count()};
  if (group.rank() == 0) {
    // The leader's address is known to be reachable, whereas a host name may not resolve.
    const std::string name = host_part(listeners.front());
    std::vector<std::string> addresses = listeners;
    for (std::string& address : addresses)
      if (host_part(address) == name)
        address = sibling_address(group.address(0), address.substr(name.size() + 1));
    route.addresses = pack_addresses(addresses);
    for (PeerId peer = 1; peer < group.size(); ++peer)
      if (group.member(peer)) GOSSAMER_TRY(group.send(peer, kNodeRendezvousTopic, route.addresses));
    return route;
  }
  GOSSAMER_TRY(group.wait([&] {
    for (auto& [sender, addresses] : group.receive(kNodeRendezvousTopic))
      route.addresses = std::move(addresses);
    return !route.addresses.empty();
  }));
  GOSSAMER_TRY(unpack_addresses(route.addresses, listeners.size()));
  return route;
}

Result<NodeMembership::Route> NodeMembership::find_donor() {
  Group& group = peer_.session->group();
  const TimeoutOptions& timeouts = peer_.config.timeouts;
  const Duration limit =
      peer_.options.session.former_run ? std::max(timeouts.join, timeouts.rejoin) : timeouts.join;
  const Time deadline = peer_.clock.now() + limit;
  std::vector<std::pair<PeerId, std::string>> offers;
  GOSSAMER_TRY(group.wait([&] {
    offers = group.receive(kDonorTopic);
    return !offers.empty() || peer_.clock.now() > deadline;
  }));
  if (offers.empty())
    return fail(Errc::timed_out,
                fmt::format("no running node offered its state within {:g} s; check that they are making "
                            "progress, or increase timeouts.join",
                            seconds(limit)));
  const PeerId donor = offers.front().first;
  GOSSAMER_TRY_ASSIGN(auto addresses,
                      unpack_addresses(offers.front().second, peer_.options.local_group.size));
  // The donor does not know if its address has changed.
  const std::string offered = host_part(addresses.front());
  for (std::string& address : addresses)
    if (host_part(address) == offered) address.replace(0, offered.size(), host_part(group.address(donor)));
  return Route{.kind = Route::Kind::joins, .donor = donor, .addresses = pack_addresses(addresses)};
}

// The job's addresses belong to the leaders. The other processes contact only the one that the route names.
void NodeMembership::follow(const Route& route, SessionOptions& options) const {
  const LocalGroup& group = peer_.options.local_group;
  options.fallback_addresses.clear();
  options.first_on_host = false;
  if (route.kind == Route::Kind::forms_again) {  // at once, because the leader waits for the quorum
    options.former_run->members = {*options.rank};
    options.rendezvous = options.former_run->address;
    options.slice->contacts = FormerRun{{}, options.rendezvous, {}, /*progress=*/1, /*lost_quorum=*/true};
    return;
  }
  options.rendezvous = (*unpack_addresses(route.addresses, group.size))[group.rank];
  if (route.kind == Route::Kind::joins)  // without progress, it never forms a run
    options.slice->contacts = FormerRun{{}, "", {options.rendezvous}};
  else
    options.slice->initial_peers = route.members;
}

// The session calls this when it has received the state of `state_step`.
Result<ViewStart> NodeMembership::agree_on_start(std::uint64_t state_step) {
  const LocalGroup& group = peer_.options.local_group;
  GOSSAMER_TRY_ASSIGN(const auto steps, group.all_gather(std::to_string(state_step)));
  if (!are_equal(steps)) return fail(Errc::evicted, "the processes of this node received different steps");
  if (group.is_leader()) return ViewStart();
  GOSSAMER_TRY_ASSIGN(const std::string start, group.from_leader(""));  // the leader is in started()
  Reader reader(start);
  return ViewStart{reader.get<Round>(), reader.get<std::uint64_t>()};
}

Result<> NodeMembership::started() {
  const LocalGroup& group = peer_.options.local_group;
  const ExchangeSession& session = *peer_.session;
  if (session.group().joining()) {
    const std::string own = pack_start(session.admission().view_start());
    if (group.is_leader()) GOSSAMER_TRY(group.all_gather(own));
    GOSSAMER_TRY_ASSIGN(const auto starts, group.all_gather(own));
    if (!are_equal(starts))
      return fail(Errc::evicted, "the processes of this node were admitted at different steps");
  }
  const FormerRun self = session.group().former_run();
  GOSSAMER_TRY_ASSIGN(addresses_, group.all_gather(self.outbound_only ? kNoAddress : self.address));
  // The processes of a joining node must connect to the donor.
  if (std::ranges::count(addresses_, kNoAddress) > 0) addresses_.clear();
  GOSSAMER_TRY_ASSIGN(const std::string count,
                      group.from_leader(std::to_string(session.group().member_count())));
  member_count_ = std::stoull(count);
  return {};
}

// A joining node that had to wait for a step boundary to learn of its donor would miss one more step.
void NodeMembership::offer_state(bool offers) {
  if (!peer_.options.local_group.is_leader()) return;
  Group& group = peer_.session->group();
  group.receive(kDonorTopic);  // late offers from when this node joined
  group.greet_joiners(kDonorTopic, offers ? pack_addresses(addresses_) : "");
}

Result<> NodeMembership::share_eviction() {
  Group& group = peer_.session->group();
  const std::string own =
      group.isolation() ? "a process of this node was evicted: " + group.isolation()->message : "";
  GOSSAMER_TRY_ASSIGN(const auto reasons, peer_.options.local_group.all_gather(own));
  if (const std::string reason = std::ranges::max(reasons); !reason.empty()) group.isolate(reason);
  return {};
}

// It stops waiting once it sends nothing, because a late node may have asked a member that this one blocks.
bool NodeMembership::awaits_quorum() {
  if (!former_members_) return false;
  const std::uint64_t sent = peer_.session->stats().bytes_sent;
  if (std::exchange(bytes_sent_, sent) != sent || !last_progress_) last_progress_ = peer_.clock.now();
  if (has_quorum(*former_members_, [this](PeerId peer) { return peer_.session->group().member(peer); }) ||
      peer_.clock.now() - *last_progress_ > peer_.config.timeouts.stall)
    former_members_.reset();
  return former_members_.has_value();
}

Result<NodeMembership::Report> NodeMembership::make_report() {
  ExchangeSession& session = *peer_.session;
  const Group& group = session.group();
  const auto turn = group.exclude_background();  // no view may arrive between the following questions
  GOSSAMER_TRY(session.poll());
  Report report{.stops = peer_.stop_requested, .waits = awaits_quorum()};
  for (PeerId peer = 0; peer < group.size(); ++peer)
    report.standings += group.member(peer)  ? Report::kMember
                        : group.alive(peer) ? Report::kJoining
                                            : Report::kAbsent;
  offer_state(!peer_.stop_requested);
  if (peer_.options.local_group.is_leader())
    report.waits |= session.admission().view_is_changing() &&
                    report.standings.find(Report::kJoining) != std::string::npos;
  for (const PeerId peer : session.admission().state_requests()) report.standings[peer] = Report::kRequesting;
  return report;
}

Result<> NodeMembership::poll() {
  constexpr Duration kPause = std::chrono::milliseconds(2);
  for (;;) {
    GOSSAMER_TRY_ASSIGN(const Report own, make_report());
    GOSSAMER_TRY_ASSIGN(const auto messages, peer_.options.local_group.all_gather(own.pack()));
    std::vector<Report> reports;
    for (const std::string& message : messages) reports.push_back(Report::unpack(message));
    const std::string& decided = reports.front().standings;
    member_count_ = static_cast<std::size_t>(std::ranges::count(decided, Report::kMember));
    stops_ = std::ranges::any_of(reports, &Report::stops);
    if (stops_) peer_.stop_requested = true;

    bool waits = std::ranges::any_of(reports, &Report::waits);
    std::vector<PeerId> receivers;
    for (PeerId peer = 0; peer < decided.size(); ++peer) {
      const auto has_request = [&](const Report& each) {
        return each.standings[peer] == Report::kRequesting;
      };
      const auto lacks_view = [&](const Report& each) { return each.is_joining(peer); };
      if (std::ranges::all_of(reports, has_request)) receivers.push_back(peer);
      waits |= decided[peer] == Report::kMember && std::ranges::any_of(reports, lacks_view);
    }
    if (!receivers.empty()) GOSSAMER_TRY(peer_.session->admission().send_state(receivers));
    if (!waits) return {};
    const Time until = peer_.clock.now() + kPause;
    GOSSAMER_TRY(peer_.session->group().wait([&] { return peer_.clock.now() >= until; }));
  }
}

}  // namespace gossamer
