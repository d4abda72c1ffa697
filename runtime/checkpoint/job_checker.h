// Checks that all machines run the same job, and that a resumed job is the one that its checkpoint is from.
//
// The rendezvous compares the settings and the shapes of the model. Everything else only the program knows.
// Not even the initial weights identify a job, because many programs draw them at random. The program
// therefore declares "facts", such as its text or the length of its dataset. Two processes conflict if both
// have declared a name, with different values. A value that contains "sha256:" is compared from there on, so
// it may begin with a label that differs between machines, such as a path.
//
// Each process compares itself with two references, and fails if it differs from either:
//
//   - The members. The aggregator, normally rank 0, announces its description whenever that changes, and a
//     joining peer gets one with the training state. Nobody waits for an announcement. A majority could not
//     overrule the aggregator, because all peers have started from its weights.
//   - The checkpoint that it has resumed, unless checkpoint.accept_changed_job is set. The length of the job
//     may change, and so may the division of a step's samples into micro-batches. So may DataShape::order,
//     because the loop knows whether it resumes within an epoch.
//
// A program may have several loops with different data, so a loop is compared only with the same loop of
// another process. If the machines are started separately, as in an elastic or invited job, its total must be
// the same too. Otherwise, unequal totals are the program's intent, as with uneven inputs. A program that
// declares a fact with the name of the loop's unit, such as "steps", has that compared instead.
//
// Errors of all methods: version if this process differs from the members; invalid_argument if it differs
// from the checkpoint, or if a declaration is too large; corrupt for a malformed message. All are fatal.
//
// Obtain it from Worker::job(). Not thread-safe.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>

#include "runtime/coordination/worker_env.h"
#include "runtime/storage/job_description.h"

namespace gossamer {

class LifeCycle;
class RunConnection;

namespace wire {
class TrainingStateHeader;
}

// How a process reads its training data. Unknown values are not compared.
struct DataShape {
  std::optional<std::uint64_t> shared_samples = {};    // the length of a dataset that the peers divide
  std::optional<std::uint64_t> micro_batch_size = {};  // samples in one forward pass
  std::uint64_t micro_batches = 1;                     // in one step; with `balance`, the nominal count
  std::optional<std::string> order = {};               // what decides the order of the shared samples
};

class JobChecker {
 public:
  // The references must outlive this object.
  JobChecker(WorkerEnv env, const LifeCycle& life, const RunConnection& connection)
      : env_(env), life_(life), connection_(connection) {}

  // For the program. None of these is collective.

  // Adds facts of the whole job. A name keeps its first value. May be called before Worker::join().
  Result<> declare(const JobFacts& facts);
  // Likewise for the data of a job that has only one kind.
  Result<> declare_data(const DataShape& shape);
  // Describes the data of the loops that begin from now on.
  void set_loop_data(const DataShape& shape);

  // For the Worker and its parts.

  // Call with the arguments of TrainingLoops::continues(), and with its result.
  Result<> enter_loop(std::uint64_t completed, std::uint64_t total, std::string_view unit, bool iterates);
  // Announces or compares whatever is new, without blocking. Call it in every step.
  Result<> poll();
  // Call when the program has ended its training. Fails if it has skipped its last loop only because that is
  // shorter than the members'.
  Result<> finish() const;

  // Call before loading a checkpoint. Facts that are declared later are compared with `saved` too.
  Result<> resume(const JobDescription& saved, const std::string& directory);
  // What a checkpoint stores. Until the first step, it keeps what this job has yet to declare again.
  JobDescription describe() const;
  // These transfer the description from a member to a joining peer, whose next poll() compares it.
  void save(wire::TrainingStateHeader& header) const;
  void load(const wire::TrainingStateHeader& header);

 private:
  JobFacts facts_of(const DataShape& shape) const;
  bool compares_totals(const std::string& unit) const;
  Result<> announce();
  Result<> receive();
  Result<> compare_with_members() const;
  Result<> compare_with_checkpoint(const JobFacts& own, const JobFacts& saved) const;

  const WorkerEnv env_;
  const LifeCycle& life_;
  const RunConnection& connection_;

  JobDescription own_;
  JobFacts loop_data_;
  JobLoop last_loop_;  // unlike own_.loop, it may have been skipped
  JobDescription members_;
  JobDescription saved_;  // its loop is cleared once it has been compared
  std::string saved_directory_;
  bool needs_announcement_ = false;
  bool needs_comparison_ = false;
};

}  // namespace gossamer
