// Measures time on a CUDA stream with events, without waiting for the GPU.
//
// Each call of mark() ends a *lap* and begins the next. The GPU reaches a mark once it has completed the work
// that was enqueued before, or at once if it is idle. The duration of a lap is therefore known only later.
//
// Not thread-safe.
#pragma once

#include <deque>
#include <optional>
#include <utility>
#include <vector>

#include "base/cuda_driver.h"

namespace gossamer {

class CudaStopwatch {
 public:
  explicit CudaStopwatch(cuda::PrimaryContext context) : context_(std::move(context)) {}
  ~CudaStopwatch();
  CudaStopwatch(const CudaStopwatch&) = delete;
  CudaStopwatch& operator=(const CudaStopwatch&) = delete;

  // Ends the current lap, if there is one, and begins the next one on `stream`.
  void mark(cuda::StreamHandle stream);
  // Removes the oldest lap and returns its seconds, if the GPU has completed it. They may be negative if the
  // lap has begun and ended on different streams.
  std::optional<double> take_lap();
  // Blocks until the GPU has completed the work that `stream` has so far.
  void synchronize(cuda::StreamHandle stream);

  // Errors: internal if a call of the driver has failed. No further laps complete then.
  const Result<>& status() const { return status_; }

 private:
  void check(cuda::Status status);

  const cuda::PrimaryContext context_;
  std::deque<cuda::EventHandle> marks_;  // from the beginning of the oldest lap
  std::vector<cuda::EventHandle> spare_events_;
  Result<> status_;
};

}  // namespace gossamer
