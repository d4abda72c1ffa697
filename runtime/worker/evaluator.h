// Keeps evaluations out of the time and the traffic that a run reports for training.
//
// The peers of a joint evaluation also end it together. Otherwise, those that have less to evaluate would
// wait for the others in their next exchange, where it counts as training. Not thread-safe.
#pragma once

#include <cstdint>
#include <map>

#include "base/ids.h"
#include "base/result.h"

namespace gossamer {

class Checkpointer;
class Group;
class PeerContext;

// Lets a simulation continue after an evaluation as if it had not happened.
class EvaluationObserver {
 public:
  virtual ~EvaluationObserver() = default;

  virtual void evaluation_began() = 0;
  // The rounds that were in flight when the evaluation began are complete.
  virtual void rounds_completed() = 0;
  // May block, if the peer has waited for the others to end a joint evaluation.
  virtual Result<> evaluation_ended(Group& group, bool jointly) = 0;
};

enum class Attendance : std::uint8_t {
  alone,     // this process communicates with nobody
  required,  // a collective call
  // A call that all peers make at the same steps until they finish. It is joint only if that cannot affect
  // training: the peers wait for each other anyway, and none has called retire().
  optional,
};

class Evaluator {
 public:
  // The references must outlive this object.
  Evaluator(PeerContext& peer, Checkpointer& checkpoints) : peer_(peer), checkpoints_(checkpoints) {}

  // Call between steps. Stops the clock of the metrics, and returns whether the evaluation is joint, which
  // allows collective calls. Until end(), each logged value is kept with its step.
  Result<bool> begin(Attendance attendance);
  // Logs `evaluation_seconds` and `evaluation_bytes`. After an error, pass false for `wait`, because the
  // other peers may be blocked in a call that this one has skipped.
  Result<> end(bool wait);
  // Call after the last step, if the run has optional evaluations.
  Result<> retire();
  // Call from SessionObserver::waiting().
  Result<> waiting();

 private:
  Result<> assemble();
  Result<> announce_end();
  bool has_ended(PeerId other);

  PeerContext& peer_;
  Checkpointer& checkpoints_;
  std::uint64_t own_ended_ = 0;            // the number of joint evaluations
  std::map<PeerId, std::uint64_t> ended_;  // the numbers that the other peers have announced
  std::map<PeerId, std::uint64_t>
      awaited_;  // the other participants, and their numbers before this evaluation
  std::uint32_t view_ = 0;
  bool all_attend_ = true;  // no peer has retired
  bool joint_ = false;
  bool is_awaited_ = false;  // this peer has yet to announce its end
};

}  // namespace gossamer
