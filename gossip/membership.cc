#include "gossip/membership.h"

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <algorithm>
#include <utility>

#include "base/check.h"

namespace gossamer {
namespace {

constexpr std::uint32_t kMagic = 0x56535347;  // "GSSV"
constexpr std::uint16_t kVersion = 9;
enum class Kind : std::uint16_t { apply = 1, prepare = 2, promise = 3, install = 4, invite = 5, links = 6 };
enum PromiseFlag : std::uint8_t { kClosed = 1, kViewsPending = 2 };

Writer begin(Kind kind) {
  Writer writer;
  writer.put(kMagic);
  writer.put(kVersion);
  writer.put(kind);
  return writer;
}

template <class Ballot>
void put_ballot(Writer& writer, const Ballot& ballot) {
  writer.put(ballot.number);
  writer.put(ballot.order);
  writer.put(ballot.attempt);
}

void put(Writer& writer, const View& view) {
  writer.put(view.number);
  writer.put(view.first_round);
  writer.put(view.first_step);
  writer.put(view.aggregator);
  writer.array(std::span<const Incarnation>(view.incarnations));
  writer.put<std::uint64_t>(view.broken.size());
  for (const auto& [from, to] : view.broken) writer.put(from), writer.put(to);
}

template <class Ballot>
Ballot get_ballot(Reader& reader) {
  Ballot ballot;
  ballot.number = reader.get<std::uint32_t>();
  ballot.order = reader.get<std::uint32_t>();
  ballot.attempt = reader.get<std::uint32_t>();
  return ballot;
}

View get_view(Reader& reader, std::size_t peers) {
  View view;
  view.number = reader.get<std::uint32_t>();
  view.first_round = reader.get<Round>();
  view.first_step = reader.get<std::uint64_t>();
  view.aggregator = reader.get<PeerId>();
  view.incarnations.resize(peers);
  reader.array(std::span<Incarnation>(view.incarnations));
  for (auto left = reader.get<std::uint64_t>(); left > 0 && reader.ok(); --left)
    view.broken.push_back({reader.get<PeerId>(), reader.get<PeerId>()});
  return view;
}

bool is_valid(const View& view) {
  const auto joins_members = [&](const auto& link) {
    return link.first != link.second && view.has(link.first) && view.has(link.second);
  };
  return view.has(view.aggregator) && std::ranges::is_sorted(view.broken) &&
         std::ranges::all_of(view.broken, joins_members);
}

}  // namespace

bool has_quorum(std::span<const PeerId> members, const std::function<bool(PeerId)>& present) {
  const auto votes = 2 * static_cast<std::size_t>(std::ranges::count_if(members, present));
  return votes > members.size() || (votes == members.size() && (members.empty() || present(members.front())));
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
  if (setup_.absent.empty()) return;
  // All initial peers have the same roster, so this view needs no agreement.
  view_.number = 1;
  view_.incarnations[setup_.self] = setup_.incarnation;
  for (const PeerId peer : setup_.absent) view_.incarnations[peer] = 0;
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
  Writer writer = begin(Kind::apply);
  writer.put(setup_.incarnation);
  writer.put(requested_starts_[setup_.self].first);
  writer.put(requested_starts_[setup_.self].second);
  messages_.push_back({kAllPeers, {writer.view().begin(), writer.view().end()}});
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
Membership::Links Membership::desired_links(bool restores) const {
  Links links = view_.broken;
  for (const auto& [from, report] : link_reports_) {
    if (report.view != view_.number) continue;
    std::erase_if(links, [&, from = from](const auto& link) { return restores && link.first == from; });
    for (const PeerId to : report.peers) links.emplace_back(from, to);
  }
  std::erase_if(links, [this](const auto& link) { return !survives(link.first) || !survives(link.second); });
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
  if (std::exchange(known.peers, report.peers) == report.peers || report.proposer == setup_.self) return;
  Writer writer = begin(Kind::links);
  writer.put(report.view);
  for (const PeerId peer : report.peers) writer.put(peer);
  send(report.proposer, writer);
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
  if (incarnations == view_.incarnations && desired_links(true) == view_.broken && !members_wait) return;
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
    error_ = Error{Errc::evicted, fmt::format("quorum lost: only {} of {} members are left ({} {} {} gone)",
                                              kept, view_.members(), voters.size() == 1 ? "peer" : "peers",
                                              fmt::join(voters, ", "), voters.size() == 1 ? "is" : "are")};
    return;
  }
  const Ballot ballot{view_.number + 1, order(setup_.self), ++attempts_};
  // A later proposer has taken over, so this peer has been declared dead and will be notified shortly.
  if (ballot < promised_) return;
  proposal_ = Proposal{ballot, incarnations, {}};
  promised_ = ballot;
  proposal_->promises[setup_.self] = std::max(next_round, view_.first_round);
  Writer writer = begin(Kind::prepare);
  put_ballot(writer, proposal_->ballot);
  put_ballot(writer, chosen_);
  put(writer, view_);
  send_to_members(writer);
  count_promises();
}

void Membership::promise(PeerId to, const Ballot& ballot, Round next_round) {
  Writer writer = begin(Kind::promise);
  put_ballot(writer, ballot);
  // A joining peer may not have reached the first round of its first view yet.
  writer.put(std::max(next_round, view_.first_round));
  writer.put(step_);
  writer.put<std::uint8_t>((closed_ ? kClosed : 0) | (fresh_.empty() ? 0 : kViewsPending));
  put(writer, view_);
  send(to, writer);
}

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
            desired_links(proposal_->restores_links && fresh_.empty())};
  const auto continues = [&](PeerId peer) {
    return view_.has(peer) && next.has(peer, view_.incarnations[peer]);
  };
  // If the aggregator left, choose the lowest surviving rank. This peer survives, so the loop terminates.
  for (PeerId peer = 0; !continues(next.aggregator); ++peer) next.aggregator = peer;
  const Ballot ballot = proposal_->ballot;
  Writer writer = begin(Kind::install);
  put_ballot(writer, ballot);
  put(writer, next);
  send_to_members(writer);
  install(next, ballot);
}

