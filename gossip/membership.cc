#include "gossip/membership.h"

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <algorithm>
#include <utility>

#include "base/check.h"
#include "base/message.h"
#include "gossip/gossip.pb.h"

namespace gossamer {
namespace {

constexpr std::uint32_t kMembershipVersion = 10;

void write_ballot(const Membership::Ballot& ballot, wire::MembershipBallot* to) {
  to->set_view_number(ballot.number);
  to->set_order(ballot.order);
  to->set_attempt(ballot.attempt);
}

Membership::Ballot read_ballot(const wire::MembershipBallot& ballot) {
  return {ballot.view_number(), ballot.order(), ballot.attempt()};
}

void write_membership_view(const View& view, wire::MembershipView* to) {
  to->set_number(view.number);
  to->set_first_round(view.first_round);
  to->set_first_step(view.first_step);
  to->set_aggregator(view.aggregator);
  for (const Incarnation incarnation : view.incarnations) to->add_incarnations(incarnation);
  for (const auto& [reporter, unreachable] : view.broken) {
    wire::MembershipView::BrokenLink* const link = to->add_broken();
    link->set_reporter(reporter);
    link->set_unreachable(unreachable);
  }
}

// Returns nullopt unless `from` is a valid view of a run with `peers` ranks. A missing view is invalid too,
// because it has no incarnations.
std::optional<View> read_membership_view(const wire::MembershipView& from, std::size_t peers) {
  View view;
  view.number = from.number();
  view.first_round = from.first_round();
  view.first_step = from.first_step();
  view.aggregator = from.aggregator();
  view.incarnations.assign(from.incarnations().begin(), from.incarnations().end());
  if (view.incarnations.size() != peers || !view.has(view.aggregator)) return std::nullopt;
  for (const auto& link : from.broken()) {
    const bool joins_members = view.has(link.reporter()) && view.has(link.unreachable());
    if (!joins_members || link.reporter() == link.unreachable()) return std::nullopt;
    view.broken.emplace_back(link.reporter(), link.unreachable());
  }
  if (!std::ranges::is_sorted(view.broken)) return std::nullopt;
  return view;
}

std::vector<std::byte> serialize_with_version(wire::MembershipMessage& message) {
  message.set_version(kMembershipVersion);
  std::vector<std::byte> bytes(message.ByteSizeLong());
  GOSSAMER_CHECK(message.SerializeToArray(bytes.data(), static_cast<int>(bytes.size())),
                 "a membership message is smaller than 2 GB");
  return bytes;
}

std::vector<std::byte> install_message(const Membership::Ballot& ballot, const View& view) {
  wire::MembershipMessage message;
  write_ballot(ballot, message.mutable_install()->mutable_ballot());
  write_membership_view(view, message.mutable_install()->mutable_view());
  return serialize_with_version(message);
}

Failure malformed_message(PeerId from) {
  return fail(Errc::corrupt, fmt::format("peer {} sent a malformed membership message", from));
}

}  // namespace

bool has_quorum(std::span<const PeerId> members, const std::function<bool(PeerId)>& present) {
  if (members.empty()) return true;
  const auto votes = static_cast<std::size_t>(std::ranges::count_if(members, present));
  if (2 * votes == members.size()) return present(members.front());
  return 2 * votes > members.size();
}

Membership::Membership(MembershipSetup setup)
    : setup_(std::move(setup)),
      member_(setup_.member),
      view_(View::first(setup_.alive.size())),
      before_(view_.incarnations),
      ended_(setup_.ended),
      join_requests_(setup_.alive.size()) {
  GOSSAMER_CHECK(setup_.self < setup_.alive.size(), "rank out of range");
  setup_.alive[setup_.self] = setup_.incarnation;
  ended_.resize(setup_.alive.size());
  reported_ = setup_.alive;
  if (!member_) view_.incarnations.assign(view_.incarnations.size(), 0);
  if (setup_.absent.empty() && setup_.separated_at_start.empty()) return;
  // All initial peers have the same roster, so this view needs no agreement.
  view_.number = 1;
  view_.incarnations[setup_.self] = setup_.incarnation;
  for (const PeerId peer : setup_.absent) view_.incarnations[peer] = 0;
  view_.broken = setup_.separated_at_start;
  while (!view_.has(view_.aggregator)) ++view_.aggregator;
  fresh_.push_back(view_);
}

void Membership::died(PeerId peer, Incarnation incarnation) {
  ended_.at(peer) = std::max(ended_.at(peer), incarnation);
  if (setup_.alive[peer] <= incarnation) {
    setup_.alive[peer] = 0;
    std::erase_if(early_, [&](const Message& message) { return message.to == peer; });
  }
}

void Membership::returned(PeerId peer, Incarnation incarnation) {
  reported_.at(peer) = std::max(reported_.at(peer), incarnation);
  if (setup_.alive[peer] == incarnation)
    for (Message& message : early_)
      if (message.to == peer) messages_.push_back(std::move(message));
  std::erase_if(early_, [&](const Message& message) { return message.to == peer; });
  learn(peer, incarnation);
}

void Membership::set_reachable(PeerId peer, Incarnation incarnation, bool reachable) {
  unreachable_[peer] = reachable ? 0 : incarnation;
}

void Membership::learn(PeerId peer, Incarnation incarnation) {
  if (setup_.alive.at(peer) >= incarnation || ended_[peer] >= incarnation) return;
  setup_.alive[peer] = incarnation;
  if (join_requested_ && !member_) send_join_request();
}

void Membership::request_join(Round first_round, std::uint64_t first_step) {
  GOSSAMER_CHECK(!member_, "request_join() called by a member");
  join_requested_ = true;
  requested_starts_[setup_.self] = {first_round, first_step};
  send_join_request();
}

// Any peer may become the next proposer.
void Membership::send_join_request() {
  const auto [first_round, first_step] = requested_starts_[setup_.self];
  wire::MembershipMessage message;
  wire::MembershipJoinRequest* const request = message.mutable_join_request();
  request->set_incarnation(setup_.incarnation);
  request->set_first_round(first_round);
  request->set_first_step(first_step);
  messages_.push_back({kAllPeers, serialize_with_version(message)});
}

bool Membership::close() {
  if (promised_.number > view_.number) return false;
  closed_ = true;
  return true;
}

// The order of proposers: members of the previous view by rank, then joining peers by rank.
std::uint32_t Membership::order(PeerId peer) const {
  const bool old_member = view_.has(peer, before_[peer]);
  return old_member ? peer : static_cast<std::uint32_t>(before_.size()) + peer;
}

std::optional<PeerId> Membership::next_proposer() const {
  std::optional<PeerId> first;
  for (PeerId peer = 0; peer < setup_.alive.size(); ++peer)
    if (survives(peer) && (!first || order(peer) < order(*first))) first = peer;
  return first;
}

// Whether this peer should propose. Besides the regular proposer, a peer does so if it rejected a view
// because of a promise to a proposer that has since failed. It learns the current view from the replies.
bool Membership::proposes() const {
  if (next_proposer() == setup_.self) return true;
  if (rejected_ <= view_.number || promised_.number <= view_.number) return false;
  const PeerId to = proposer(promised_);
  return to == setup_.self || !survives(to);
}

// Returns the surviving members plus, unless closed, the live peers that have asked to join.
std::vector<Incarnation> Membership::desired() const {
  std::vector<Incarnation> incarnations(setup_.alive.size());
  for (PeerId peer = 0; peer < incarnations.size(); ++peer)
    if (survives(peer) || (!closed_ && alive(peer) && join_requests_[peer] == setup_.alive[peer]))
      incarnations[peer] = setup_.alive[peer];
  return incarnations;
}

// A member's report replaces its entries in the view, or extends them unless `restores` is set.
Membership::Links Membership::desired_links(const std::vector<Incarnation>& incarnations,
                                            bool restores) const {
  Links links = view_.broken;
  for (const auto& [from, report] : link_reports_) {
    if (report.view != view_.number) continue;
    std::erase_if(links, [&, from = from](const auto& link) { return restores && link.first == from; });
    for (const PeerId to : report.peers) links.emplace_back(from, to);
  }
  std::erase_if(links, [this](const auto& link) { return !survives(link.first) || !survives(link.second); });
  if (setup_.separated) {
    const auto is_known_member = [&](PeerId peer) {
      return incarnations[peer] != 0 && incarnations[peer] == reported_[peer];
    };
    for (const auto& link : setup_.separated())
      if (is_known_member(link.first) && is_known_member(link.second)) links.push_back(link);
  }
  std::ranges::sort(links);
  links.erase(std::unique(links.begin(), links.end()), links.end());
  return links;
}

void Membership::report_links() {
  if (unreachable_.empty()) return;
  LinkReport report{view_.number, next_proposer().value_or(setup_.self), {}};
  for (const auto& [peer, incarnation] : unreachable_)
    if (view_.has(peer, incarnation)) report.peers.push_back(peer);
  LinkReport& known = link_reports_[setup_.self];  // what the proposer knows
  if (known.view != report.view || known.proposer != report.proposer) {
    known = {report.view, report.proposer, {}};
    for (const auto& [from, to] : view_.broken)
      if (from == setup_.self) known.peers.push_back(to);
  }
  if (known.peers == report.peers) return;
  known.peers = report.peers;
  if (report.proposer == setup_.self) return;

  wire::MembershipMessage message;
  message.mutable_link_report()->set_view_number(report.view);
  for (const PeerId peer : report.peers) message.mutable_link_report()->add_unreachable(peer);
  send(report.proposer, serialize_with_version(message));
}

// A member that knows of a failure waits for the prepare. If it started an overlapped round and returned to
// its computation, all others would wait a whole step for its promise.
bool Membership::frozen() const {
  if (!fresh_.empty()) return true;
  if (!setup_.rounds_shared || !member_) return false;
  for (PeerId peer = 0; peer < view_.incarnations.size(); ++peer)
    if (view_.has(peer) && !survives(peer)) return true;
  return promised_.number > view_.number;
}

void Membership::advance(Round next_round) {
  if (!member_ || error_) return;
  report_view();
  report_links();
  reply_to_deferred_prepare(next_round);
  if (!proposes()) {
    proposal_.reset();
    return;
  }
  const std::vector<Incarnation> incarnations = desired();
  if (proposal_ && proposal_->incarnations == incarnations && proposal_->ballot >= promised_) return;
  // Members that promised are blocked until a new view is installed, even an unchanged one.
  const bool members_wait = promised_.number > view_.number;
  if (incarnations == view_.incarnations && desired_links(incarnations, true) == view_.broken &&
      !members_wait)
    return;
  propose(next_round);
}

void Membership::propose(Round next_round) {
  const std::vector<Incarnation> incarnations = desired();
  std::vector<PeerId> voters;
  for (PeerId peer = 0; peer < incarnations.size(); ++peer)
    if (view_.has(peer) && !view_.has(peer, left_[peer])) voters.push_back(peer);
  const auto is_kept = [this](PeerId peer) { return survives(peer); };
  if (!has_quorum(voters, is_kept)) {
    const std::size_t kept = std::erase_if(voters, is_kept);
    const char* const noun = voters.size() == 1 ? "peer" : "peers";
    const char* const verb = voters.size() == 1 ? "is" : "are";
    error_ = Error{Errc::evicted, fmt::format("quorum lost: only {} of {} members are left ({} {} {} gone)",
                                              kept, view_.members(), noun, fmt::join(voters, ", "), verb)};
    return;
  }
  const Ballot ballot{view_.number + 1, order(setup_.self), ++attempts_};
  // A later proposer has taken over, so this peer has been declared dead and will be notified shortly.
  if (ballot < promised_) return;
  proposal_ = Proposal{ballot, incarnations, {}};
  promised_ = ballot;
  proposal_->promises[setup_.self] = std::max(next_round, view_.first_round);
  wire::MembershipMessage message;
  wire::MembershipPrepare* const prepare = message.mutable_prepare();
  write_ballot(ballot, prepare->mutable_ballot());
  write_ballot(chosen_, prepare->mutable_view_ballot());
  write_membership_view(view_, prepare->mutable_view());
  send_to_members(serialize_with_version(message));
  count_promises();
}

void Membership::promise(PeerId to, const Ballot& ballot, Round next_round) {
  wire::MembershipMessage message;
  wire::MembershipPromise* const reply = message.mutable_promise();
  write_ballot(ballot, reply->mutable_ballot());
  // A joining peer may not have reached the first round of its first view yet.
  reply->set_next_round(std::max(next_round, view_.first_round));
  reply->set_step(step_);
  reply->set_closed(closed_);
  reply->set_views_pending(!fresh_.empty());
  write_membership_view(view_, reply->mutable_view());
  send(to, serialize_with_version(message));
}

// Decides and installs the proposed view once all surviving members have promised.
void Membership::count_promises() {
  if (!proposal_ || proposal_->ballot != promised_) return;
  Round first = 0;
  for (PeerId peer = 0; peer < setup_.alive.size(); ++peer) {
    if (!survives(peer)) continue;
    const auto promised = proposal_->promises.find(peer);
    if (promised == proposal_->promises.end()) return;
    first = std::max(first, promised->second);
  }
  for (const auto& [peer, start] : requested_starts_) {
    if (proposal_->incarnations[peer] == 0 || survives(peer)) continue;
    first = std::max(first, start.first);
    set_step(start.second);
  }
  // A link is used again only after the engines at both ends have discarded its earlier payloads.
  View next{proposal_->ballot.number,
            setup_.rounds_shared ? first : 0,
            proposal_->incarnations,
            view_.aggregator,
            step_,
            desired_links(proposal_->incarnations, proposal_->restores_links && fresh_.empty())};
  const auto continues = [&](PeerId peer) {
    return view_.has(peer) && next.has(peer, view_.incarnations[peer]);
  };
  // If the aggregator left, choose the lowest surviving rank. This peer survives, so the loop terminates.
  for (PeerId peer = 0; !continues(next.aggregator); ++peer) next.aggregator = peer;
  const Ballot ballot = proposal_->ballot;
  send_to_members(install_message(ballot, next));
  install(next, ballot);
}

void Membership::install(const View& view, const Ballot& ballot) {
  if (!member_ || view.number <= view_.number) return;
  if (ballot < promised_) {
    rejected_ = std::max(rejected_, view.number);
    return;
  }
  if (!view.has(setup_.self, setup_.incarnation)) {
    error_ = Error{Errc::timed_out, "this peer was evicted: the other peers have continued without it"};
    return;
  }
  before_ = view_.incarnations;
  installed(view, ballot);
  proposer_ = proposer(ballot);
  report_view();
}

// The next proposer needs to know who has the view if it must invite peers, and needs the view itself if the
// previous proposer may have failed while sending it.
void Membership::report_view() {
  if (!uninvited_ && (!proposer_ || survives(*proposer_))) return;
  const PeerId to = next_proposer().value_or(setup_.self);
  if (to != setup_.self) {
    if (reported_to_ != to) send(to, install_message(chosen_, view_));
    reported_to_ = to;
  } else if (uninvited_) {
    invite();
  }
}

// A majority of the old members, or all live ones, must have the view first. Otherwise this peer could fail
// right after the invitation, and the others might never install that view.
void Membership::invite() {
  std::size_t old_members = 0;
  std::size_t votes = 0;
  bool awaits_live_member = false;
  for (PeerId peer = 0; peer < before_.size(); ++peer) {
    if (!view_.has(peer, before_[peer])) continue;
    const auto report = reports_.find(peer);
    const bool voted = peer == setup_.self || (report != reports_.end() && report->second == view_);
    ++old_members;
    if (voted)
      ++votes;
    else if (survives(peer))
      awaits_live_member = true;
  }
  if (2 * votes <= old_members && awaits_live_member) return;
  uninvited_ = false;

  wire::MembershipMessage message;
  wire::MembershipInvite* const body = message.mutable_invite();
  write_ballot(chosen_, body->mutable_ballot());
  write_membership_view(view_, body->mutable_view());
  for (const Incarnation incarnation : before_) body->add_previous_incarnations(incarnation);
  const std::vector<std::byte> bytes = serialize_with_version(message);
  for (PeerId peer = 0; peer < before_.size(); ++peer)
    if (peer != setup_.self && survives(peer) && !view_.has(peer, before_[peer])) send(peer, bytes);
}

void Membership::installed(const View& view, const Ballot& ballot) {
  view_ = view;
  set_step(view.first_step);
  chosen_ = ballot;
  fresh_.push_back(view);
  member_ = true;
  proposal_.reset();
  proposer_.reset();
  reported_to_.reset();
  std::erase_if(reports_, [&](const auto& report) { return report.second.number < view.number; });
  uninvited_ = false;
  for (PeerId peer = 0; peer < before_.size(); ++peer)
    if (view.has(peer) && !view.has(peer, before_[peer])) uninvited_ = true;
  // The members of a view were alive when it was proposed, even if the control plane has not reported them
  // here yet.
  for (PeerId peer = 0; peer < view.incarnations.size(); ++peer)
    if (view.has(peer)) learn(peer, view.incarnations[peer]);
}

// Replies to a prepare that arrived before its base view.
void Membership::reply_to_deferred_prepare(Round next_round) {
  if (!deferred_prepare_ || deferred_prepare_->second.number > view_.number + 1) return;
  const auto [from, ballot] = *std::exchange(deferred_prepare_, std::nullopt);
  if (ballot.number <= view_.number || ballot < promised_) return;
  promised_ = ballot;
  promise(from, ballot, next_round);
}

Result<> Membership::receive(PeerId from, std::span<const std::byte> bytes, Round next_round) {
  if (from >= setup_.alive.size() || from == setup_.self)
    return fail(Errc::corrupt, fmt::format("membership message from invalid rank {}", from));
  const auto message =
      parse_message<wire::MembershipMessage>({reinterpret_cast<const char*>(bytes.data()), bytes.size()});
  if (!message || message->version() == 0) return malformed_message(from);
  if (message->version() != kMembershipVersion)
    return fail(Errc::version, fmt::format("peer {} uses membership protocol version {}, but this peer uses "
                                           "{}; run the same build on all peers",
                                           from, message->version(), kMembershipVersion));
  // The message may decide the view, which then starts at this peer's current step. Its round must be as
  // recent, or the members would await a new peer in a round that precedes that peer's first step.
  if (proposal_) {
    Round& own_promise = proposal_->promises[setup_.self];
    own_promise = std::max(own_promise, next_round);
  }
  GOSSAMER_TRY(dispatch(from, *message, next_round));
  // The message may make this peer the proposer, for example a prepare from a peer that is known to be dead.
  advance(next_round);
  return {};
}

Result<> Membership::dispatch(PeerId from, const wire::MembershipMessage& message, Round next_round) {
  switch (message.body_case()) {
    case wire::MembershipMessage::kJoinRequest: on_join_request(from, message.join_request()); return {};
    case wire::MembershipMessage::kPrepare: return on_prepare(from, message.prepare(), next_round);
    case wire::MembershipMessage::kPromise: return on_promise(from, message.promise());
    case wire::MembershipMessage::kInstall: return on_install(from, message.install());
    case wire::MembershipMessage::kInvite: return on_invite(from, message.invite());
    case wire::MembershipMessage::kLinkReport: return on_link_report(from, message.link_report());
    case wire::MembershipMessage::BODY_NOT_SET: break;
  }
  return fail(Errc::corrupt, fmt::format("peer {} sent a membership message of unknown kind", from));
}

void Membership::on_join_request(PeerId from, const wire::MembershipJoinRequest& message) {
  if (message.incarnation() < join_requests_[from]) return;
  join_requests_[from] = message.incarnation();
  requested_starts_[from] = {message.first_round(), message.first_step()};
}

Result<> Membership::on_prepare(PeerId from, const wire::MembershipPrepare& message, Round next_round) {
  const std::optional<View> view = read_membership_view(message.view(), setup_.alive.size());
  if (!view || !message.has_ballot() || !message.has_view_ballot()) return malformed_message(from);
  const Ballot ballot = read_ballot(message.ballot());

  // This peer may not have received the proposer's view yet, if the previous proposer failed or is slow.
  install(*view, read_ballot(message.view_ballot()));
  if (!member_ || view->number > view_.number) {
    if (!deferred_prepare_ || deferred_prepare_->second < ballot) deferred_prepare_ = {from, ballot};
    return {};
  }
  if (ballot >= promised_) promised_ = ballot;
  // A proposer with an outdated view gets a reply in any case, from which it learns the current one.
  if (ballot == promised_ || view->number < view_.number) promise(from, ballot, next_round);
  return {};
}

Result<> Membership::on_promise(PeerId from, const wire::MembershipPromise& message) {
  const std::optional<View> view = read_membership_view(message.view(), setup_.alive.size());
  if (!view || !message.has_ballot()) return malformed_message(from);
  const Ballot ballot = read_ballot(message.ballot());

  if (!member_) return {};
  if (message.closed()) closed_ = true;
  set_step(message.step());
  // Whether it answers any of this peer's attempts to decide the view that it is still proposing.
  const bool is_proposing = proposal_ && proposal_->ballot == promised_;
  const bool asked = is_proposing && ballot.number == promised_.number && ballot.order == promised_.order;
  if (view->number > view_.number) {
    rejected_ = std::max(rejected_, view->number);
    if (!asked) return {};
    // A member has installed this view, so all members must install it before the next one.
    install(*view, promised_);
    send_to_members(install_message(chosen_, view_));
    proposal_.reset();
    return {};
  }
  // If the sender has closed, a proposal with joining peers is void; advance() makes another.
  if (asked && proposal_->ballot == ballot && proposal_->incarnations == desired()) {
    proposal_->promises[from] = message.next_round();
    if (message.views_pending()) proposal_->restores_links = false;
    count_promises();
  }
  return {};
}

Result<> Membership::on_install(PeerId from, const wire::MembershipInstall& message) {
  const std::optional<View> view = read_membership_view(message.view(), setup_.alive.size());
  if (!view || !message.has_ballot()) return malformed_message(from);
  reports_[from] = *view;
  install(*view, read_ballot(message.ballot()));
  return {};
}

Result<> Membership::on_invite(PeerId from, const wire::MembershipInvite& message) {
  const std::optional<View> view = read_membership_view(message.view(), setup_.alive.size());
  const auto& previous = message.previous_incarnations();
  if (!view || !message.has_ballot() || std::cmp_not_equal(previous.size(), setup_.alive.size()))
    return malformed_message(from);

  if (member_ || view->number <= view_.number || !view->has(setup_.self, setup_.incarnation)) return {};
  // This peer asks only once it has the members' model.
  if (!join_requested_)
    return fail(Errc::corrupt, fmt::format("peer {} admitted this peer before it had asked to join", from));
  before_.assign(previous.begin(), previous.end());
  admitted_by_ = before_;
  installed(*view, read_ballot(message.ballot()));
  return {};
}

// Ranks that are not members need no check here, because desired_links() ignores them.
Result<> Membership::on_link_report(PeerId from, const wire::MembershipLinkReport& message) {
  std::vector<PeerId> peers(message.unreachable().begin(), message.unreachable().end());
  if (std::ranges::count(peers, from) > 0) return malformed_message(from);
  link_reports_[from] = {message.view_number(), setup_.self, std::move(peers)};
  return {};
}

void Membership::send_to_members(const std::vector<std::byte>& bytes) {
  for (PeerId peer = 0; peer < setup_.alive.size(); ++peer)
    if (peer != setup_.self && survives(peer)) send(peer, bytes);
}

void Membership::send(PeerId to, const std::vector<std::byte>& bytes) {
  const bool has_address = setup_.alive[to] <= reported_[to];
  if (has_address)
    messages_.push_back({to, bytes});
  else
    early_.push_back({to, bytes});
}

std::vector<Membership::Message> Membership::take_messages() { return std::exchange(messages_, {}); }

std::vector<View> Membership::take_views() {
  const auto reported = [&](const View& view) {
    for (PeerId peer = 0; peer < view.incarnations.size(); ++peer)
      if (view.incarnations[peer] > reported_[peer]) return false;
    return true;
  };
  const auto end = std::find_if(fresh_.rbegin(), fresh_.rend(), reported).base();
  std::vector<View> views(std::make_move_iterator(fresh_.begin()), std::make_move_iterator(end));
  fresh_.erase(fresh_.begin(), end);
  return views;
}

}  // namespace gossamer
