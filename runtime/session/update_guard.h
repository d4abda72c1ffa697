// Rejects a local model that is non-finite or implausibly large, before it is sent or saved.
//
// The guard keeps one number per tensor, its scale: the largest magnitude that the tensor has had, and at
// least 1, so that tensors initialized with zeros can grow. A weight above `max_growth` times the scale is
// rejected. The scale at most doubles per step, so an explosion that takes several steps is rejected too.
//
// Requires the engine's lock.
#pragma once

#include <atomic>
#include <cstdint>
#include <vector>

#include "base/layout.h"
#include "base/result.h"
#include "base/vector_view.h"
#include "kernels/buffer.h"

namespace gossamer {

class UpdateGuard {
 public:
  // `layout` and `stream` must outlive the guard. With a `max_growth` of 0, all finite weights are accepted.
  UpdateGuard(const Layout& layout, Stream& stream, double max_growth);

  // Raises the scales to those of weights that were initialized or loaded. A tensor that already contains
  // infinity, such as a mask, may keep it. If the model is not `trained`, its first two updates also set the
  // scales, because the initialization says little about the size of the solution.
  Result<> accept(VectorView model, bool trained);

  // Measures whole tensors, starting at element `offset` of the model. Does not wait for a device.
  void measure(VectorView range, std::size_t offset = 0);
  // Waits for the measurements. `mixed` bounds how far a mixing correction has moved any weight, which is not
  // this peer's fault. Errors: diverged, which all later calls repeat.
  Result<> check(double mixed);
  // Whether updates still set the scales. Until this is false, measure and check every step separately, or a
  // later jump would count as one of the first updates. Does not require the lock.
  bool calibrating() const { return calibrating_; }

 private:
  struct History {
    double scale = 1;
    float last = 0;             // the largest magnitude at the last check
    std::uint64_t changes = 0;  // of `last`
    std::uint64_t checks = 0;
  };

  Result<> collect();

  const Layout& layout_;
  Stream& stream_;
  const double max_growth_;
  Buffer<std::uint32_t> max_bits_;  // by tensor, since the last collect()
  std::vector<float> magnitudes_;   // the result of collect()
  std::vector<History> history_;
  bool measured_ = false;
  std::atomic<bool> calibrating_ = true;
  Result<> status_;
};

}  // namespace gossamer
