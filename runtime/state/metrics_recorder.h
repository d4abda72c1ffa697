// Creates this peer's metrics records, and completes each with a count sketch of the model.
//
// A sketch is a short random projection, from which the metrics aggregator estimates how far apart the peers'
// models are. A GPU computes it in the background, so a record may receive its sketch some steps later. If
// the model is sliced among the processes of a node, their sketches and their traffic are added up.
//
// Methods that are marked "collective" must be called by all processes of a node. Not thread-safe.
#pragma once

#include <cstdint>
#include <optional>

#include "runtime/coordination/worker_env.h"
#include "runtime/state/sketch_queue.h"

namespace gossamer {

class ConsensusObserver;
class JobProgress;
class LifeCycle;
class LocalModel;
class Reporter;
class RunConnection;

class MetricsRecorder {
 public:
  // The references must outlive this object. `defers_records` is ReporterSetup::defer_records, and
  // `observer` may be null.
  MetricsRecorder(WorkerEnv env, bool defers_records, const LifeCycle& life, RunConnection& connection,
                  const LocalModel& model, const JobProgress& progress, Reporter& reporter,
                  ConsensusObserver* observer);

  // Call before the other methods, once the model's device is known.
  void start();

  // Whether a record stays open until the next step, so that the training loop can log values for it.
  bool defers_records() const { return defers_records_; }

  // Gives the current model to the observer, if there is one. record() does that too.
  Result<> show_model();

  // Collective. Creates the record of the last step, whose learning rate was `lr`.
  Result<> record(double lr);
  // Collective. Call before a stop, because the values that a script has logged since its last record are not
  // part of the checkpoint.
  Result<> send_last_record();
  // Collective. Gives the reporter the current traffic of the node's other processes, as record() does.
  Result<> count_node_traffic();
  // Collective. The same for the final average, which counts for the job's account, but not as training.
  Result<> count_final_traffic();

  // Completes the records whose sketches are ready or, with `wait`, all of them. Does nothing if the model is
  // sliced, because that would need the other processes.
  Result<> report_own_sketches(bool wait);
  // Collective. Waits for the sketches of a sliced model, and completes their records. Otherwise does
  // nothing.
  Result<> report_node_sketches();
  // Collective. Completes all records, whether or not the model is sliced.
  Result<> report_all_sketches();

 private:
  std::uint64_t sketch_seed() const;
  Result<std::vector<double>> update_observer();
  Result<> record_observed(double lr);
  Result<> record_sliced(double lr);

  const WorkerEnv env_;
  const bool defers_records_;
  const LifeCycle& life_;
  RunConnection& connection_;
  const LocalModel& model_;
  const JobProgress& progress_;
  Reporter& reporter_;
  ConsensusObserver* const observer_;
  std::optional<SketchQueue> sketches_;  // from start() on
};

}  // namespace gossamer
