// How the small values of an all-gather travel. Large ones always take the data plane, which counts them.
#pragma once

#include <cstdint>

namespace gossamer {

enum class SmallValues : std::uint8_t {
  // On the control plane, where they do not wait behind models. They are the runtime's bookkeeping.
  uncounted,
  // The same way, but they are a script's messages, so SessionStats::bytes_sent includes them.
  counted,
  // Like large ones. For a script's messages in a simulation, whose control plane has no bandwidth limit.
  on_data_plane,
};

}  // namespace gossamer
