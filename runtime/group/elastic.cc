#include "runtime/group/elastic.h"

#include <fmt/format.h>
#include <algorithm>
#include <utility>

#include "base/message.h"
#include "base/serial.h"
#include "runtime/group/data_plane/handshake.h"
#include "runtime/group/group.pb.h"
#include "runtime/group/state_transfer.h"
#include "topologies/topology_spec.h"

namespace gossamer {
namespace {

Failure malformed_state(PeerId sender) {
  return fail(Errc::corrupt, fmt::format("peer {} sent malformed training state", sender));
}

}  // namespace

Elastic::Elastic(MembershipSetup setup, const SynchronizationOptions& synchronization,
                 const SessionPosition& position, const Roster& roster, DataPlane& data, Engine& engine,
                 ModelState& state, const std::optional<SliceOptions>& slice, PlanTransfer plan)
    : self_(setup.self),
      peers_(setup.alive.size()),
      synchronization_(synchronization),
      position_(position),
      roster_(roster),
      data_(data),
      engine_(engine),
      state_(state),
      slice_(slice),
      plan_(std::move(plan)),
      membership_(std::move(setup)),
      member_(membership_.view().has(self_)) {
  request_state();
  if (membership_.changing()) advance();  // installs the first view, which needs no agreement
}

void Elastic::died(PeerId peer, Incarnation incarnation) {
  // The worker leaves as if it were evicted. A server that was only cut off forms the run again.
  if (engine_.traits().server == peer && !error_)
    error_ = Error{Errc::timed_out,
                   fmt::format("the parameter server (peer {}) was lost; if it has exited, "
                               "restart the run, or use a decentralized algorithm such as ad-psgd",
                               peer)};
  requesters_.erase(peer);
  membership_.died(peer, incarnation);
  if (source_ && source_->peer == peer) source_.reset();
  request_state();
  advance();
}

void Elastic::returned(PeerId peer, Incarnation incarnation) {
  requesters_.erase(peer);
  skipped_.erase(peer);
  membership_.returned(peer, incarnation);
  request_state();
  advance();
}

void Elastic::set_reachable(PeerId peer, Incarnation incarnation, bool reachable) {
  membership_.set_reachable(peer, incarnation, reachable);
  if (!reachable && source_ && source_->peer == peer) skip_source();
  // Possibly only this end has noticed that its transfer to a joining peer is stuck.
  if (!reachable && member_ && !view().has(peer, incarnation)) {
    engine_.transfers().cancel(peer);
    decline_request(peer);
  }
  advance();
}

void Elastic::skip_source(std::optional<PeerId> suggested) {
  skipped_.insert(source_->peer);
  stop_receiving();
  request_state(suggested);
}

// Asks one live peer at a time, preferring recommended donors, then neighbours, and then the peers that
// have restarted least often.
//
// If most peers are joining, each would try all others. It therefore follows their suggestions, which lead to
// peers that have connected earlier, and so to a member.
void Elastic::request_state(std::optional<PeerId> suggested) {
  if (member_ || has_state_ || source_) return;
  std::vector<PeerId> peers = potential_neighbours(data_.topology(), self_);
  for (PeerId peer = 0; peer < peers_; ++peer) peers.push_back(peer);
  std::ranges::stable_sort(std::span(peers).last(peers_), {},
                           [this](PeerId peer) { return roster_.peers[peer].incarnation; });
  peers.insert(peers.begin(), donors_.begin(), donors_.end());
  if (suggested && *suggested < peers_) peers.insert(peers.begin(), *suggested);
  if (slice_) peers = {slice_->donor()};
  const auto is_candidate = [&](PeerId peer) {
    return peer != self_ && membership_.alive(peer) && !skipped_.contains(peer) &&
           !are_separated(roster_.peers[self_], roster_.peers[peer]);
  };
  const auto found = std::find_if(peers.begin(), peers.end(), is_candidate);
  if (found == peers.end()) {
    std::string message = "no running peer could send the training state to this peer";
    if (slice_) message = fmt::format("node {} could not send the training state", peers.front());
    error_ = Error{Errc::timed_out, std::move(message)};
    return;
  }
  source_ = Source{*found};
  last_asked_ = *found;
  wire::StateRequest request;
  request.set_incarnation(roster_.peers[self_].incarnation);
  request.set_may_choose(!slice_ && donors_.empty());
  request.set_part(static_cast<std::uint32_t>(state_.wanted_part()));
  if (const auto kept = state_.kept(); kept && !overwrote_model_) {
    request.mutable_kept()->set_step(kept->step);
    request.mutable_kept()->set_max_staleness(kept->max_staleness);
    source_->knows_kept_state = true;
  }
  messages_.push_back({*found, kStateRequest, request.SerializeAsString()});
}

Result<> Elastic::receive(PeerId from, std::string_view topic, std::string_view bytes) {
  if (topic == kViews) {
    GOSSAMER_TRY(
        membership_.receive(from, std::as_bytes(std::span(bytes.data(), bytes.size())), prepare_promise()));
    advance();
  } else if (topic == kStateRequest) {
    return handle_request(from, bytes);
  } else if (topic == kStateOffer && source_ && source_->peer == from) {
    return accept_offer(bytes);
  }
  return {};
}

Result<> Elastic::handle_request(PeerId from, std::string_view bytes) {
  const auto request = parse_message<wire::StateRequest>(bytes);
  if (!request || request->part() >= static_cast<std::uint32_t>(ModelState::Part::nothing))
    return malformed_topic(from, kStateRequest);
  // The sender may have failed since.
  if (!membership_.alive(from) || request->incarnation() != roster_.peers[from].incarnation) return {};
  if (member_ && request->may_choose() && data_.network().slow_link) {
    recommend_donors(from);
  } else if (member_) {
    requesters_[from] = {static_cast<ModelState::Part>(request->part())};
    if (request->has_kept())
      requesters_[from].kept = ModelState::Kept{request->kept().step(), request->kept().max_staleness()};
  } else {
    wire::StateOffer offer;
    offer.set_suggested_peer(last_asked_);
    messages_.push_back({from, kStateOffer, offer.SerializeAsString()});
  }
  return {};
}

std::vector<PeerId> Elastic::members_by_uplink(std::optional<PeerId> requester) const {
  std::vector<double> uplinks = data_.network().uplinks;
  uplinks.resize(peers_);
  std::vector<PeerId> members = {self_};
  for (PeerId peer = 0; peer < peers_; ++peer)
    if (peer != self_ && peer != requester && view().has(peer)) members.push_back(peer);
  std::ranges::stable_sort(members, std::greater(), [&](PeerId peer) { return uplinks[peer]; });
  return members;
}

void Elastic::recommend_donors(PeerId requester) {
  wire::StateOffer offer;
  for (const PeerId peer : members_by_uplink(requester)) offer.mutable_donors()->add_ranks(peer);
  messages_.push_back({requester, kStateOffer, offer.SerializeAsString()});
}

void Elastic::decline_request(PeerId requester) {
  messages_.push_back({requester, kStateOffer, wire::StateOffer().SerializeAsString()});
}

void Elastic::end_dry_run() {
  if (state_.wanted_part() == ModelState::Part::nothing) {
    if (!slice_) apply({});
    return;
  }
  has_state_ = false;
  skipped_.clear();  // they may be members by now
  request_state(last_asked_);
}

Result<> Elastic::accept_offer(std::string_view bytes) {
  const Roster::Entry& sender = roster_.peers[source_->peer];
  const auto offer = parse_message<wire::StateOffer>(bytes);
  if (!offer) return malformed_state(sender.rank);
  if (offer->has_donors()) {
    const auto& ranks = offer->donors().ranks();
    if (source_->offered || ranks.empty() || std::ranges::max(ranks) >= peers_)
      return malformed_state(sender.rank);
    donors_.assign(ranks.begin(), ranks.end());
    source_.reset();
    request_state();
    return {};
  }
  if (!offer->has_transfer()) {
    std::optional<PeerId> suggested;
    if (offer->has_suggested_peer()) suggested = offer->suggested_peer();
    skip_source(suggested);
    return {};
  }
  const wire::StateOffer::Transfer& transfer = offer->transfer();
  if (transfer.tag() == 0 || source_->offered) return malformed_state(sender.rank);
  GOSSAMER_TRY(plan_.adopt(transfer.plan(), transfer.step()));
  source_->offered = true;
  source_->is_outline = transfer.is_outline();
  source_->step = transfer.step();
  source_->base_step = transfer.base_step();
  const std::vector<double> scales(transfer.weight_scales().begin(), transfer.weight_scales().end());
  data_.update_guard().raise_scales(scales);
  GOSSAMER_TRY(data_.add_peer(sender, sender.incarnation));
  overwrote_model_ = true;
  const Vector model = state_.model();
  Transfers::Buffers buffers;
  if (!transfer.is_outline()) buffers = buffers_of(model.view(), model.kind);
  receive_snapshot(engine_.transfers(), sender.rank, transfer.tag(), std::move(buffers), source_->saved);
  return {};
}

// If the transfer fails, the control plane reports the cause: the failure of the sender, or of this peer.
Result<> Elastic::load_state() {
  if (!source_ || !source_->offered || engine_.transfers().receive_status(source_->peer) != Errc::ok)
    return {};
  Reader reader(source_->saved.bytes());
  GOSSAMER_TRY(state_.adopt(reader, source_->saved));
  if (!reader.ok()) return malformed_state(source_->peer);
  // This peer must never become a member with its own initial model.
  if (source_->is_outline && !source_->knows_kept_state && !state_.wants_dry_run())
    return malformed_state(source_->peer);
  state_.set_step(source_->step);
  base_step_ = source_->base_step;
  has_state_ = true;
  source_.reset();
  data_.transport().reset_traffic();
  if (!slice_ && !defers_admission()) apply({});
  return {};
}

void Elastic::apply(ViewStart earliest) {
  // A dry run may have taken a step that the members have yet to begin.
  if (position_.stage == SessionStage::dry_run && !engine_.traits().asynchronous) {
    earliest.step = std::max(earliest.step, state_.step());
    earliest.round = std::max(earliest.round, first_round_after(earliest.step));
  }
  membership_.request_join(earliest.round, earliest.step);
  advance();
}

void Elastic::stop_receiving() {
  if (source_) engine_.transfers().cancel(source_->peer);
  source_.reset();
}

// A member that takes no more steps has no later boundary for which a peer could wait.
ModelState::Part Elastic::offered_part(const StateRequest& request) const {
  const ModelState::Part part = state_.offered_part(request.wanted, request.kept);
  if (part == ModelState::Part::nothing && position_.stage != SessionStage::training)
    return ModelState::Part::everything;
  return part;
}

// Rounds would use the new channel until a view has removed the previous incarnation.
std::vector<PeerId> Elastic::state_requests() const {
  std::vector<PeerId> peers;
  for (const auto& [rank, request] : requesters_)
    if (!engine_.view().has(rank) && offered_part(request) != ModelState::Part::nothing)
      peers.push_back(rank);
  return peers;
}

void Elastic::decline_requests() {
  for (const auto& [rank, request] : std::exchange(requesters_, {})) decline_request(rank);
}

Result<> Elastic::serve_state(std::span<const PeerId> peers) {
  if (error()) return {};
  std::map<ModelState::Part, SpillBuffer> snapshots;
  for (const PeerId rank : state_requests()) {
    if (std::ranges::count(peers, rank) == 0) continue;
    const ModelState::Part part = offered_part(requesters_.at(rank));
    requesters_.erase(rank);
    const Roster::Entry& peer = roster_.peers[rank];
    if (!snapshots.contains(part)) {
      GOSSAMER_TRY_ASSIGN(snapshots[part], snapshot_state(state_, data_.model(), data_.stream(), part));
      GOSSAMER_TRY(data_.check_model());  // a GPU may not have checked the last step yet
    }
    GOSSAMER_TRY(data_.add_peer(peer, peer.incarnation));
    send_snapshot(engine_.transfers(), rank, ++offers_, snapshots.at(part), part);
    wire::StateOffer offer;
    wire::StateOffer::Transfer& transfer = *offer.mutable_transfer();
    transfer.set_tag(offers_);
    transfer.set_is_outline(part == ModelState::Part::outline);
    transfer.set_plan(plan_.encode());
    transfer.set_step(state_.step());
    transfer.set_base_step(base_step_);
    for (const double scale : data_.update_guard().scales()) transfer.add_weight_scales(scale);
    messages_.push_back({rank, kStateOffer, offer.SerializeAsString()});
  }
  return {};
}

std::vector<PeerId> Elastic::earlier_members() const {
  const std::vector<Incarnation>& earlier = membership_.admitted_by();
  std::vector<PeerId> members;
  for (PeerId peer = 0; peer < earlier.size(); ++peer)
    if (peer != self_ && earlier[peer] != 0 && view().has(peer, earlier[peer])) members.push_back(peer);
  std::stable_partition(members.begin(), members.end(), [this](PeerId peer) { return peer == donor(); });
  return members;
}

View Elastic::participants() const {
  const auto is_new = [this](PeerId peer) {
    const auto found = admitted_at_.find(peer);
    return found != admitted_at_.end() && position_.loop_position() <= position_after_steps(found->second);
  };
  View result = view();
  for (PeerId peer = 0; peer < peers_; ++peer)
    if (peer != self_ && (is_new(peer) || is_new(self_))) result.incarnations[peer] = 0;
  return result;
}

// A step that is waiting to start its round is not complete.
std::uint64_t Elastic::completed_steps() const {
  if (engine_.traits().asynchronous) return position_.job_step();
  const Round exchanges = synchronization_.exchanges_in(base_step_) + engine_.next_round();
  return std::min(position_.step, synchronization_.step_of(exchanges + 1) - 1);
}

bool Elastic::has_joining_peer() const {
  for (PeerId peer = 0; peer < peers_; ++peer)
    if (membership_.alive(peer) && !view().has(peer, roster_.peers[peer].incarnation)) return true;
  return false;
}

Round Elastic::first_round_after(std::uint64_t steps) const {
  const Round skipped = synchronization_.exchanges_in(base_step_);
  return std::max<Round>(synchronization_.exchanges_in(steps), skipped) - skipped;
}

// When a view is proposed, each member promises not to pass a certain step and round until it is decided.
// This sets that step and returns that round.
//
// A joining peer cannot enter a step that has begun, because it may have missed collectives. The session of a
// node's leader always promises one step more, so that the node's other sessions learn of the view before
// they reach its start.
Round Elastic::prepare_promise() {
  const bool asynchronous = engine_.traits().asynchronous;
  std::uint64_t step = completed_steps();
  const bool has_begun_step = asynchronous ? position_.in_step() : position_.begun_step == step;
  const bool leads_node = slice_ && slice_->leads;
  const bool delays = (has_begun_step || leads_node) && has_joining_peer();
  if (delays) ++step;
  membership_.set_step(step);
  if (!delays || asynchronous) return engine_.next_round();
  return std::max(engine_.next_round(), first_round_after(step));
}

void Elastic::enter(const View& view) {
  member_ = true;
  admission_ = {view.first_round, view.first_step};
  admitted_at_[self_] = view.first_step;
  const Round skipped = synchronization_.exchanges_in(base_step_);
  if (engine_.traits().asynchronous) {
    // Asynchronous peers share their steps only during the exact start.
    state_.set_step(std::max(state_.step(), std::min(view.first_step, synchronization_.exact_steps)));
    return engine_.enter(view, synchronization_.exchanges_in(state_.step()) - skipped);
  }
  engine_.enter(view, view.first_round);
  // Members that have finished start rounds without taking steps.
  state_.set_step(std::max(view.first_step, synchronization_.step_of(skipped + view.first_round)));
}

// Members that accept no connections can train on and call the others back (run_announcer.h), unless they
// need the lost member to reach each other, or are nodes, which could not send their state. They then save
// and wait, as they do without a quorum.
void Elastic::leave_if_unreachable() {
  if (!member_ || error_ || position_.stage > SessionStage::training) return;
  if (engine_.routable() && !(slice_ && slice_->leads)) return;
  for (PeerId peer = 0; peer < peers_; ++peer)
    if (view().has(peer) && !roster_.peers[peer].outbound_only) return;
  error_ = Error{Errc::evicted, "no member that accepts connections is left"};
}

// All members choose the same peer: the one with the most broken links, and then the highest rank.
void Elastic::leave_if_unroutable() {
  if (engine_.routable() || error_) return;
  const View& view = engine_.view();
  const std::optional<PeerId> server = engine_.traits().server;
  std::vector<std::pair<std::size_t, PeerId>> candidates;
  for (const auto& [from, to] : view.broken)
    for (const PeerId peer : {from, to})
      if (!server || !view.reaches(peer, *server))
        candidates.emplace_back(view.unreachable(peer).size(), peer);
  if (std::ranges::max(candidates).second != self_) return;
  error_ = Error{Errc::timed_out, fmt::format("the link to peer {} is broken, and the run cannot avoid it",
                                              view.unreachable(self_).front())};
  for (const PeerId peer : view.unreachable(self_))
    if (are_separated(roster_.peers[self_], roster_.peers[peer]))  // rejoining would not help
      error_ = separated_peers(roster_.peers[self_], roster_.peers[peer]).error();
}

// Applies the Membership's output after each event or message.
void Elastic::advance() {
  membership_.advance(prepare_promise());
  const std::vector<View> views = membership_.take_views();
  if (!views.empty()) {
    View before{.incarnations = std::vector<Incarnation>(peers_)};
    if (member_) before = engine_.view();
    for (const PeerId peer : changed(before, views.back()))
      if (peer != self_ && views.back().has(peer))
        joining_peers_.push_back({peer, views.back().incarnations[peer]});
  }
  for (const View& view : views) {
    if (!member_) {
      enter(view);
      continue;
    }
    if (!engine_.traits().asynchronous && view.first_round < engine_.next_round()) {
      error_ = Error{Errc::corrupt, "a peer has changed the members of an exchange that has already begun"};
      return;
    }
    for (const PeerId peer : changed(engine_.view(), view)) admitted_at_[peer] = view.first_step;
    engine_.install(view);
  }
  leave_if_unreachable();
  leave_if_unroutable();
  engine_.hold(membership_.frozen());
  for (auto& message : membership_.take_messages())
    messages_.push_back({message.to, kViews, string_of(message.bytes)});
}

std::vector<Elastic::Message> Elastic::take_messages() { return std::exchange(messages_, {}); }
std::vector<Elastic::JoiningPeer> Elastic::take_joining_peers() { return std::exchange(joining_peers_, {}); }

}  // namespace gossamer
