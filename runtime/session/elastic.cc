#include "runtime/session/elastic.h"

#include <fmt/format.h>
#include <algorithm>
#include <utility>

#include "base/serial.h"
#include "kernels/buffer.h"
#include "topologies/topology_spec.h"

namespace gossamer {

Elastic::Elastic(MembershipSetup setup, const Topology& graph, const SynchronizationOptions& synchronization,
                 Engine& engine, ModelState& state, Stream& stream)
    : self_(setup.self),
      peers_(setup.alive.size()),
      synchronization_(synchronization),
      graph_(graph),
      engine_(engine),
      state_(state),
      stream_(stream),
      membership_(std::move(setup)),
      member_(membership_.view().has(self_)) {
  ask_for_state();
}

void Elastic::died(PeerId peer, Incarnation incarnation) {
  if (engine_.traits().server == peer && !error_)
    error_ = Error{Errc::peer_gone, fmt::format("the parameter server (peer {}) was lost; restart the run, or use a decentralized algorithm such as ad-psgd",
                                                peer)};
  asking_.erase(peer);
  membership_.died(peer, incarnation);
  if (asked_ == peer) asked_.reset();
  ask_for_state();
  settle();
}

void Elastic::returned(PeerId peer, Incarnation incarnation) {
  asking_.erase(peer);
  no_members_.erase(peer);
  membership_.returned(peer, incarnation);
  ask_for_state();
  settle();
}

// Asks one live peer at a time, preferring neighbours.
void Elastic::ask_for_state() {
  if (member_ || has_state_ || asked_) return;
  std::vector<PeerId> peers = potential_neighbours(graph_, self_);
  for (PeerId peer = 0; peer < peers_; ++peer) peers.push_back(peer);
  const auto may_have = [&](PeerId peer) {
    return peer != self_ && membership_.alive(peer) && !no_members_.contains(peer);
  };
  const auto found = std::find_if(peers.begin(), peers.end(), may_have);
  if (found == peers.end()) return;
  asked_ = *found;
  messages_.push_back({*found, kStatePlease, ""});
}

Result<> Elastic::heard(PeerId from, std::string_view topic, std::string_view bytes) {
  if (topic == kViews) {
    GOSSAMER_TRY(
        membership_.receive(from, std::as_bytes(std::span(bytes.data(), bytes.size())), engine_.next_round()));
    settle();
  } else if (topic == kStatePlease) {
    if (!member_) messages_.push_back({from, kState, ""});
    asking_.insert(from);
  } else if (topic == kState && !member_ && !has_state_) {
    if (bytes.empty()) {
      if (from != asked_) return {};
      no_members_.insert(from);
      asked_.reset();
      ask_for_state();
      return {};
    }
    Reader reader(bytes);
    std::vector<float> model(state_.model().size);
    reader.array(std::span(model));
    if (!reader.ok())
      return fail(Errc::corrupt,
                  fmt::format("peer {} sent a model that does not parse, or of another size", from));
    const auto step = reader.get<std::uint64_t>();
    GOSSAMER_TRY(state_.load(reader));
    if (!reader.ok())
      return fail(Errc::corrupt, fmt::format("peer {} sent a state of another size than this peer's", from));
    state_.set_step(step);
    from_host<float>(&stream_, model, state_.model().span());
    GOSSAMER_TRY(stream_.finish());
    has_state_ = true;
    membership_.request_join();
    settle();
  }
  return {};
}

void Elastic::at_rest(std::span<const float> model) {
  if (asking_.empty() || !member_) return;
  Writer writer;
  writer.array(OnHost<float>(&stream_, model).span());
  writer.put(state_.step());
  state_.save(writer);
  for (const PeerId peer : std::exchange(asking_, {})) messages_.push_back({peer, kState, writer.string()});
}

// Applies the Membership's output after each event or message.
void Elastic::settle() {
  membership_.advance(engine_.next_round());
  const std::vector<View> views = membership_.take_views();
  if (!views.empty()) {
    const View before = member_ ? engine_.view() : View{.incarnations = std::vector<Incarnation>(peers_)};
    for (const PeerId peer : changed(before, views.back()))
      if (peer != self_ && views.back().has(peer))
        joining_peers_.push_back({peer, views.back().incarnations[peer]});
  }
  for (const View& view : views) {
    if (member_) {
      engine_.install(view);
      continue;
    }
    member_ = true;
    const Round begun = synchronization_.exchanges_in(state_.step());
    engine_.enter(view, engine_.traits().asynchronous ? begun : view.first_round);
    state_.set_step(synchronization_.step_of(engine_.next_round()));
  }
  engine_.hold(membership_.frozen());
  for (auto& message : membership_.take_messages())
    messages_.push_back({message.to, kViews, string_of(message.bytes)});
}

std::vector<Elastic::Message> Elastic::take_messages() { return std::exchange(messages_, {}); }
std::vector<Elastic::JoiningPeer> Elastic::take_joining_peers() { return std::exchange(joining_peers_, {}); }

}  // namespace gossamer
