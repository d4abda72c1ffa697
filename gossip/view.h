// The set of members of a run, from one round on.
//
// View 0 contains the first incarnation of every rank.  Membership (membership.h) agrees on later views.
// Every peer changes views at the same round, and payloads name the view that they were sent in.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <vector>

#include "base/ids.h"

namespace gossamer {

struct View {
  std::uint32_t number = 0;
  Round first_round = 0;  // asynchronous algorithms have no common rounds: 0, the view holds at once
  std::vector<Incarnation> incarnations;  // the incarnation of each rank; 0: not a member
  // The member that writes the results: rank 0 at first.  If it leaves, the lowest rank of the previous view
  // that is still a member follows.
  PeerId aggregator = 0;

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

// The ranks that left, came, or restarted.
inline std::vector<PeerId> changed(const View& before, const View& after) {
  std::vector<PeerId> peers;
  for (PeerId peer = 0; peer < after.incarnations.size(); ++peer)
    if (before.incarnations[peer] != after.incarnations[peer]) peers.push_back(peer);
  return peers;
}

}  // namespace gossamer
