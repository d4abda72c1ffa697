#include "runtime/monitoring/collector/device_timer.h"

#include <algorithm>
#include <utility>

#include "kernels/cuda/stopwatch.h"

namespace gossamer {

DeviceTimer::Pause::Pause(DeviceTimer& timer) : timer_(timer) {
  ++timer_.pauses_;
  timer_.follow_use();
}

DeviceTimer::Pause::~Pause() {
  --timer_.pauses_;
  timer_.follow_use();
}

DeviceTimer::DeviceTimer(std::function<void(const ComputedStep&)> on_step) : on_step_(std::move(on_step)) {}

DeviceTimer::~DeviceTimer() = default;

Result<> DeviceTimer::enable(int device) {
  GOSSAMER_TRY_ASSIGN(cuda::PrimaryContext context, cuda::PrimaryContext::open(device));
  stopwatch_ = std::make_unique<CudaStopwatch>(std::move(context));
  return {};
}

void DeviceTimer::start() {
  if (!enabled()) return;
  is_running_ = true;
  begin_lap();
  laps_.back().follows_start = true;
}

void DeviceTimer::stop() {
  is_running_ = false;
  follow_use();
}

void DeviceTimer::end_step(std::uint64_t step, std::uint64_t micro_batches) {
  if (laps_.empty()) return;
  laps_.back().ends_step = ComputedStep{.step = step, .micro_batches = micro_batches};
  begin_lap();
}

void DeviceTimer::toggle_wait() {
  is_waiting_ = !is_waiting_;
  follow_use();
}

void DeviceTimer::split_wait() {
  if (current_use() == Use::waiting) begin_lap();
}

void DeviceTimer::suspend() {
  ++suspensions_;
  follow_use();
  synchronize();
}

void DeviceTimer::resume() {
  --suspensions_;
  follow_use();
}

void DeviceTimer::synchronize() {
  if (!is_running_) return;
  stopwatch_->synchronize(stream_);
  collect_laps();
}

Result<> DeviceTimer::status() const {
  if (!enabled()) return {};
  return stopwatch_->status();
}

DeviceTimer::Use DeviceTimer::current_use() const {
  if (!is_running_ || suspensions_ > 0) return Use::other;
  if (is_waiting_) return Use::waiting;
  return pauses_ > 0 ? Use::other : Use::computing;
}

void DeviceTimer::follow_use() {
  if (!laps_.empty() && laps_.back().use != current_use()) begin_lap();
}

void DeviceTimer::begin_lap() {
  stopwatch_->mark(stream_);
  laps_.push_back({.use = current_use()});
  collect_laps();
}

void DeviceTimer::collect_laps() {
  while (const std::optional<double> lap_seconds = stopwatch_->take_lap()) {
    Lap lap = laps_.front();
    laps_.pop_front();
    if (lap.follows_start) {
      step_seconds_ = 0;
      is_first_step_ = true;
    }
    if (lap.use == Use::computing) step_seconds_ += *lap_seconds;
    if (lap.use == Use::waiting) waited_ += from_seconds(std::max(*lap_seconds, 0.0));
    if (!lap.ends_step) continue;

    lap.ends_step->computed = from_seconds(std::max(std::exchange(step_seconds_, 0), 0.0));
    if (!std::exchange(is_first_step_, false)) latest_ = lap.ends_step;
    on_step_(*lap.ends_step);
  }
}

}  // namespace gossamer
