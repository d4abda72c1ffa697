// Restores the weight of a peer's batch, which an adaptive optimizer divides out.
//
// A peer that takes w times the mean number of micro-batches has a gradient with w times the mean and, as far
// as it is noise, w times the square. Dividing by the root of the second moment thus leaves only sqrt(w) of
// its weight, and the update has to be multiplied by the other sqrt(w).
//
// The second moment is an average over many steps, which may have had other weights, or have been those of
// the peer from which this one has its state. The factor therefore follows the same average of the weights.
// That has the effect of rescaling the moments at each change, without touching the optimizer's tensors.
//
// Not thread-safe.
#pragma once

#include <cmath>
#include <cstdint>
#include <optional>
#include <utility>

namespace gossamer {

namespace stored {
class MomentWeightState;
}

class MomentWeight {
 public:
  // Records a gradient of `step`, unless that step has one already. `decay` is the rate with which the
  // optimizer adds it to its second moment, where 1 is a plain sum. `power` is the square that it would have
  // with a weight of 1, relative to the gradient of one peer.
  void add(std::uint64_t step, double weight, double power, double decay) {
    if (std::exchange(last_step_, step) == step) return;
    const double added = (decay < 1 ? 1 - decay : 1) * power;
    weighted_ = decay * weighted_ + added * weight;
    unweighted_ = decay * unweighted_ + added;
  }
  // Call when the peers have averaged their second moments.
  void reset_to_mean() { weighted_ = unweighted_; }

  // The factor for the update. It is exactly 1 as long as all weights are.
  double factor() const { return unweighted_ > 0 ? std::sqrt(weighted_ / unweighted_) : 1; }

  void save(stored::MomentWeightState& to) const;
  // Returns nullopt if the state is invalid.
  static std::optional<MomentWeight> load(const stored::MomentWeightState& from);

 private:
  std::uint64_t last_step_ = 0;  // counted from 1
  double weighted_ = 0;
  double unweighted_ = 0;
};

}  // namespace gossamer
