// A view is the set of members of a run and of the broken links between them, starting at a given round.
//
// View 0 contains the first incarnation of every rank, and membership.h decides later views. All peers switch
// views at the same round, and every payload carries its view number.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <utility>
#include <vector>

#include "base/ids.h"

namespace gossamer {

struct View {
  std::uint32_t number = 0;
  Round first_round = 0;                  // 0 for asynchronous algorithms, where views apply immediately
  std::vector<Incarnation> incarnations;  // incarnation of each rank; 0 if not a member
  // The member that writes the results. Initially rank 0; if it leaves, the lowest surviving rank takes over.
  PeerId aggregator = 0;
  // The largest step count of any member when the view was decided. New members continue from there.
  std::uint64_t first_step = 0;
  // Sorted pairs of a member and another one that it cannot reach. Such a link is unused in both directions.
  std::vector<std::pair<PeerId, PeerId>> broken = {};

  static View first(std::size_t peers) { return {0, 0, std::vector<Incarnation>(peers, 1)}; }

  bool has(PeerId peer) const { return peer < incarnations.size() && incarnations[peer] != 0; }
  bool has(PeerId peer, Incarnation incarnation) const {
    return has(peer) && incarnations[peer] == incarnation;
  }
  std::size_t members() const {
    return incarnations.size() -
           static_cast<std::size_t>(std::count(incarnations.begin(), incarnations.end(), Incarnation{0}));
  }
  bool reaches(PeerId a, PeerId b) const {
    return !std::ranges::binary_search(broken, std::pair(a, b)) &&
           !std::ranges::binary_search(broken, std::pair(b, a));
  }
  // The other ends of the broken links of `self`. A rank may appear twice.
  std::vector<PeerId> unreachable(PeerId self) const;

  friend bool operator==(const View&, const View&) = default;
};

// Returns the ranks that left, joined or restarted.
inline std::vector<PeerId> changed(const View& before, const View& after) {
  std::vector<PeerId> peers;
  for (PeerId peer = 0; peer < after.incarnations.size(); ++peer)
    if (before.incarnations[peer] != after.incarnations[peer]) peers.push_back(peer);
  return peers;
}

// Returns changed(), followed by the members whose link to `self` has broken.
std::vector<PeerId> disconnected(const View& before, const View& after, PeerId self);

// A ring or a chain sends the fewest bytes, but takes O(n) hops. Larger groups use patterns with O(log n).
inline constexpr std::size_t kMaxRingPeers = 32;

// Whether an all-reduce uses the ring. Launchers give consecutive ranks to the processes of a host, so the
// ring leaves each host once, and few of its hops cross the network. Other patterns would multiply the
// traffic of a host that has several peers.
constexpr bool reduces_on_ring(std::size_t peers, bool shares_hosts) {
  return peers <= kMaxRingPeers || shares_hosts;
}

// Returns the position of each peer's parent in a tree with the root peers[0] that avoids broken links, or
// nullopt if there is none. The tree is in heap order, with `fanout` children, as far as the links allow.
std::optional<std::vector<std::size_t>> spanning_tree(const View& view, std::span<const PeerId> peers,
                                                      std::size_t fanout);

struct TreeLinks {
  std::vector<PeerId> below;  // the children
  std::vector<PeerId> above;  // the parent; empty for the root
};
// Returns the links of peers[position] in the chain or binary tree that collectives use. Without a spanning
// tree it ignores the broken links, and the collective waits for the next view.
TreeLinks tree_links(const View& view, std::span<const PeerId> peers, std::size_t position);

}  // namespace gossamer
