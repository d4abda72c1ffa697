#include "runtime/session/elastic.h"

#include <fmt/format.h>
#include <algorithm>
#include <utility>

#include "base/serial.h"
#include "topologies/topology_spec.h"

namespace gossamer {

Elastic::Elastic(MembershipSetup setup, const Topology& graph, const SynchronizationOptions& synchronization,
                 const SessionPosition& position, Engine& engine, ModelState& state, Stream& stream)
    : self_(setup.self),
      peers_(setup.alive.size()),
      synchronization_(synchronization),
      graph_(graph),
      position_(position),
      engine_(engine),
      state_(state),
      stream_(stream),
      membership_(std::move(setup)),
      member_(membership_.view().has(self_)) {
  request_state();
}

void Elastic::died(PeerId peer, Incarnation incarnation) {
  if (engine_.traits().server == peer && !error_)
    error_ = Error{Errc::peer_gone, fmt::format("the parameter server (peer {}) was lost; restart the run, "
                                                "or use a decentralized algorithm such as ad-psgd",
                                                peer)};
  requesters_.erase(peer);
  membership_.died(peer, incarnation);
  if (transfer_ && transfer_->sender() == peer) transfer_.reset();
  request_state();
  advance();
}

void Elastic::returned(PeerId peer, Incarnation incarnation) {
  requesters_.erase(peer);
  non_members_.erase(peer);
  membership_.returned(peer, incarnation);
  request_state();
  advance();
}

// Asks one live peer at a time, preferring neighbours.
void Elastic::request_state() {
  if (member_ || has_state_ || transfer_) return;
  std::vector<PeerId> peers = potential_neighbours(graph_, self_);
  for (PeerId peer = 0; peer < peers_; ++peer) peers.push_back(peer);
  const auto is_candidate = [&](PeerId peer) {
    return peer != self_ && membership_.alive(peer) && !non_members_.contains(peer);
  };
  const auto found = std::find_if(peers.begin(), peers.end(), is_candidate);
  if (found == peers.end()) return;
  transfer_.emplace(*found, state_, stream_);
  messages_.push_back({*found, kStateRequest, ""});
}

Result<> Elastic::receive(PeerId from, std::string_view topic, std::string_view bytes) {
  if (topic == kViews) {
    membership_.set_step(completed_steps());
    GOSSAMER_TRY(membership_.receive(from, std::as_bytes(std::span(bytes.data(), bytes.size())),
                                     engine_.next_round()));
    advance();
  } else if (topic == kStateRequest) {
    if (member_)
      requesters_.insert(from);
    else
      messages_.push_back({from, kState, ""});
  } else if (topic == kState && transfer_ && transfer_->sender() == from) {
    return receive_state(bytes);
  }
  return {};
}

Result<> Elastic::receive_state(std::string_view bytes) {
  if (bytes.empty()) {
    non_members_.insert(transfer_->sender());
    transfer_.reset();
    request_state();
    return {};
  }
  GOSSAMER_TRY_ASSIGN(has_state_, transfer_->receive(bytes));
  if (!has_state_) return {};
  base_step_ = transfer_->base_step();
  transfer_.reset();
  membership_.request_join();
  advance();
  return {};
}

Result<> Elastic::serve_state(VectorView model, const std::function<Result<>()>& check_model) {
  for (const PeerId peer : std::exchange(requesters_, {})) {
    GOSSAMER_TRY_ASSIGN(auto chunks, snapshot_state(state_, model, base_step_, stream_));
    GOSSAMER_TRY(check_model());  // a GPU may not have checked the last step yet
    for (std::string& chunk : chunks) messages_.push_back({peer, kState, std::move(chunk)});
  }
  return {};
}

View Elastic::participants() const {
  const auto is_new = [this](PeerId peer) {
    const auto found = admitted_at_.find(peer);
    return found != admitted_at_.end() && position_.collective_step() <= found->second;
  };
  View result = view();
  for (PeerId peer = 0; peer < peers_; ++peer)
    if (peer != self_ && (is_new(peer) || is_new(self_))) result.incarnations[peer] = 0;
  return result;
}

// A step that is waiting to start its round is not complete.
std::uint64_t Elastic::completed_steps() const {
  if (engine_.traits().asynchronous) return position_.step;
  const Round exchanges = synchronization_.exchanges_in(base_step_) + engine_.next_round();
  return std::min(position_.step, synchronization_.step_of(exchanges + 1) - 1);
}

void Elastic::enter(const View& view) {
  member_ = true;
  admitted_at_[self_] = view.first_step;
  const Round skipped = synchronization_.exchanges_in(base_step_);
  if (engine_.traits().asynchronous)
    return engine_.enter(view, synchronization_.exchanges_in(state_.step()) - skipped);
  engine_.enter(view, view.first_round);
  // Members that have finished start rounds without taking steps.
  state_.set_step(std::max(view.first_step, synchronization_.step_of(skipped + view.first_round)));
}

// Applies the Membership's output after each event or message.
void Elastic::advance() {
  membership_.set_step(completed_steps());
  membership_.advance(engine_.next_round());
  const std::vector<View> views = membership_.take_views();
  if (!views.empty()) {
    const View before = member_ ? engine_.view() : View{.incarnations = std::vector<Incarnation>(peers_)};
    for (const PeerId peer : changed(before, views.back()))
      if (peer != self_ && views.back().has(peer))
        joining_peers_.push_back({peer, views.back().incarnations[peer]});
  }
  for (const View& view : views) {
    if (!member_) {
      enter(view);
      continue;
    }
    for (const PeerId peer : changed(engine_.view(), view)) admitted_at_[peer] = view.first_step;
    engine_.install(view);
  }
  engine_.hold(membership_.frozen());
  for (auto& message : membership_.take_messages())
    messages_.push_back({message.to, kViews, string_of(message.bytes)});
}

std::vector<Elastic::Message> Elastic::take_messages() { return std::exchange(messages_, {}); }
std::vector<Elastic::JoiningPeer> Elastic::take_joining_peers() { return std::exchange(joining_peers_, {}); }

}  // namespace gossamer
