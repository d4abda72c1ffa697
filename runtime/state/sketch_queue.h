// Computes count sketches of the model: short random projections, from which the metrics estimate the
// distance between the peers' models.
//
// push() starts a sketch, and take() returns it later. On a GPU, that neither downloads the model nor blocks
// the training step. Not thread-safe.
#pragma once

#include <cstdint>
#include <deque>
#include <vector>

#include "kernels/buffer.h"
#include "runtime/session/session.h"

namespace gossamer {

class SketchQueue {
 public:
  using Sketches = std::deque<std::vector<double>>;

  // `device` is null for host models, and otherwise must outlive the queue.
  explicit SketchQueue(Stream* device);

  // Starts sketching the current values of `model`.
  Result<> push(Vector model, std::uint64_t seed);
  // Returns all pending sketches in order. Unless `wait` is set, returns none while the GPU is computing
  // them.
  Result<Sketches> take(bool wait);
  // Whether the caller should wait for the pending sketches. The GPU may never be idle if every step has one.
  bool full() const { return pending_.size() >= 64; }

 private:
  Result<> add(VectorView model, std::uint64_t seed, std::span<double> sum, std::size_t start = 0);

  DeviceStream* const device_;
  Buffer<double> output_;
  Buffer<float> block_;  // a part of a segmented model in fp32
  Sketches pending_;
};

}  // namespace gossamer
