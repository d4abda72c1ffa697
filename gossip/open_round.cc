#include "gossip/open_round.h"

#include <algorithm>
#include <utility>

namespace gossamer {

void ChunkExchange::set_plan(Plan plan) {
  for (Outgoing& what : plan.send) sends.push_back({std::move(what), std::nullopt, {}});
  awaits = std::move(plan.await);
  continues = plan.continues;
  if (plan.expected_bytes > 0) expected_bytes = mixed_bytes + plan.expected_bytes;
  grace_deadline.reset();
}

void OpenRound::enqueue(ChunkExchange& exchange) {
  using State = ChunkExchange::State;
  if (exchange.queued || exchange.state == State::deferred || exchange.state == State::done) return;
  exchange.queued = true;
  queue.push_back(&exchange);
}

void OpenRound::drop_edges(PeerId peer) {
  const auto leads_to_peer = [peer](const Edge& edge) { return edge.peer == peer; };
  for (Neighbourhood& hop : hops) {
    std::erase_if(hop.in, leads_to_peer);
    std::erase_if(hop.out, leads_to_peer);
  }
}

void OpenRound::find_unaware_senders(const ChunkExchange& exchange) {
  for (const Await& await : exchange.awaits) {
    const auto reaches_sender = [&](const UnsentPayload& payload) {
      return std::ranges::find(payload.what.to, await.from) != payload.what.to.end();
    };
    if (std::ranges::none_of(exchange.sends, reaches_sender)) unaware.insert(await.from);
  }
}

bool OpenRound::needs_request() const {
  const bool started = next_deferred > 0;
  return !queue.empty() || (started && !unaware.empty());
}

std::set<PeerId> OpenRound::missing_senders(const Inbox& inbox) const {
  std::set<PeerId> peers;
  for (const ChunkExchange& exchange : exchanges) {
    if (exchange.state == ChunkExchange::State::deferred) continue;
    for (const Await& await : exchange.awaits)
      if (!inbox.find(exchange.key_of(await))) peers.insert(await.from);
  }
  return peers;
}

std::set<PeerId> OpenRound::unserved_receivers() const {
  std::set<PeerId> peers;
  for (const ChunkExchange* exchange : queue)
    for (const UnsentPayload& payload : exchange->sends)
      peers.insert(payload.what.to.begin(), payload.what.to.end());
  return peers;
}

std::uint64_t OpenRound::mixed_bytes() const {
  std::uint64_t bytes = 0;
  for (const ChunkExchange& exchange : exchanges) bytes += exchange.mixed_bytes;
  return bytes;
}

std::optional<std::uint64_t> OpenRound::expected_bytes() const {
  std::uint64_t announced = 0;
  for (const ChunkExchange& exchange : exchanges) announced += exchange.expected_bytes;
  if (announced > 0) return announced;

  std::uint64_t bytes = 0;
  std::uint64_t finished = 0;
  std::uint64_t unfinished = 0;
  for (const ChunkExchange& exchange : exchanges) {
    if (exchange.state != ChunkExchange::State::done) {
      ++unfinished;
    } else if (exchange.mixed_bytes > 0) {  // the others are outside this round's fragment
      ++finished;
      bytes += exchange.mixed_bytes;
    }
  }
  if (finished == 0) return std::nullopt;
  return bytes * (finished + unfinished) / finished;
}

}  // namespace gossamer
