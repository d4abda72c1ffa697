// Splits the training state into control messages for a joining peer, and loads it from them.
//
// The messages are the sender's only snapshot. They are sent in the background while it keeps training, and
// each is freed on delivery. The receiver writes the model in place and buffers only the remaining state.
#pragma once

#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "runtime/session/session.h"

namespace gossamer {

// Returns non-empty messages. `base_step` is the step count at round 0, and `stream` reads the model.
Result<std::vector<std::string>> snapshot_state(ModelState& state, VectorView model, std::uint64_t base_step,
                                                Stream& stream);

class StateReceiver {
 public:
  // The references must outlive this object.
  StateReceiver(PeerId sender, ModelState& state, Stream& stream)
      : sender_(sender), state_(state), stream_(stream) {}

  PeerId sender() const { return sender_; }
  // Takes the next message of snapshot_state(). Returns true once the state is loaded. Errors: corrupt.
  Result<bool> receive(std::string_view message);
  std::uint64_t base_step() const { return base_step_; }

 private:
  PeerId sender_;
  ModelState& state_;
  Stream& stream_;
  std::uint64_t step_ = 0, base_step_ = 0;
  std::optional<AlignedBuffer<std::byte>> saved_;  // the output of ModelState::save()
  std::size_t model_received_ = 0;                 // elements
  std::size_t saved_received_ = 0;                 // bytes
};

}  // namespace gossamer
