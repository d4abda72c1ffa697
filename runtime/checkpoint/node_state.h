// How the processes of a node save, go on and stop together.
//
// Process 0 alone has the checkpoints of its node, and the messages about them.  The others hear of these
// through the memory that the members share.  Each step averages the gradients of all processes, so none is
// further than one step. What process 0 says before a step is therefore known to all after it.
//
// A peer that is a single process has no members, and is process 0.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>

#include "base/clock.h"
#include "base/result.h"
#include "base/serial.h"
#include "runtime/node/members.h"
#include "runtime/checkpoint/resume.h"

namespace gossamer {

class NodeState {
 public:
  // `members` may be null, and outlives this object.
  explicit NodeState(NodeMembers* members) : members_(members) {}

  std::size_t processes() const { return members_ ? members_->size() : 1; }
  bool leads() const { return !members_ || members_->rank() == 0; }

  // At process 0: from here on it saves for all, and before they end.
  void saves();
  // At process 0, before a step: all save after it, and the run may end there.
  void pause_after(std::uint64_t step, bool ends);
  // At the others: whether they save after this step, and if so, whether the run ends there.
  std::optional<bool> pauses_after(std::uint64_t step) const;
  // Whether this process is to stop.  If process 0 saves, it decides that, unless it takes longer than
  // `patience`.
  bool stops(bool asked, const Clock& clock, Duration timeout);

  // Replaces the state at process 0 by those of all processes.
  Result<> collect(Writer* state) const;
  // Gives all processes the beginning that process 0 has found, each with its own part of the state.
  Result<> share(ResumePoint* resume_point) const;

 private:
  NodeMembers* members_;
  std::optional<Time> asked_;
};

}  // namespace gossamer