void Membership::install(const View& view, const Ballot& ballot) {
  if (!member_ || view.number <= view_.number) return;
  if (ballot < promised_) {
    rejected_ = std::max(rejected_, view.number);
    return;
  }
  if (!view.has(setup_.self, setup_.incarnation)) {
    error_ = Error{
        Errc::timed_out,
        fmt::format("this peer was evicted: the other peers installed view {} without it", view.number)};
    return;
  }
  before_ = view_.incarnations;
  installed(view, ballot);
  proposer_ = proposer(ballot);
  report_view();
}

Writer Membership::install_message() const {
  Writer writer = begin(Kind::install);
  put_ballot(writer, chosen_);
  put(writer, view_);
  return writer;
}

// The next proposer needs to know who has the view if it must invite peers, and needs the view itself if the
// previous proposer may have failed while sending it.
void Membership::report_view() {
  if (!uninvited_ && (!proposer_ || survives(*proposer_))) return;
  const PeerId to = next_proposer().value_or(setup_.self);
  if (to != setup_.self) {
    if (std::exchange(reported_to_, to) != to) send(to, install_message());
  } else if (uninvited_) {
    invite();
  }
}

// A majority of the old members, or all live ones, must have the view first. Otherwise this peer could fail
// right after the invitation, and the others might never install that view.
void Membership::invite() {
  std::size_t old_members = 0, votes = 0;
  bool all_live = true;
  for (PeerId peer = 0; peer < before_.size(); ++peer) {
    if (!view_.has(peer, before_[peer])) continue;
    const auto report = reports_.find(peer);
    const bool voted = peer == setup_.self || (report != reports_.end() && report->second == view_);
    ++old_members;
    votes += voted;
    all_live = all_live && (voted || !survives(peer));
  }
  if (2 * votes <= old_members && !all_live) return;
  uninvited_ = false;
  Writer writer = begin(Kind::invite);
  put_ballot(writer, chosen_);
  put(writer, view_);
  writer.array(std::span<const Incarnation>(before_));
  for (PeerId peer = 0; peer < before_.size(); ++peer)
    if (peer != setup_.self && survives(peer) && !view_.has(peer, before_[peer])) send(peer, writer);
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
    uninvited_ |= view.has(peer) && !view.has(peer, before_[peer]);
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
  GOSSAMER_TRY(take(from, bytes, next_round));
  // The message may make this peer the proposer, for example a prepare from a peer that is known to be dead.
  advance(next_round);
  return {};
}

