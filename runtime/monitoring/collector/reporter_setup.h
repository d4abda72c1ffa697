// What the owner of a Reporter tells it about the run, at the start and at the end.
#pragma once

#include <functional>
#include <optional>
#include <string>

#include "runtime/monitoring/collector/output_dir.h"
#include "runtime/monitoring/collector/run_observer.h"
#include "runtime/monitoring/metrics/records.h"

namespace gossamer {

// The length of a run, equal on all peers. An epoch is one pass over the full dataset by all peers together.
struct RunLength {
  std::uint64_t steps = 0;     // per peer; 0 if unknown
  double steps_per_epoch = 0;  // may be fractional; 0 if unknown
  double epochs = 0;

  // The number of epochs after `step` steps, or 0 if the length of an epoch is unknown.
  double epoch_at(std::uint64_t step) const {
    return steps_per_epoch > 0 ? static_cast<double>(step) / steps_per_epoch : 0;
  }
};

// How a process shows its progress.
enum class ProgressOutput : std::uint8_t {
  none,
  shared,     // a user's program prints too; see make_program_status_line()
  exclusive,  // standard output gets a line that is updated in place, and a final table
};

struct ReporterSetup {
  RunLength length;
  std::uint64_t samples = 0;    // size of this peer's data shard
  std::size_t batch_size = 0;   // 0 if unknown
  std::string out;              // an existing output directory; empty to write no files
  std::size_t header_size = 0;  // elements of the layout that are not parameters

  // If set, each record is sent at the next step instead of immediately, so that it includes the log() calls
  // that the training loop makes in between. Values of other steps then get records of their own, and those
  // that are logged after PeerTotals::stop_counters() go into the summary.
  bool defer_records = false;
  std::function<Result<>(const DirectoryLock& lock)> prepare_out;  // optional; runs once `out` is locked
  ProgressOutput output = ProgressOutput::none;
  std::function<bool()> interrupted;  // optional; returning true makes a blocked session call fail
  MakeObservers observe = {};         // optional; called when this peer becomes the aggregator
  // For hosts whose paths differ from those of rank 0: the directory to use instead of the one that
  // OutputLocation::share() receives. An empty string selects a directory of the same name in out/,
  // except in an invited job, where each member chooses as rank 0 does.
  std::optional<std::string> own_out = {};
};

struct FinalResults {
  double distance = kUnknown;            // 2-norm of the local model minus the averaged model
  Evaluation local{kUnknown, kUnknown};  // of this peer's final model
  // Optional. Called only on the aggregator, and not if the algorithm has a parameter server.
  std::function<Evaluation()> evaluate_averaged = {};
};

}  // namespace gossamer
