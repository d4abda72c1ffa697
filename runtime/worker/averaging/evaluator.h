// Keeps the program's evaluations out of the time and the traffic that a run reports for training.
//
//   const bool joint = *worker.evaluator().begin(Attendance::optional);
//   ...  // test the model; collective calls are allowed only if `joint`
//   worker.evaluator().end(/*wait=*/true);
//
// An evaluation is "joint" if all peers take part. They then also end it together. Otherwise, those that have
// less to evaluate would wait for the others in their next exchange, where it would count as training.
//
// Not thread-safe.
#pragma once

#include <cstdint>
#include <map>

#include "base/ids.h"
#include "base/result.h"
#include "runtime/coordination/worker_env.h"
#include "runtime/group/protocol_driver.h"

namespace gossamer {

class Group;
class LifeCycle;
class LocalModel;
class Reporter;
class RunConnection;

// Lets a simulation continue after an evaluation as if it had not happened.
class EvaluationObserver {
 public:
  virtual ~EvaluationObserver() = default;

  virtual void evaluation_began() = 0;
  // The gossip rounds that were in flight when the evaluation began are complete.
  virtual void rounds_completed() = 0;
  // `jointly` means that the peer has waited for the others to end a joint evaluation. The call may then
  // block.
  virtual Result<> evaluation_ended(Group& group, bool jointly) = 0;
};

// Who takes part in an evaluation.
enum class Attendance : std::uint8_t {
  alone,     // this process communicates with nobody
  required,  // all peers make this call
  // All peers make this call at the same steps, until they finish. The evaluation is joint only if that
  // cannot affect training: the peers wait for each other in every step anyway, and none has called retire().
  optional,
};

class Evaluator final : public Protocol {
 public:
  // `observer` may be null. It and the references must outlive this object.
  Evaluator(WorkerEnv env, EvaluationObserver* observer, const LifeCycle& life,
            const RunConnection& connection, const LocalModel& model, Reporter& reporter);

  // Call between steps. Stops the clock of the metrics, and returns whether the evaluation is joint. Until
  // end(), each logged value is kept with its step instead of being averaged.
  Result<bool> begin(Attendance attendance);
  // Call before each collective of the program. An evaluation that is not joint leaves all traffic to
  // training, because other peers may still need this one's payloads. If it has a collective, they meet after
  // all, and this attributes further traffic to it. Does nothing in any other case.
  Result<> before_collective();
  // With `wait`, blocks until the other participants have ended too. Pass false after an error, because they
  // may be blocked in a call that this peer has skipped. Logs `evaluation_seconds` and `evaluation_bytes`.
  Result<> end(bool wait);
  // Declares that this peer will come to no further optional evaluation. Call it after the last step.
  Result<> retire();

  Result<> poll() override;

 private:
  Result<> gather_participants();
  Result<> announce_end();
  Result<> wait_for_participants();
  bool has_ended(PeerId participant) const;

  const WorkerEnv env_;
  EvaluationObserver* const observer_;
  const LifeCycle& life_;
  const RunConnection& connection_;
  const LocalModel& model_;
  Reporter& reporter_;

  bool all_attend_ = true;  // no peer has retired

  // The current evaluation.
  std::map<PeerId, std::uint64_t> participants_;  // the others, and how many they had ended by then
  std::uint32_t view_ = 0;                        // Group::view() when it began
  bool joint_ = false;
  bool is_awaited_ = false;  // this peer has yet to announce its end
};

}  // namespace gossamer
