// The overlay: the O(log N) peers with which a peer exchanges heartbeats and membership changes.
//
// Ranks form a ring. A peer is linked to its nearest neighbours on both sides, and to the ranks at the
// distances N/2, N/4, ..., as in Chord (Stoica et al., 2001). The long links bound the hops of a broadcast,
// and let each side of a network partition observe the whole other side at once.
#pragma once

#include <cstddef>
#include <vector>

namespace gossamer::control {

inline constexpr std::size_t kNeighboursPerSide = 3;

// Returns the distances of the long links on a ring of `size` positions, longest first.
inline std::vector<std::size_t> long_links(std::size_t size) {
  std::vector<std::size_t> distances;
  for (std::size_t distance = size / 2; distance > kNeighboursPerSide; distance /= 2)
    distances.push_back(distance);
  return distances;
}

}  // namespace gossamer::control
