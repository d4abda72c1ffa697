// The training state that a joining peer receives: the model, followed by the output of
// ModelState::save_part(). An outline lacks the model.
//
// The sender takes a snapshot, so that it can keep training during the transfer. The receiver writes the
// model in place and buffers only the remaining state. Both use a SpillBuffer, so that the state is never in
// their memory twice.
#pragma once

#include "gossip/collectives/transfers.h"
#include "runtime/group/data_plane/session_options.h"
#include "runtime/group/spill_buffer.h"

namespace gossamer {

// The memory of the model's segments, which are of the given kind.
Transfers::Buffers buffers_of(VectorView model, MemoryKind kind);

// `stream` reads the model.
Result<SpillBuffer> snapshot_state(ModelState& state, VectorView model, Stream& stream,
                                   ModelState::Part part);

// Starts sending a snapshot, which the caller need not keep.
void send_snapshot(Transfers& transfers, PeerId to, Transfers::Tag tag, const SpillBuffer& snapshot,
                   ModelState::Part part);

// Starts receiving a snapshot. `saved` receives the input of ModelState::load(), and must outlive the
// transfer.
void receive_snapshot(Transfers& transfers, PeerId from, Transfers::Tag tag, Transfers::Buffers model,
                      SpillBuffer& saved);

}  // namespace gossamer
