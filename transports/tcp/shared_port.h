// Lets the TCP backend receive its connections through a port on which another component listens.
#pragma once

#include <functional>
#include <mutex>
#include <utility>

#include "base/file_descriptor.h"

namespace gossamer {

// Thread-safe.
class SharedPort {
 public:
  // The first byte of a data connection. Neither a TLS record nor a control frame starts with it.
  static constexpr unsigned char kPreamble = 0xd7;

  // Takes over an accepted socket whose first unread byte is kPreamble. Closes it if there is no receiver.
  void hand_over(FileDescriptor socket) {
    const std::lock_guard lock(mutex_);
    if (receiver_) receiver_(std::move(socket));
  }

  void set_receiver(std::function<void(FileDescriptor)> receiver) {
    const std::lock_guard lock(mutex_);
    receiver_ = std::move(receiver);
  }

 private:
  std::mutex mutex_;
  std::function<void(FileDescriptor)> receiver_;
};

}  // namespace gossamer
