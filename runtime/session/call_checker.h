// Turns mismatched collective calls into errors instead of deadlocks.
//
// A peer that stalls in a collective announces the call. A blocked peer that has skipped this call, or is in
// a different one, then fails. No messages are sent unless a call stalls.
#pragma once

#include <map>
#include <string>

#include "runtime/session/messenger.h"
#include "runtime/session/position.h"

namespace gossamer {

class CallChecker {
 public:
  // Marks the duration of one collective call.
  class Scope {
   public:
    Scope(CallChecker& checker, std::string name);
    ~Scope() { checker_.active_ = false; }
    Scope(const Scope&) = delete;
    Scope& operator=(const Scope&) = delete;

   private:
    CallChecker& checker_;
  };

  // With `lockstep`, all peers must make each call at the same step. See CallId for `elastic`.
  CallChecker(const SessionPosition& position, Messenger& messenger, bool lockstep, bool elastic)
      : position_(position), messenger_(messenger), lockstep_(lockstep || elastic), elastic_(elastic) {}

  // Describes the latest call, such as "barrier()".
  const std::string& name() const { return latest_.name; }
  // Sends the call in progress, if any, to `peer`.
  void announce(PeerId peer);
  // Call while blocked. Errors: invalid_argument.
  Result<> check();

 private:
  struct Call {
    CallId id;
    SessionPosition position;
    std::string name;
  };

  std::string describe_conflict(const Call& other) const;

  const SessionPosition& position_;
  Messenger& messenger_;
  bool lockstep_, elastic_;
  CallId previous_;  // the call before latest_
  Call latest_;
  bool active_ = false;
  std::map<PeerId, Call> announced_;
};

}  // namespace gossamer
