// The training state that a joining peer receives: the model, followed by the output of ModelState::save().
//
// The sender takes a snapshot, so that it can keep training during the transfer. The receiver writes the
// model in place and buffers only the remaining state.
#pragma once

#include <string>
#include <vector>

#include "gossip/transfers.h"
#include "runtime/session/session_options.h"

namespace gossamer {

// The memory of the model's segments, which are of the given kind.
Transfers::Buffers buffers_of(VectorView model, MemoryKind kind);

// Returns the state in chunks, for Transfers::send_detached(). `stream` reads the model.
Result<Transfers::Chunks> snapshot_state(ModelState& state, VectorView model, Stream& stream);

// Returns the argument of Transfers::receive() for a snapshot. `saved` receives the input of
// ModelState::load().
Transfers::Allocate state_destination(const Vector& model, AlignedBuffer<std::byte>& saved);

}  // namespace gossamer
