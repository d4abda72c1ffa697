#include "gossip/view.h"

#include <list>
#include <numeric>

namespace gossamer {

std::vector<PeerId> View::unreachable(PeerId self) const {
  std::vector<PeerId> peers;
  for (const auto& [from, to] : broken)
    if (from == self || to == self) peers.push_back(from == self ? to : from);
  return peers;
}

std::vector<PeerId> disconnected(const View& before, const View& after, PeerId self) {
  std::vector<PeerId> peers = changed(before, after);
  for (const PeerId peer : after.unreachable(self))
    if (before.reaches(self, peer) && std::ranges::count(peers, peer) == 0) peers.push_back(peer);
  return peers;
}

std::optional<std::vector<std::size_t>> spanning_tree(const View& view, std::span<const PeerId> peers,
                                                      std::size_t fanout) {
  std::vector<std::size_t> parents(peers.size());
  if (view.broken
          .empty()) {  // the search below would find this tree, but every peer runs it in every average
    for (std::size_t child = 1; child < peers.size(); ++child) parents[child] = (child - 1) / fanout;
    return parents;
  }
  std::vector<std::size_t> children(peers.size());
  std::vector<std::size_t> attached{0};
  std::list<std::size_t> waiting(peers.size() - 1);
  std::iota(waiting.begin(), waiting.end(), std::size_t{1});
  // Each pass attaches peers breadth first. If broken links leave some out, the next pass allows one more
  // child.
  for (; !waiting.empty(); ++fanout) {
    const std::size_t before = attached.size();
    for (std::size_t i = 0; i < attached.size(); ++i) {
      const std::size_t parent = attached[i];
      for (auto next = waiting.begin(); next != waiting.end() && children[parent] < fanout;) {
        const auto child = next++;
        if (!view.reaches(peers[parent], peers[*child])) continue;
        parents[*child] = parent;
        ++children[parent];
        attached.push_back(*child);
        waiting.erase(child);
      }
    }
    if (attached.size() == before) return std::nullopt;
  }
  return parents;
}

TreeLinks tree_links(const View& view, std::span<const PeerId> peers, std::size_t position) {
  const std::size_t fanout = peers.size() <= kMaxRingPeers ? 1 : 2;
  auto parents = spanning_tree(view, peers, fanout);
  if (!parents) parents = spanning_tree({}, peers, fanout);
  TreeLinks links;
  if (position > 0) links.above.push_back(peers[(*parents)[position]]);
  for (std::size_t child = 1; child < peers.size(); ++child)
    if ((*parents)[child] == position) links.below.push_back(peers[child]);
  return links;
}

}  // namespace gossamer
