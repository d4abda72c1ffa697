// A view is the set of members of a run, starting at a given round.
//
// View 0 contains the first incarnation of every rank, and membership.h decides later views. All peers switch
// views at the same round, and every payload carries its view number.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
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

  static View first(std::size_t peers) { return {0, 0, std::vector<Incarnation>(peers, 1)}; }

  bool has(PeerId peer) const { return peer < incarnations.size() && incarnations[peer] != 0; }
  bool has(PeerId peer, Incarnation incarnation) const {
    return has(peer) && incarnations[peer] == incarnation;
  }
  std::size_t members() const {
    return incarnations.size() -
           static_cast<std::size_t>(std::count(incarnations.begin(), incarnations.end(), Incarnation{0}));
  }

  friend bool operator==(const View&, const View&) = default;
};

// Returns the ranks that left, joined or restarted.
inline std::vector<PeerId> changed(const View& before, const View& after) {
  std::vector<PeerId> peers;
  for (PeerId peer = 0; peer < after.incarnations.size(); ++peer)
    if (before.incarnations[peer] != after.incarnations[peer]) peers.push_back(peer);
  return peers;
}

}  // namespace gossamer
