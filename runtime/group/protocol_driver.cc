#include "runtime/group/protocol_driver.h"

#include <poll.h>
#include <sys/eventfd.h>
#include <unistd.h>

#include <array>
#include <utility>

#include "base/check.h"
#include "base/thread.h"
#include "kernels/buffer.h"
#include "runtime/group/data_plane/position.h"
#include "runtime/group/data_plane/session_env.h"

namespace gossamer {

void ProtocolDriver::add(Protocol& protocol) {
  const auto turn = exclude_background();
  protocols_.push_back(&protocol);
}

Result<> ProtocolDriver::answer() {
  const auto turn = exclude_background();
  for (Protocol* const protocol : protocols_) {
    if (!status_) break;
    const Result<> answered = catch_out_of_memory([&] { return protocol->answer(); });
    if (!answered) report_error(answered.error());
  }
  return status_;
}

Result<> ProtocolDriver::poll() {
  const auto turn = exclude_background();
  GOSSAMER_TRY(status_);
  for (Protocol* const protocol : protocols_) GOSSAMER_TRY(protocol->poll());
  return status_;
}

void ProtocolDriver::report_error(Error error) {
  const auto turn = exclude_background();
  if (status_) status_ = Failure(std::move(error));
}

void ProtocolDriver::start_background(std::function<bool()> fetch) {
  fetch_ = std::move(fetch);
  if (env_.replace_background_thread)
    return env_.replace_background_thread([this] { return take_background_turn(); });
  stop_fd_ = eventfd(0, EFD_CLOEXEC);
  GOSSAMER_CHECK(stop_fd_ >= 0, "cannot create an eventfd; raise the open file limit");
  background_ = start_background_thread([this] { run_background(); });
}

void ProtocolDriver::stop_background() {
  if (env_.replace_background_thread) env_.replace_background_thread({});
  if (!background_.joinable()) return;
  eventfd_write(stop_fd_, 1);
  background_.join();
  close(std::exchange(stop_fd_, -1));
}

// The background thread calls this too, so it must not read background_, which changes while that runs.
std::unique_lock<std::recursive_mutex> ProtocolDriver::exclude_background() const {
  if (stop_fd_ < 0) return {};  // there is no background thread
  return std::unique_lock(turn_);
}

void ProtocolDriver::run_background() {
  bool listens = true;
  for (;;) {
    const int wake_fd = listens ? env_.control->wake_fd() : -1;
    std::array<pollfd, 2> descriptors{{{stop_fd_, POLLIN, 0}, {wake_fd, POLLIN, 0}}};
    // Departures and outages signal no descriptor.
    ::poll(descriptors.data(), descriptors.size(), static_cast<int>(kBackgroundInterval.count()));
    if (descriptors[0].revents != 0) return;
    const std::lock_guard turn(turn_);
    if (position_.stage > SessionStage::training) return;
    listens = take_background_turn();
  }
}

bool ProtocolDriver::take_background_turn() {
  if (position_.stage > SessionStage::training) return false;
  const bool listens = fetch_();
  (void)answer().has_value();  // the training thread gets the error from its next call
  return listens;
}

}  // namespace gossamer
