#include "transports/common/stager.h"

#include <sys/eventfd.h>

#include <algorithm>
#include <cerrno>
#include <chrono>
#include <cstring>
#include <system_error>
#include <utility>

#include "base/thread.h"

namespace gossamer {
namespace {

// The interval between the thread's checks doubles while nothing completes. A copy of 1 MiB takes about
// 50 us. Waiting in the driver instead would spin, and could cover only one of the two directions.
constexpr std::chrono::microseconds kCopyCheckMin(25);
constexpr std::chrono::microseconds kCopyCheckMax(1000);

template <class T>
void append_events(std::vector<T>& to, const std::vector<T>& from) {
  to.insert(to.end(), from.begin(), from.end());
}

}  // namespace

Result<std::shared_ptr<Stager>> Stager::make(DeviceMemory& device, std::shared_ptr<CopyQueue> uploads) {
  FileDescriptor wake(::eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC));
  if (!wake)
    return fail(Errc::io, std::string("cannot create a descriptor for staging: ") + std::strerror(errno) +
                              "; check the open-file limit (ulimit -n)");
  try {
    return std::shared_ptr<Stager>(new Stager(std::move(uploads), device.make_queue(), std::move(wake)));
  } catch (const std::system_error& error) {
    return fail(Errc::io, std::string("cannot start a thread for staging: ") + error.what() +
                              "; check the process limit (ulimit -u)");
  }
}

Stager::Stager(std::shared_ptr<CopyQueue> uploads, std::unique_ptr<CopyQueue> downloads, FileDescriptor wake)
    : uploads_(std::move(uploads)),
      downloads_(std::move(downloads)),
      wake_caller_(std::move(wake)),
      thread_(start_background_thread([this] { run(); })) {}

Errc Stager::download(const std::byte* from, std::byte* to, std::size_t size, Download put) {
  if (const Result<> started = downloads_->start(from, to, size, nullptr); !started) {
    error_ = started.error().message;
    return Errc::io;
  }
  put.ticket = downloads_->last();
  unsent_.push_back(std::move(put));
  if (idle_) wake_thread_.notify_one();
  return Errc::ok;
}

std::size_t Stager::unsent(const Link* link) const {
  return static_cast<std::size_t>(std::ranges::count(unsent_, link, &Download::link));
}

bool Stager::send_downloaded() {
  const std::size_t before = unsent_.size();
  for (auto put = unsent_.begin(); put != unsent_.end();) {
    const Result<bool> complete = downloads_->is_complete(put->ticket);
    if (complete && !*complete) break;
    if (!complete) error_ = complete.error().message;
    const Errc status = complete ? put->send() : Errc::io;
    if (status == Errc::would_block) {  // this must not hold up the puts of other links
      ++put;
      continue;
    }
    if (status != Errc::ok) failed_.push_back({put->token, status});
    put = unsent_.erase(put);
  }
  return unsent_.size() < before;
}

void Stager::flush() {
  uploads_->wait();
  downloads_->wait();
  if (send_downloaded()) signal();
}

void Stager::forget(const Link* link) {
  if (unsent(link) == 0) return;
  flush();
  unsent_.remove_if([&](const Download& put) {
    if (put.link == link) failed_.push_back({put.token, Errc::peer_gone});
    return put.link == link;
  });
  signal();
}

void Stager::close() {
  std::unique_lock guard(mutex_);
  if (std::exchange(closed_, true)) return;
  flush();
  unsent_.clear();
  wake_thread_.notify_one();
  guard.unlock();
  thread_.join();
}

void Stager::poll(const std::function<void(FabricEvents*)>& poll_backends, FabricEvents* events) {
  if (eventfd_t count; std::exchange(signalled_, false)) ::eventfd_read(fd(), &count);
  send_downloaded();
  FabricEvents polled;
  poll_backends(&polled);
  if (polled.moved_data) events->moved_data = true;
  append_events(events->completions, polled.completions);
  append_events(events->completions, std::exchange(failed_, {}));
  // A backend starts an upload before it reports the notification, even if it does so on another thread.
  if (!polled.notifications.empty() || !polled.down.empty())
    held_.push_back({uploads_->last(), std::move(polled)});
  release_uploaded(events);
  if (idle_ && awaits_copies()) wake_thread_.notify_one();
}

void Stager::release_uploaded(FabricEvents* events) {
  for (; !held_.empty(); held_.pop_front()) {
    const Held& held = held_.front();
    if (const Result<bool> complete = uploads_->is_complete(held.upload); !complete) {
      error_ = complete.error().message;
      lost_uploads_ = true;
    } else if (*complete) {
      append_events(events->notifications, held.events.notifications);
    } else {
      return;
    }
    append_events(events->down, held.events.down);
  }
}

void Stager::signal() {
  if (!std::exchange(signalled_, true)) ::eventfd_write(fd(), 1);
}

void Stager::run() {
  std::unique_lock guard(mutex_);
  for (auto interval = kCopyCheckMin; !closed_;) {
    if (!awaits_copies()) {
      idle_ = true;
      wake_thread_.wait(guard, [&] { return closed_ || awaits_copies(); });
      idle_ = false;
      interval = kCopyCheckMin;
    }
    if (wake_thread_.wait_for(guard, interval, [&] { return closed_; })) return;
    // A backend that has taken a put may have a Completion, or may need to be polled.
    const bool progressed = send_downloaded() || (!held_.empty() && !signalled_ &&
                                                  uploads_->is_complete(held_.front().upload).value_or(true));
    if (progressed) signal();
    interval = progressed ? kCopyCheckMin : std::min(2 * interval, kCopyCheckMax);
  }
}

}  // namespace gossamer
