// All that the update rule (runtime/worker/update/update_rule.h) remembers about past gradients.
//
// A front end keeps one instance as part of its training state, and includes save() in its checkpoints. The
// UpdateRule adds this peer's observations, and the Worker exchanges them with the other peers.
//
// An observation is often computed on a GPU. So that the training loop need not wait for its copy to the
// host, this class holds it for one step: values that are added in step t are first read at the end of step
// t + 1. The delay is the same on a CPU, so that results do not depend on the device.
//
// This class does no I/O. Not thread-safe.
#pragma once

#include <cstdint>
#include <map>
#include <span>
#include <string>
#include <vector>

#include "base/result.h"
#include "base/state_archive.h"
#include "gossip/update/batch_statistics.h"
#include "gossip/update/host_values.h"
#include "gossip/update/lr_scale.h"
#include "gossip/update/sample_means.h"

namespace gossamer {

// Samples of one update of an adaptive optimizer. See ShadowOptimizer::observe() for the fields.
struct UpdateObservation {
  struct Entry {
    std::uint32_t key = 0;
    std::uint64_t size = 0;
    std::uint32_t sample_size = 0;
    bool is_matrix = false;
    bool is_used = true;
  };

  std::vector<Entry> tensors = {};
  HostValues samples =
      {};                 // the gradients of all tensors and then, if there are `steps`, their second moments
  HostValues steps = {};  // Adam's count of updates for each tensor, or nothing
  Normalization normalization = {};
  Multipliers used = {};
  bool is_averaged = false;

  bool has_consistent_sizes() const;
};

// One value of a statistic of the batch. See BatchStatistics::observe() for the fields.
struct BatchObservation {
  std::string name;
  HostValues values = {};  // the value, followed by its sketch if it is a squared norm
  std::uint32_t subset = 0;
  bool is_averaged = false;
  bool is_replicated = false;  // all processes of a node make the same observation
};

class UpdateStatistics {
 public:
  // When the samples of an update are complete. A front end that waits for them anyway need not have them
  // held.
  enum class SampleArrival : std::uint8_t { at_once, next_step };

  explicit UpdateStatistics(SampleArrival arrival) : arrival_(arrival) {}

  // REQUIRES: no update is held.
  void set_arrival(SampleArrival arrival) { arrival_ = arrival; }

  LrScaleEstimator& lr_scale() { return lr_scale_; }
  BatchStatistics& batch() { return batch_; }
  SampleMeans& sample_means() { return sample_means_; }

  // REQUIRES: update.has_consistent_sizes().
  void add_update(UpdateObservation update);
  // The number of steps by which lr_scale() lags behind the optimizer.
  std::uint64_t update_delay() const { return arrival_ == SampleArrival::next_step ? 1 : 0; }
  // Call when the optimizers of a step are done. Passes the updates of the previous step to lr_scale().
  void end_updates();

  // Counts a call that measures the statistic `series`, and returns its number within the step, from 1 on.
  std::uint32_t count_call(const std::string& series) { return ++calls_[series]; }
  // REQUIRES: the observation has at least one value.
  void add_statistic(BatchObservation observation);
  // Notes that the gradient of these tensors has a spike in this step. `share` is the squared norm of the
  // peers' mean gradient over that of this peer's.
  void add_spike(std::span<const std::uint32_t> tensors, double share);
  // The largest such share among these tensors, or 0 without a spike.
  double spike_share(std::span<const std::uint32_t> tensors) const;
  // Call just before Worker::step(). Passes the statistics of the previous step to batch().
  void end_step();

  // The remaining methods read all values, so their copies must be complete.

  // If only some processes of a node have made an update, the others take over the model of one that has, and
  // with these its statistics. Call them between end_updates() and end_step(). Errors: corrupt.
  void save_for_node(const StateWriter& to) const;
  Result<> load_from_node(const StateReader& from);

  void save(const StateWriter& to) const;
  // `own` is false for the state of another peer or run, whose unfinished observations are dropped.
  // Errors: corrupt, in which case nothing has changed.
  Result<> load(const StateReader& from, bool own);

 private:
  void apply(const UpdateObservation& update);

  SampleArrival arrival_;
  LrScaleEstimator lr_scale_;
  BatchStatistics batch_;
  SampleMeans sample_means_;
  std::vector<UpdateObservation> previous_updates_;
  std::vector<BatchObservation> previous_statistics_;

  // The current step.
  std::vector<UpdateObservation> updates_;
  std::vector<BatchObservation> statistics_;
  std::map<std::string, std::uint32_t> calls_;    // by series
  std::map<std::uint32_t, double> spike_shares_;  // by tensor
};

}  // namespace gossamer
