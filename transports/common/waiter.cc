#include "transports/common/waiter.h"
#include "base/process_watcher.h"

#include <sys/epoll.h>
#include <sys/timerfd.h>
#include <unistd.h>

#include <array>
#include <cerrno>
#include <cstring>
#include <string>
#include <utility>

namespace gossamer {
namespace {

bool add(const FileDescriptor& to, int descriptor, std::uint64_t id = 0) {
  epoll_event event{};
  event.events = EPOLLIN;
  event.data.u64 = id;
  return ::epoll_ctl(to.number(), EPOLL_CTL_ADD, descriptor, &event) == 0;
}

}  // namespace

Result<Waiter> Waiter::make() {
  Waiter waiter;
  waiter.epoll_ = FileDescriptor(::epoll_create1(EPOLL_CLOEXEC));
  waiter.processes_ = FileDescriptor(::epoll_create1(EPOLL_CLOEXEC));
  waiter.timer_ = FileDescriptor(::timerfd_create(CLOCK_MONOTONIC, TFD_NONBLOCK | TFD_CLOEXEC));
  if (!waiter.epoll_ || !waiter.processes_ || !waiter.timer_ || !add(waiter.epoll_, waiter.timer_.number()) ||
      !add(waiter.epoll_, waiter.processes_.number()))
    return fail(Errc::io, std::string("cannot create the fabric's epoll descriptor: ") +
                              std::strerror(errno) + "; check the open-file limit (ulimit -n)");
  return waiter;
}

Result<> Waiter::watch(int descriptor) {
  if (add(epoll_, descriptor)) return {};
  return fail(Errc::io,
              std::string("cannot add a descriptor to the fabric's epoll set: ") + std::strerror(errno));
}

void Waiter::unwatch(int descriptor) {
  (void)::epoll_ctl(epoll_.number(), EPOLL_CTL_DEL, descriptor, nullptr);
}

void Waiter::wake_after(long nanoseconds) {
  if (timer_set_) {
    std::uint64_t expirations = 0;
    while (::read(timer_.number(), &expirations, sizeof expirations) < 0 && errno == EINTR) {
    }
  }
  itimerspec wake{};
  wake.it_value.tv_nsec = nanoseconds;
  if (nanoseconds > 0 || timer_set_) ::timerfd_settime(timer_.number(), 0, &wake, nullptr);
  timer_set_ = nanoseconds > 0;
}

bool Waiter::watch(const wire::Process& process, std::uint64_t id) {
  if (process == wire::this_process()) return true;
  if (process.id == 0 || process.started == 0) return true;
  auto descriptor = watch_process(static_cast<pid_t>(process.id));
  if (!descriptor) return descriptor.error().code != Errc::peer_gone;
  // Read the start time after opening the descriptor, so that both belong to the same process.
  if (wire::start_time(process.id) != process.started) return false;
  if (add(processes_, descriptor->number(), id)) watched_[id] = std::move(*descriptor);
  return true;
}

void Waiter::forget(std::uint64_t id) { watched_.erase(id); }

std::vector<std::uint64_t> Waiter::take_exited() {
  std::vector<std::uint64_t> ids;
  if (watched_.empty()) return ids;
  std::array<epoll_event, 16> events{};
  const int count = ::epoll_wait(processes_.number(), events.data(), static_cast<int>(events.size()), 0);
  for (int i = 0; i < count; ++i)
    if (watched_.erase(events[static_cast<std::size_t>(i)].data.u64) != 0)
      ids.push_back(events[static_cast<std::size_t>(i)].data.u64);
  return ids;
}

}  // namespace gossamer
