#include "runtime/group/data_plane/engine_driver.h"

#include <poll.h>
#include <sys/eventfd.h>
#include <unistd.h>

#include <algorithm>
#include <array>

#include "base/check.h"
#include "gossip/collectives/transfers.h"
#include "kernels/cuda/nvtx.h"
#include "kernels/device/stream.h"

namespace gossamer {
namespace {

constexpr std::chrono::milliseconds kSleepMax(100);
// Polling a GPU without pausing would occupy a core, and keep the lock from other threads.
constexpr std::chrono::microseconds kDevicePoll(20);

// Sleeps until the GPU is polled again, or until the fabric has work.
void sleep_between_device_polls(Fabric& fabric) {
  if (!fabric.arm()) return;
  pollfd descriptor{fabric.wait_fd(), POLLIN, 0};
  const timespec timeout{.tv_nsec = std::chrono::nanoseconds(kDevicePoll).count()};
  ::ppoll(&descriptor, 1, &timeout, nullptr);
}

}  // namespace

EngineDriver::EngineDriver(const DriverSetup& setup)
    : engine_(setup.engine),
      fabric_(setup.fabric),
      clock_(setup.clock),
      wake_fd_(setup.wake_fd),
      await_stream_(setup.await_stream),
      background_(setup.background) {
  if (background_) start_thread();
}

void EngineDriver::start_thread() {
  if (thread_.joinable()) {
    thread_.join();
  } else {
    wake_engine_fd_ = eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC);
    wake_caller_fd_ = eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC);
  }
  GOSSAMER_CHECK(wake_engine_fd_ >= 0 && wake_caller_fd_ >= 0,
                 "cannot create an eventfd; raise the open file limit");
  running_ = true;
  thread_ = std::thread([this] { run(); });
}

EngineDriver::~EngineDriver() {
  if (!thread_.joinable()) return;
  stop_ = true;
  eventfd_write(wake_engine_fd_, 1);
  thread_.join();
  close(wake_engine_fd_);
  close(wake_caller_fd_);
}

Result<> EngineDriver::progress(std::unique_lock<std::mutex>&) {
  if (!running_ && engine_.transfers().has_detached()) start_thread();
  if (!running_) return engine_.step();
  eventfd_write(wake_engine_fd_, 1);
  if (error_) return Failure(*error_);
  return {};
}

Result<> EngineDriver::wait(std::unique_lock<std::mutex>& guard, std::optional<Time> deadline) {
  if (running_) {
    if (!error_) wait_for_background(guard, deadline);
    if (error_) return Failure(*error_);
    return {};
  }
  const Progress progress(engine_);
  GOSSAMER_TRY(engine_.step());
  if (progress) return {};
  if (engine_.waits_for_device())
    sleep_between_device_polls(fabric_);
  else if (fabric_.arm())
    sleep(std::min(engine_.next_deadline(), deadline.value_or(engine_.next_deadline())), wake_fd_);
  return engine_.step();
}

// A condition variable would miss control events, and a round may not complete until the caller has handled
// them, as during a membership change.
void EngineDriver::wait_for_background(std::unique_lock<std::mutex>& guard, std::optional<Time> deadline) {
  Duration left = kSleepMax;
  if (deadline) left = std::clamp(*deadline - clock_.now(), Duration(), left);
  const auto timeout = std::chrono::ceil<std::chrono::milliseconds>(left);
  caller_waits_ = true;
  guard.unlock();
  std::array<pollfd, 2> descriptors{{{wake_caller_fd_, POLLIN, 0}, {wake_fd_, POLLIN, 0}}};
  ::poll(descriptors.data(), descriptors.size(), static_cast<int>(timeout.count()));
  guard.lock();
  caller_waits_ = false;
  eventfd_t count;
  eventfd_read(wake_caller_fd_, &count);
}

Result<> EngineDriver::pause(std::unique_lock<std::mutex>& guard, std::optional<Time> deadline) {
  // The caller may be waiting for acknowledgements, which do not signal the control descriptor.
  constexpr std::chrono::milliseconds kDeliveryPoll(5);
  const bool delivered = engine_.drained();
  const Time latest = deadline.value_or(clock_.now() + kSleepMax);
  if (running_) {
    guard.unlock();
    const auto left =
        std::chrono::ceil<std::chrono::milliseconds>(std::max(latest - clock_.now(), Duration()));
    pollfd control{wake_fd_, POLLIN, 0};
    const std::chrono::milliseconds interval = delivered ? kSleepMax : kDeliveryPoll;
    ::poll(&control, 1, static_cast<int>(std::min(left, interval).count()));
    guard.lock();
    return progress(guard);
  }
  GOSSAMER_TRY(engine_.step());
  if (!delivered && engine_.drained()) return {};
  if (engine_.waits_for_device())
    sleep_between_device_polls(fabric_);
  else if (fabric_.arm())
    sleep(std::min(engine_.next_deadline(), latest), wake_fd_);
  return engine_.step();
}

Result<> EngineDriver::leave(std::unique_lock<std::mutex>&) {
  if (running_ || engine_.open_rounds() > 0 || !engine_.must_poll_for_sends()) return {};
  GOSSAMER_TRY(engine_.step());  // most have only to report their completion
  if (engine_.must_poll_for_sends()) start_thread();
  return {};
}

// The fabric must already be armed. The background thread calls this without the lock.
void EngineDriver::sleep(Time deadline, int wake_fd) {
  const Duration left = std::max<Duration>(deadline - clock_.now(), std::chrono::milliseconds(1));
  const auto ms = std::chrono::ceil<std::chrono::milliseconds>(std::min<Duration>(left, kSleepMax));
  std::array<pollfd, 3> descriptors{
      {{fabric_.wait_fd(), POLLIN, 0}, {wake_fd, POLLIN, 0}, {wake_engine_fd_, POLLIN, 0}}};
  ::poll(descriptors.data(), descriptors.size(), static_cast<int>(ms.count()));
  if (wake_engine_fd_ >= 0) {
    eventfd_t count;
    eventfd_read(wake_engine_fd_, &count);
  }
}

void EngineDriver::run() {
  while (!stop_) {
    Time deadline;
    bool armed = false;
    bool polls = false;
    {
      std::unique_lock guard(mutex_);
      // The stream may be waiting for a whole training step. Holding the lock for that long would block the
      // training thread until the GPU has no work left.
      if (await_stream_ && await_stream_->waits_for_other()) {
        guard.unlock();
        await_stream_->wait_idle();
        continue;
      }
      const NvtxRange range("background_exchange");
      const Progress progress(engine_);
      const auto result = engine_.step();
      if (!result) error_ = result.error();
      running_ = background_ || error_ || engine_.transfers().has_detached() || engine_.must_poll_for_sends();
      if (caller_waits_ && (!result || progress || !running_)) eventfd_write(wake_caller_fd_, 1);
      if (error_ || !running_) return;
      deadline = engine_.next_deadline();
      polls = engine_.waits_for_device();
      // Arm under the lock, because the training thread also uses the fabric.
      armed = !polls && fabric_.arm();
    }
    // The training thread handles the control plane.
    if (armed) sleep(deadline, -1);
    if (polls) std::this_thread::sleep_for(kDevicePoll);
  }
}

}  // namespace gossamer
