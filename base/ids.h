// Integer types that identify peers, rounds and payloads.
#pragma once

#include <cstdint>

namespace gossamer {

// Rank of a peer, in [0, peers).
using PeerId = std::uint32_t;

// As the receiver of a control message: all other peers. See Control::send().
inline constexpr PeerId kAllPeers = ~PeerId{0};

// Index of a communication round. A peer in round r exchanges payloads with round r of its neighbours.
using Round = std::uint64_t;

// Zero-based index of an exchange within a round. Most algorithms have one phase; a parameter server has two.
using Phase = std::uint16_t;

// Sequence number of a payload for one sender-receiver pair. Starts at 1 and has no gaps.
using Sequence = std::uint64_t;

// Distinguishes restarts of a rank: a restarted peer has a higher incarnation than its predecessor.
using Incarnation = std::uint32_t;

}  // namespace gossamer