Result<> Membership::take(PeerId from, std::span<const std::byte> bytes, Round next_round) {
  if (from >= setup_.alive.size() || from == setup_.self)
    return fail(Errc::corrupt, fmt::format("membership message from invalid rank {}", from));
  Reader reader(bytes);
  const auto corrupt = [&] {
    return fail(Errc::corrupt, fmt::format("peer {} sent a malformed membership message", from));
  };
  if (reader.get<std::uint32_t>() != kMagic) return corrupt();
  if (const auto version = reader.get<std::uint16_t>(); version != kVersion)
    return fail(Errc::version, fmt::format("peer {} uses membership protocol version {}, but this peer uses "
                                           "{}; run the same build on all peers",
                                           from, version, kVersion));
  const auto kind = reader.get<Kind>();
  if (kind == Kind::apply) {
    const auto incarnation = reader.get<Incarnation>();
    const auto first_round = reader.get<Round>();
    const auto first_step = reader.get<std::uint64_t>();
    if (!reader.ok() || reader.left() > 0) return corrupt();
    if (incarnation >= join_requests_[from]) requested_starts_[from] = {first_round, first_step};
    join_requests_[from] = std::max(join_requests_[from], incarnation);
    return {};
  }
  if (kind == Kind::links) {
    LinkReport report{reader.get<std::uint32_t>(), setup_.self, {}};
    while (reader.ok() && reader.left() > 0) report.peers.push_back(reader.get<PeerId>());
    if (!reader.ok() || std::ranges::count(report.peers, from) > 0) return corrupt();
    link_reports_[from] = std::move(report);
    return {};
  }
  if (kind == Kind::invite) {
    const auto ballot = get_ballot<Ballot>(reader);
    const View view = get_view(reader, setup_.alive.size());
    std::vector<Incarnation> before(setup_.alive.size());
    reader.array(std::span<Incarnation>(before));
    if (!reader.ok() || reader.left() > 0 || !is_valid(view)) return corrupt();
    if (member_ || view.number <= view_.number || !view.has(setup_.self, setup_.incarnation)) return {};
    before_ = std::move(before);
    installed(view, ballot);
    return {};
  }
  const auto ballot = get_ballot<Ballot>(reader);
  const auto chosen = kind == Kind::prepare ? get_ballot<Ballot>(reader) : Ballot{};
  const Round theirs = kind == Kind::promise ? reader.get<Round>() : 0;
  const auto step = kind == Kind::promise ? reader.get<std::uint64_t>() : 0;
  const int flags = kind == Kind::promise ? reader.get<std::uint8_t>() : 0;
  const View view = get_view(reader, setup_.alive.size());
  if (!reader.ok() || reader.left() > 0 || !is_valid(view)) return corrupt();
  switch (kind) {
    case Kind::apply:
    case Kind::links:
    case Kind::invite: break;
    case Kind::prepare:
      // This peer may not have received the proposer's view yet, if the previous proposer failed or is slow.
      install(view, chosen);
      if (!member_ || view.number > view_.number) {
        if (!deferred_prepare_ || deferred_prepare_->second < ballot) deferred_prepare_ = {from, ballot};
        return {};
      }
      if (ballot >= promised_) promised_ = ballot;
      if (ballot == promised_ || view.number < view_.number) promise(from, ballot, next_round);
      return {};
    case Kind::promise: {
      if (!member_) return {};
      closed_ |= (flags & kClosed) != 0;
      set_step(step);
      const bool asked =
          proposal_ && proposal_->ballot == promised_ &&
          std::pair(ballot.number, ballot.order) == std::pair(promised_.number, promised_.order);
      if (view.number > view_.number) {
        rejected_ = std::max(rejected_, view.number);
        if (!asked) return {};
        // A member has installed this view, so all members must install it before the next one.
        install(view, promised_);
        send_to_members(install_message());
        proposal_.reset();
        return {};
      }
      // If the sender has closed, a proposal with joining peers is void; advance() makes another.
      if (asked && proposal_->ballot == ballot && proposal_->incarnations == desired()) {
        proposal_->promises[from] = theirs;
        if (flags & kViewsPending) proposal_->restores_links = false;
        count_promises();
      }
      return {};
    }
    case Kind::install:
      reports_[from] = view;
      install(view, ballot);
      return {};
  }
  return fail(Errc::corrupt, fmt::format("peer {} sent a membership message of unknown kind {}", from,
                                         static_cast<int>(kind)));
}

void Membership::send_to_members(const Writer& writer) {
  for (PeerId peer = 0; peer < setup_.alive.size(); ++peer)
    if (peer != setup_.self && survives(peer)) send(peer, writer);
}

void Membership::send(PeerId to, const Writer& writer) {
  auto& messages = setup_.alive[to] > reported_[to] ? early_ : messages_;
  messages.push_back({to, {writer.view().begin(), writer.view().end()}});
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
