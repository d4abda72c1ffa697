// Gives a task the buffers of the averaged model.
//
// They are those of the first peer, except for its Task::averaged_buffers(). Each element of those is the
// mean of the peers' finite values, if there are any. A script's averaged model follows the same rule, which
// gossamer/_state/averaged_model.py states.
#pragma once

#include <optional>
#include <span>
#include <string>

#include "base/ids.h"
#include "base/result.h"
#include "trainer/task.h"

namespace gossamer {

class ExchangeSession;

// Returns the F32 buffers that are not averaged if this is the first peer, one per line.
std::string names_of_copied_buffers(Task& task);

// For `peers` in this process, none of which is `result`. A failure shows in Task::status().
// REQUIRES: `peers` is not empty.
void average_buffers(std::span<Task* const> peers, Task& result);

// Collective. Replaces the buffers of `own`. `source` is as in FinishOptions::combine_buffers.
Result<> average_buffers(ExchangeSession& session, std::optional<PeerId> source, Task& own);

}  // namespace gossamer
