// How far the caller's training loop has progressed. The session updates it; its components only read it.
#pragma once

#include <cstdint>

namespace gossamer {

enum class SessionStage : std::uint8_t { joined, training, finishing, finished, leaving, left };

struct SessionPosition {
  SessionStage stage = SessionStage::joined;
  std::uint64_t step = 0;
};

}  // namespace gossamer
