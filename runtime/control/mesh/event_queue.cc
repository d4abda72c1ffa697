#include "runtime/control/mesh/event_queue.h"

#include <sys/eventfd.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <chrono>
#include <cstring>
#include <utility>

#include "base/check.h"

namespace gossamer::control {

EventQueue::~EventQueue() {
  if (wake_fd_ >= 0) ::close(wake_fd_);
}

Result<> EventQueue::open() {
  wake_fd_ = ::eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
  if (wake_fd_ < 0) return fail(Errc::io, std::string("cannot create an eventfd: ") + std::strerror(errno));
  return {};
}

void EventQueue::signal() {
  changed_.notify_all();
  const bool readable = messages_.size() > held_messages_ || !deaths_.empty() || !unseen_deaths_.empty() ||
                        !rejoined_.empty() || error_.has_value();
  if (readable == signalled_) return;
  std::uint64_t value = 1;
  const ssize_t moved =
      readable ? ::write(wake_fd_, &value, sizeof value) : ::read(wake_fd_, &value, sizeof value);
  GOSSAMER_CHECK(moved == sizeof value, "the eventfd must match the queue's state");
  signalled_ = readable;
}

void EventQueue::initialize(std::vector<Incarnation> incarnations, std::vector<PeerId> departed,
                            bool run_ended) {
  const std::lock_guard lock(mutex_);
  incarnations_ = std::move(incarnations);
  departed_ = std::move(departed);
  run_ended_ = run_ended;
}

void EventQueue::add(Message message, Incarnation incarnation) {
  const std::lock_guard lock(mutex_);
  const Incarnation reported = incarnations_[message.from];
  if (incarnation < reported) return;
  if (incarnation > reported) ++held_messages_;
  bytes_ += cost_of(message.bytes.size());
  messages_.push_back({std::move(message), incarnation});
  signal();
}

void EventQueue::add(Death death) {
  const std::lock_guard lock(mutex_);
  deaths_.push_back(std::move(death));
  signal();
}

void EventQueue::add_unseen(Death death) {
  const std::lock_guard lock(mutex_);
  unseen_deaths_.push_back(std::move(death));
  signal();
}

void EventQueue::add(Roster::Entry entry) {
  const std::lock_guard lock(mutex_);
  std::erase(departed_, entry.rank);
  rejoined_.push_back(std::move(entry));
  signal();
}

void EventQueue::add_departed(PeerId rank, bool run_ended) {
  const std::lock_guard lock(mutex_);
  departed_.push_back(rank);
  if (run_ended) run_ended_ = true;
  new_departure_ = true;
}

void EventQueue::set_error(Error reason) {
  const std::lock_guard lock(mutex_);
  if (!error_) error_ = std::move(reason);
  signal();
}

bool EventQueue::apply_backpressure() {
  const std::lock_guard lock(mutex_);
  if (bytes_ < limit_) return false;
  backpressure_ = true;
  return true;
}

std::vector<Message> EventQueue::take(std::optional<std::string_view> topic) {
  std::vector<Message> taken;
  std::deque<QueuedMessage> kept;
  for (QueuedMessage& queued : messages_) {
    if ((topic && queued.message.topic != *topic) ||
        queued.incarnation > incarnations_[queued.message.from]) {
      kept.push_back(std::move(queued));
      continue;
    }
    bytes_ -= cost_of(queued.message.bytes.size());
    taken.push_back(std::move(queued.message));
  }
  messages_ = std::move(kept);
  return taken;
}

bool EventQueue::release_backpressure() {
  const bool drained = backpressure_ && bytes_ < limit_;
  if (drained) backpressure_ = false;
  return drained;
}

std::vector<Message> EventQueue::receive(std::optional<std::string_view> topic, Duration timeout,
                                         bool& drained) {
  std::unique_lock lock(mutex_);
  std::vector<Message> taken = take(topic);
  if (taken.empty() && timeout > Duration::zero()) {
    const auto until = std::chrono::steady_clock::now() + timeout;
    while (taken.empty() && deaths_.empty() && unseen_deaths_.empty() && rejoined_.empty() && !error_) {
      const bool timed_out = changed_.wait_until(lock, until) == std::cv_status::timeout;
      taken = take(topic);
      if (timed_out) break;
    }
  }
  drained = release_backpressure();
  signal();
  return taken;
}

std::vector<Death> EventQueue::deaths() {
  const std::lock_guard lock(mutex_);
  std::vector<Death> taken;
  std::vector<Death> kept;
  for (Death& death : deaths_) {
    const bool held = death.incarnation > incarnations_[death.rank];  // its rejoin is not reported yet
    if (held)
      kept.push_back(std::move(death));
    else
      taken.push_back(std::move(death));
  }
  deaths_ = std::exchange(kept, {});
  for (Death& death : unseen_deaths_) {
    const bool held = std::any_of(rejoined_.begin(), rejoined_.end(), [&](const Roster::Entry& entry) {
      return entry.rank == death.rank && entry.incarnation < death.incarnation;
    });
    if (held)
      kept.push_back(std::move(death));
    else
      taken.push_back(std::move(death));
  }
  unseen_deaths_ = std::move(kept);
  signal();
  return taken;
}

std::vector<Roster::Entry> EventQueue::rejoined(const std::function<void(const Roster::Entry&)>& on_rejoin,
                                                bool& drained) {
  const std::lock_guard lock(mutex_);
  std::vector<Roster::Entry> taken;
  std::vector<Roster::Entry> kept;
  for (Roster::Entry& entry : rejoined_) {
    const auto before = [&](const Death& death) {
      return death.rank == entry.rank && death.incarnation < entry.incarnation;
    };
    const bool held = std::any_of(deaths_.begin(), deaths_.end(), before) ||
                      std::any_of(unseen_deaths_.begin(), unseen_deaths_.end(), before);
    if (held)
      kept.push_back(std::move(entry));
    else
      taken.push_back(std::move(entry));
  }
  rejoined_ = std::move(kept);
  for (const Roster::Entry& entry : taken) {
    incarnations_[entry.rank] = entry.incarnation;
    on_rejoin(entry);
  }
  if (!taken.empty()) {
    held_messages_ = 0;
    std::erase_if(messages_, [&](const QueuedMessage& queued) {
      const Incarnation incarnation = incarnations_[queued.message.from];
      if (queued.incarnation > incarnation) ++held_messages_;
      if (queued.incarnation >= incarnation) return false;
      bytes_ -= cost_of(queued.message.bytes.size());
      return true;
    });
  }
  drained = release_backpressure();
  signal();
  return taken;
}

std::vector<PeerId> EventQueue::departed() const {
  const std::lock_guard lock(mutex_);
  new_departure_ = false;
  return departed_;
}

bool EventQueue::run_ended() const {
  const std::lock_guard lock(mutex_);
  return run_ended_;
}

Result<> EventQueue::membership_status() const {
  const std::lock_guard lock(mutex_);
  if (error_) return Failure(*error_);
  return {};
}

}  // namespace gossamer::control
