// Divides the time of a training loop's GPU into computing and waiting.
//
// The host's clock misjudges both. The host enqueues a step in a fraction of the time that the GPU needs for
// it, and then blocks in the exchange, which looks like a wait for other peers. This class therefore puts an
// event into the loop's stream whenever the host begins or ends a wait or other work that is not training.
// The GPU reaches that event only after its earlier work, so a wait counts only as far as the GPU was idle.
//
// A step never waits for these events. Its time becomes known once the GPU has completed it, which is usually
// during the next step.
//
// All methods do nothing until enable() is called. Not thread-safe.
#pragma once

#include <cstdint>
#include <deque>
#include <functional>
#include <memory>
#include <optional>

#include "base/clock.h"
#include "base/result.h"

namespace gossamer {

class CudaStopwatch;

struct ComputedStep {
  std::uint64_t step = 0;           // of the job
  std::uint64_t micro_batches = 0;  // of this peer
  Duration computed{};
};

class DeviceTimer {
 public:
  // During the lifetime of this object, the GPU's new work is not the loop's computation. Waits still count.
  class Pause {
   public:
    explicit Pause(DeviceTimer& timer);
    ~Pause();
    Pause(const Pause&) = delete;
    Pause& operator=(const Pause&) = delete;

   private:
    DeviceTimer& timer_;
  };

  // `on_step` receives the steps in order, as the GPU completes them. Any non-const method may call it.
  explicit DeviceTimer(std::function<void(const ComputedStep&)> on_step);
  ~DeviceTimer();

  // Errors: those of cuda::PrimaryContext::open().
  Result<> enable(int device);
  bool enabled() const { return stopwatch_ != nullptr; }
  // Sets the loop's cudaStream_t, which must exist until stop(). Initially, it is the default stream.
  void set_stream(void* stream) { stream_ = stream; }

  // Begins a step, and discards the computation since the last end_step().
  void start();
  // Stops timing until the next start().
  void stop();
  void end_step(std::uint64_t step, std::uint64_t micro_batches);

  // Call at the beginning and at the end of each wait for other peers.
  void toggle_wait();
  // Call now and then during a long wait, so that waited() includes its first part.
  void split_wait();

  // The time between these two calls counts as neither computing nor waiting. They may be nested. suspend()
  // blocks until the GPU has completed the steps so far, so it must not be called in every step.
  void suspend();
  void resume();
  // Blocks in the same way.
  void synchronize();

  // The total time for which the GPU is known to have been idle during waits.
  Duration waited() const { return waited_; }
  // The last step that the GPU has completed, unless that was the first one after start(), which includes
  // allocations and compilation.
  const std::optional<ComputedStep>& latest() const { return latest_; }
  // Errors: internal if a call of the driver has failed.
  Result<> status() const;

 private:
  enum class Use : std::uint8_t { computing, waiting, other };

  // The time between two events.
  struct Lap {
    Use use = Use::other;
    bool follows_start = false;
    std::optional<ComputedStep> ends_step = {};  // without its time
  };

  Use current_use() const;
  void follow_use();
  void begin_lap();
  void collect_laps();

  const std::function<void(const ComputedStep&)> on_step_;
  std::unique_ptr<CudaStopwatch> stopwatch_;
  void* stream_ = nullptr;

  // What the host is doing.
  bool is_running_ = false;
  bool is_waiting_ = false;
  int pauses_ = 0;
  int suspensions_ = 0;
  std::deque<Lap> laps_;  // those that the GPU has not completed; the host is in the last one

  // What the GPU has completed.
  double step_seconds_ = 0;  // of computing, since the last step
  bool is_first_step_ = true;
  Duration waited_{};
  std::optional<ComputedStep> latest_;
};

}  // namespace gossamer
