// Access to the momentum of a mixer that has an outer optimizer.
//
// Unlike the rest of the algorithm state, the momentum does not depend on who the members are, so an elastic
// run keeps it when it resumes from a checkpoint.
#pragma once

#include <span>

#include "base/ids.h"

namespace gossamer {

class OuterMomentum {
 public:
  virtual ~OuterMomentum() = default;

  // One value per element of the mixer's vector. Empty on a joining peer before its first round.
  virtual std::span<float> momentum() = 0;
  // Sets the number of outer steps that preceded round 0, which count towards OuterOptions::warmup.
  void set_earlier_rounds(Round rounds) { earlier_rounds_ = rounds; }

 protected:
  Round earlier_rounds_ = 0;
};

}  // namespace gossamer
