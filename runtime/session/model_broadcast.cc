#include "runtime/session/model_broadcast.h"

#include <algorithm>

#include "gossip/broadcast.h"

namespace gossamer {
namespace {

// Runs this peer's link of the chain `ranks`, until it is done or the membership changes. Returns whether
// this peer has the model.
Result<bool> relay_model(std::span<const std::span<std::byte>> buffers, const std::vector<PeerId>& ranks,
                         Round attempt, std::uint32_t view, DataPlane& data, PeerTracker& peers,
                         WaitLoop& wait) {
  const auto self = std::ranges::find(ranks, peers.rank());
  if (self == ranks.end()) return true;
  if (peers.view() != view) return self == ranks.begin();
  Broadcast::Chain chain{.number = attempt};
  if (self != ranks.begin()) chain.source = self[-1];
  if (self + 1 != ranks.end()) chain.target = self[1];

  Broadcast& broadcast = data.engine().broadcast();
  auto guard = data.lock();
  for (const std::optional<PeerId> rank : {chain.source, chain.target}) {
    if (!rank || peers.is_elastic()) continue;  // elastic runs register all members
    const Roster::Entry& peer = peers.roster().peers[*rank];
    GOSSAMER_TRY(data.add_peer(peer, peer.incarnation));
  }
  broadcast.begin(chain, buffers);
  Result<> status = wait.progress(std::move(guard));
  if (status) status = wait.for_engine([&] { return broadcast.status().has_value(); });

  guard = data.lock();
  broadcast.cancel();  // after an error, the caller may free the buffers
  const bool complete = broadcast.complete(), relayed = broadcast.status() == Errc::ok;
  guard.unlock();
  GOSSAMER_TRY(status);
  if (!relayed && !peers.is_elastic())
    return Failure(peers.diagnose(
        {Errc::peer_gone, "lost the connection to a peer while broadcasting the initial model"}));
  GOSSAMER_TRY(
      wait.for_control([&] { return peers.view() != view || (relayed && data.engine().drained()); }));
  data.reset_traffic();
  return complete;
}

}  // namespace

Result<> broadcast_model(std::span<const std::span<std::byte>> buffers, DataPlane& data, PeerTracker& peers,
                         WaitLoop& wait, Collectives& collectives) {
  bool complete = peers.rank() == 0;
  for (Round attempt = 1;; ++attempt) {
    Writer local;
    local.put<std::uint8_t>(complete);
    local.put(peers.view());
    GOSSAMER_TRY_ASSIGN(const auto reports, collectives.all_gather(local.string()));

    // An attempt belongs to the latest view of any peer, so that a view change ends it on all peers or none.
    std::vector<PeerId> ranks = {0};
    std::uint32_t view = 0;
    for (PeerId peer = 0; peer < reports.size(); ++peer) {
      Reader report(reports[peer]);  // empty if the peer is absent
      if (report.get<std::uint8_t>() == 0 && report.ok()) ranks.push_back(peer);
      view = std::max(view, report.get<std::uint32_t>());
    }
    if (ranks.size() == 1) return {};
    GOSSAMER_TRY(wait.for_control([&] { return peers.view() >= view; }));
    if (!std::ranges::all_of(ranks, [&](PeerId peer) { return data.engine().view().has(peer); })) continue;
    GOSSAMER_TRY_ASSIGN(complete, relay_model(buffers, ranks, attempt, view, data, peers, wait));
  }
}

}  // namespace gossamer
