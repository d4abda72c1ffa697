// How far the caller's training loop has progressed. The session updates it; its components only read it.
#pragma once

#include <compare>
#include <cstdint>
#include <limits>

namespace gossamer {

enum class SessionStage : std::uint8_t { joined, training, finishing, finished, leaving, left };

struct SessionPosition {
  SessionStage stage = SessionStage::joined;
  std::uint64_t step = 0;

  // Orders the collectives of an elastic run. Those after finish() follow every step.
  std::uint64_t collective_step() const {
    return stage >= SessionStage::finished ? std::numeric_limits<std::uint64_t>::max() : step;
  }
};

// Identifies a collective call on all peers. Elastic runs restart the numbering at each step, because a
// joining peer has missed the earlier calls. With fixed membership, `step` is always 0.
struct CallId {
  std::uint64_t step = 0;
  std::uint64_t number = 0;  // starts at 1

  CallId next(std::uint64_t at_step) const { return {at_step, at_step == step ? number + 1 : 1}; }
  friend auto operator<=>(const CallId&, const CallId&) = default;
};

}  // namespace gossamer
