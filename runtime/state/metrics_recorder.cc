#include "runtime/state/metrics_recorder.h"

#include <cmath>
#include <utility>
#include <vector>

#include "base/random.h"
#include "runtime/coordination/messages.h"
#include "runtime/coordination/progress/job_progress.h"
#include "runtime/coordination/run_connection.h"
#include "runtime/monitoring/collector/reporter.h"
#include "runtime/state/consensus_observer.h"
#include "runtime/state/local_model.h"

namespace gossamer {
namespace {

// Collective within the node. Adds the sketches of the other processes to `sketch`, and returns their totals.
Result<NodeCounts> combine_slices(const LocalGroup& node, const SessionStats& stats,
                                  std::vector<double>& sketch) {
  wire::WorkerMessage message;
  wire::SliceMetrics& own = *message.mutable_slice_metrics();
  own.mutable_sketch()->Add(sketch.begin(), sketch.end());
  own.set_bytes_sent(stats.bytes_sent);
  own.set_bytes_received(stats.bytes_received);
  own.set_all_bytes_sent(stats.all_bytes_sent);
  own.set_all_bytes_received(stats.all_bytes_received);
  own.set_correction_norm(stats.correction_norm);
  GOSSAMER_TRY_ASSIGN(const auto all, worker_messages::gather_in_node(node, message, sketch.size()));

  NodeCounts others;
  for (std::size_t rank = 0; rank < all.size(); ++rank) {
    if (rank == node.rank) continue;
    const wire::SliceMetrics& slice = all[rank].slice_metrics();
    for (int i = 0; i < slice.sketch_size(); ++i) sketch[i] += slice.sketch(i);
    others.bytes_sent += slice.bytes_sent();
    others.bytes_received += slice.bytes_received();
    others.all_bytes_sent += slice.all_bytes_sent();
    others.all_bytes_received += slice.all_bytes_received();
    others.correction_norm = std::hypot(others.correction_norm, slice.correction_norm());
  }
  return others;
}

}  // namespace

MetricsRecorder::MetricsRecorder(WorkerEnv env, bool defers_records, const LifeCycle& life,
                                 RunConnection& connection, const LocalModel& model,
                                 const JobProgress& progress, Reporter& reporter, ConsensusObserver* observer)
    : env_(env),
      defers_records_(defers_records),
      life_(life),
      connection_(connection),
      model_(model),
      progress_(progress),
      reporter_(reporter),
      observer_(observer) {}

void MetricsRecorder::start() { sketches_.emplace(model_.device()); }

// Sketches are comparable only if their seeds are equal. Asynchronous peers are compared at different steps,
// so their seed cannot depend on the step.
std::uint64_t MetricsRecorder::sketch_seed() const {
  const bool asynchronous = env_.config.synchronization.mode == Synchronization::async;
  const std::uint64_t step = asynchronous ? 0 : life_.steps();
  std::uint64_t seed = mix_seed(env_.config.seeds.exchange, step);
  if (model_.is_sliced()) seed = mix_seed(seed, env_.node.rank);
  return seed;
}

Result<> MetricsRecorder::show_model() {
  if (observer_) GOSSAMER_TRY(update_observer());
  return {};
}

// Returns the sketch that the observer has received.
Result<std::vector<double>> MetricsRecorder::update_observer() {
  GOSSAMER_TRY(sketches_->push(model_.slice(), sketch_seed()));
  GOSSAMER_TRY_ASSIGN(auto ready, sketches_->take(/*wait=*/true));
  const Group& group = connection_.group();
  observer_->update(group.rank(), progress_.steps_taken(), ready.front(), group.is_excluded());
  return std::move(ready.front());
}

Result<> MetricsRecorder::record_observed(double lr) {
  GOSSAMER_TRY_ASSIGN(std::vector<double> sketch, update_observer());
  reporter_.records().record(progress_.step(), lr);
  reporter_.records().add_sketch(std::move(sketch), observer_->observe(connection_.group().rank()));
  return {};
}

Result<> MetricsRecorder::record(double lr) {
  if (observer_) return record_observed(lr);
  GOSSAMER_TRY(report_node_sketches());
  // A second record of the same step replaces the first one, which must have received its sketch by then.
  const bool replaces_record = reporter_.records().last_row() >= progress_.step();
  GOSSAMER_TRY(report_own_sketches(/*wait=*/replaces_record || sketches_->full()));
  GOSSAMER_TRY(sketches_->push(model_.slice(), sketch_seed()));
  if (model_.is_sliced()) return record_sliced(lr);
  reporter_.records().record(progress_.step(), lr);
  return report_own_sketches(/*wait=*/life_.finished());
}

Result<> MetricsRecorder::record_sliced(double lr) {
  // If the record stays open until the next step anyway, there is no need to wait for the GPU now.
  if (model_.device() && defers_records_ && !life_.finished()) {
    GOSSAMER_TRY(count_node_traffic());
    reporter_.records().record(progress_.step(), lr);
    return {};
  }
  GOSSAMER_TRY_ASSIGN(auto ready, sketches_->take(/*wait=*/true));
  std::vector<double>& sketch = ready.front();
  GOSSAMER_TRY_ASSIGN(const NodeCounts others, combine_slices(env_.node, reporter_.totals().stats(), sketch));
  reporter_.totals().set_node_counts(others);
  reporter_.records().record(progress_.step(), lr);
  reporter_.records().add_sketch(std::move(sketch));
  return {};
}

Result<> MetricsRecorder::send_last_record() {
  if (!defers_records_ || !life_.has_stepped()) return {};
  if (reporter_.records().last_row() < progress_.step()) GOSSAMER_TRY(record(life_.last_lr().value_or(0)));
  GOSSAMER_TRY(report_all_sketches());
  reporter_.records().send_row();
  return {};
}

Result<> MetricsRecorder::count_node_traffic() {
  if (!model_.is_sliced()) return {};
  std::vector<double> no_sketch;
  GOSSAMER_TRY_ASSIGN(const NodeCounts others,
                      combine_slices(env_.node, reporter_.totals().stats(), no_sketch));
  reporter_.totals().set_node_counts(others);
  return {};
}

Result<> MetricsRecorder::count_final_traffic() {
  if (!model_.is_sliced()) return {};
  std::vector<double> no_sketch;
  GOSSAMER_TRY_ASSIGN(const NodeCounts others,
                      combine_slices(env_.node, reporter_.totals().stats(), no_sketch));
  reporter_.totals().account_for_node(others);
  return {};
}

Result<> MetricsRecorder::report_own_sketches(bool wait) {
  if (model_.is_sliced()) return {};
  GOSSAMER_TRY_ASSIGN(auto ready, sketches_->take(wait));
  for (std::vector<double>& sketch : ready) reporter_.records().add_sketch(std::move(sketch));
  return {};
}

Result<> MetricsRecorder::report_node_sketches() {
  if (!model_.is_sliced()) return {};
  GOSSAMER_TRY_ASSIGN(auto ready, sketches_->take(/*wait=*/true));
  for (std::vector<double>& sketch : ready) {
    GOSSAMER_TRY(combine_slices(env_.node, SessionStats(), sketch));
    reporter_.records().add_sketch(std::move(sketch));
  }
  return {};
}

Result<> MetricsRecorder::report_all_sketches() {
  if (model_.is_sliced()) return report_node_sketches();
  return report_own_sketches(/*wait=*/true);
}

}  // namespace gossamer
