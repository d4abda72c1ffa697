// Times the work of a training loop on its own CUDA stream, without ever waiting for the GPU.
//
// The host's clock misjudges that work: the host may be far ahead of the GPU, which also keeps computing
// while the host waits for other peers. This class therefore puts events into the stream. A *lap* lasts from
// one call of lap() to the next, without the time in which the GPU has had nothing to do during a pause.
//
// Not thread-safe.
#pragma once

#include <cstdint>
#include <deque>
#include <optional>
#include <utility>
#include <vector>

#include "base/cuda_driver.h"

namespace gossamer {

class CudaStopwatch {
 public:
  struct Lap {
    std::uint32_t label = 0;
    double seconds = 0;
  };

  explicit CudaStopwatch(cuda::PrimaryContext context) : context_(std::move(context)) {}
  ~CudaStopwatch();
  CudaStopwatch(const CudaStopwatch&) = delete;
  CudaStopwatch& operator=(const CudaStopwatch&) = delete;

  // Ends the current lap, if there is one, and gives it `label`. Begins the next one on `stream`. Returns the
  // latest lap that the GPU has completed, which may be that of an earlier call.
  // Errors: internal if this or an earlier call of the driver has failed. REQUIRES: no pause is in progress.
  Result<std::optional<Lap>> lap(cuda::StreamHandle stream, std::uint32_t label);
  // Call at the beginning and at the end of each pause.
  void toggle_pause();

 private:
  struct RecordedLap {
    std::uint32_t label = 0;
    std::vector<cuda::EventHandle> events = {};  // the beginning and the end of each stretch between pauses
  };

  void check(cuda::Status status);
  void record();
  void read_completed_laps();

  const cuda::PrimaryContext context_;
  cuda::StreamHandle stream_ = nullptr;
  std::deque<RecordedLap> laps_;  // the last one is in progress
  std::vector<cuda::EventHandle> spare_events_;
  std::optional<Lap> latest_;
  Result<> status_;
};

}  // namespace gossamer
