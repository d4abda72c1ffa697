#include "transports/common/idle_poller.h"

#include <sys/eventfd.h>

#include <cerrno>
#include <cstring>
#include <system_error>
#include <utility>

#include "base/thread.h"

namespace gossamer {
namespace {

constexpr std::chrono::milliseconds kIdlePollInterval(100);
// Beyond this, notifications stay in the network's queues, so that a peer cannot fill this process's memory.
constexpr std::size_t kHeldNotificationsMax = 1 << 14;

template <class T>
void move_events(std::vector<T>& from, std::vector<T>& to) {
  to.insert(to.end(), from.begin(), from.end());
  from = std::vector<T>();
}

}  // namespace

Result<std::unique_ptr<IdlePoller>> IdlePoller::make(Setup setup) {
  FileDescriptor wake(::eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC));
  if (!wake)
    return fail(Errc::io, std::string("cannot create a descriptor for polling: ") + std::strerror(errno) +
                              "; check the open-file limit (ulimit -n)");
  try {
    return std::unique_ptr<IdlePoller>(new IdlePoller(std::move(setup), std::move(wake)));
  } catch (const std::system_error& error) {
    return fail(Errc::io, std::string("cannot start a thread for polling: ") + error.what() +
                              "; check the process limit (ulimit -u)");
  }
}

IdlePoller::IdlePoller(Setup setup, FileDescriptor wake_owner)
    : setup_(std::move(setup)),
      wake_owner_(std::move(wake_owner)),
      thread_(start_background_thread([this] { run(); })) {}

IdlePoller::~IdlePoller() {
  {
    const std::lock_guard guard(stop_mutex_);
    stops_ = true;
  }
  stop_requested_.notify_one();
  thread_.join();
}

void IdlePoller::hand_over(FabricEvents* events) {
  idle_time_ = {};
  if (!std::exchange(has_polled_, false)) return;
  eventfd_t count = 0;
  ::eventfd_read(fd(), &count);
  move_events(held_.completions, events->completions);
  move_events(held_.notifications, events->notifications);
  move_events(held_.down, events->down);
  if (std::exchange(held_.moved_data, false)) events->moved_data = true;
}

void IdlePoller::run() {
  std::unique_lock guard(stop_mutex_);
  while (!stop_requested_.wait_for(guard, kIdlePollInterval, [this] { return stops_; })) poll_if_idle();
}

void IdlePoller::poll_if_idle() {
  const auto lock = setup_.lock();
  idle_time_ += kIdlePollInterval;
  if (idle_time_ < setup_.patience || held_.notifications.size() >= kHeldNotificationsMax) return;
  setup_.poll(&held_);
  if (!std::exchange(has_polled_, true)) ::eventfd_write(fd(), 1);
}

}  // namespace gossamer
