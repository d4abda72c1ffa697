// Lets the TCP backend receive its connections through a port on which another component listens, and
// lets that component open the connections to other peers.
#pragma once

#include <functional>
#include <mutex>
#include <string>
#include <utility>

#include "base/clock.h"
#include "base/file_descriptor.h"
#include "base/ids.h"
#include "base/result.h"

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

  struct Request {
    PeerId rank = 0;
    std::string host = {};       // the peer's IP address on the network for models, if it has named one
    bool requires_host = false;  // otherwise, any other path is used if the peer does not answer there
    Duration timeout{};
  };
  using Connected = std::function<void(Result<FileDescriptor>)>;
  using Dial = std::function<void(const Request&, Connected)>;

  // Starts connecting to a peer's port. Calls `done` at most once, on any thread. Errors: io.
  void dial(const Request& request, Connected done) {
    const std::lock_guard lock(dialer_mutex_);
    if (!dialer_) return done(fail(Errc::io, "this peer has left the run"));
    dialer_(request, std::move(done));
  }

  void set_dialer(Dial dialer) {
    const std::lock_guard lock(dialer_mutex_);
    dialer_ = std::move(dialer);
  }

 private:
  std::mutex mutex_;
  std::mutex dialer_mutex_;
  Dial dialer_;
  std::function<void(FileDescriptor)> receiver_;
};

}  // namespace gossamer
