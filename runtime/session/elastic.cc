#include "runtime/session/elastic.h"

#include <fmt/format.h>
#include <algorithm>
#include <utility>

#include "base/serial.h"
#include "kernels/buffer.h"
#include "topologies/topology_spec.h"

namespace gossamer {
namespace {

// The state can exceed the control plane's 4 GiB message limit. Each chunk starts with a marker byte.
constexpr std::size_t kStateChunkSize = std::size_t{4} << 20;
constexpr char kMoreChunks = 0, kLastChunk = 1;

}  // namespace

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
  request_state();
}

void Elastic::died(PeerId peer, Incarnation incarnation) {
  if (engine_.traits().server == peer && !error_)
    error_ = Error{Errc::peer_gone, fmt::format("the parameter server (peer {}) was lost; restart the run, "
                                                "or use a decentralized algorithm such as ad-psgd",
                                                peer)};
  requesters_.erase(peer);
  membership_.died(peer, incarnation);
  if (donor_ == peer) donor_.reset();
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
  if (member_ || has_state_ || donor_) return;
  std::vector<PeerId> peers = potential_neighbours(graph_, self_);
  for (PeerId peer = 0; peer < peers_; ++peer) peers.push_back(peer);
  const auto is_candidate = [&](PeerId peer) {
    return peer != self_ && membership_.alive(peer) && !non_members_.contains(peer);
  };
  const auto found = std::find_if(peers.begin(), peers.end(), is_candidate);
  if (found == peers.end()) return;
  donor_ = *found;
  partial_state_.clear();
  messages_.push_back({*found, kStateRequest, ""});
}

Result<> Elastic::receive(PeerId from, std::string_view topic, std::string_view bytes) {
  if (topic == kViews) {
    GOSSAMER_TRY(membership_.receive(from, std::as_bytes(std::span(bytes.data(), bytes.size())),
                                     engine_.next_round()));
    advance();
  } else if (topic == kStateRequest) {
    if (!member_) messages_.push_back({from, kState, ""});
    requesters_.insert(from);
  } else if (topic == kState && !member_ && !has_state_ && from == donor_) {
    if (bytes.empty()) {
      non_members_.insert(from);
      donor_.reset();
      request_state();
      return {};
    }
    partial_state_ += bytes.substr(1);
    if (bytes.front() == kLastChunk) return load_state(from, std::exchange(partial_state_, {}));
  }
  return {};
}

Result<> Elastic::load_state(PeerId from, std::string_view bytes) {
  Reader reader(bytes);
  const std::span<std::byte> model = std::as_writable_bytes(state_.model().span());
  const auto received = reader.bytes(reader.get<std::uint64_t>());
  const auto step = reader.get<std::uint64_t>();
  first_step_ = reader.get<std::uint64_t>();
  if (!reader.ok() || received.size() != model.size())
    return fail(Errc::corrupt,
                fmt::format("peer {} sent a truncated model or one of a different size", from));
  GOSSAMER_TRY(state_.load(reader));
  if (!reader.ok()) return fail(Errc::corrupt, fmt::format("peer {} sent truncated training state", from));
  state_.set_step(step);
  from_host(&stream_, received, model);
  GOSSAMER_TRY(stream_.finish());
  has_state_ = true;
  membership_.request_join();
  advance();
  return {};
}

Result<> Elastic::serve_state(std::span<const float> model) {
  if (requesters_.empty() || !member_) return {};
  Writer writer;
  writer.array(std::as_bytes(OnHost<float>(&stream_, model).span()));
  writer.put(state_.step());
  writer.put(first_step_);
  GOSSAMER_TRY(state_.save(writer));
  for (auto rest = writer.view(); !rest.empty();) {
    const auto chunk = rest.first(std::min(kStateChunkSize, rest.size()));
    rest = rest.subspan(chunk.size());
    for (const PeerId peer : requesters_)
      messages_.push_back({peer, kState, (rest.empty() ? kLastChunk : kMoreChunks) + string_of(chunk)});
  }
  requesters_.clear();
  return {};
}

// Applies the Membership's output after each event or message.
void Elastic::advance() {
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
    const Round skipped = synchronization_.exchanges_in(first_step_);
    const Round reached = synchronization_.exchanges_in(state_.step()) - skipped;
    engine_.enter(view, engine_.traits().asynchronous ? reached : view.first_round);
    state_.set_step(std::max(first_step_, synchronization_.step_of(skipped + engine_.next_round())));
  }
  engine_.hold(membership_.frozen());
  for (auto& message : membership_.take_messages())
    messages_.push_back({message.to, kViews, string_of(message.bytes)});
}

std::vector<Elastic::Message> Elastic::take_messages() { return std::exchange(messages_, {}); }
std::vector<Elastic::JoiningPeer> Elastic::take_joining_peers() { return std::exchange(joining_peers_, {}); }

}  // namespace gossamer
