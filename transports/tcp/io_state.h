// The state that a TCP fabric shares with its I/O threads: the targets of puts, and events. Internal.
#pragma once

#include <atomic>
#include <mutex>

#include "transports/common/core_state.h"

namespace gossamer::tcp {

// wire::Header::sequence of the frames of a retransmitted put. They are staged, and written only if they
// differ from their target: the receiver may be reading an earlier copy, but then that copy is complete.
inline constexpr std::uint64_t kRetransmission = 1;

// Thread-safe.
class IoState {
 public:
  struct Events {
    struct Closed {
      std::uint64_t connection;
      std::string reason;
    };
    std::vector<Notification> notifications;
    std::vector<Completion> sent;  // the token is the message ID
    std::vector<Closed> closed;
    // Connections that have reached their peer at another IP address than expected.
    std::vector<std::pair<std::uint64_t, std::string>> rerouted;
    std::uint64_t bytes_received = 0;
    std::string device_error;
  };

  IoState();

  void add_region(std::shared_ptr<RegionMemory> region);
  void remove_region(std::uint64_t id);

  // Returns the memory into which to read the non-empty body of a frame: its target if possible, and
  // otherwise a staging buffer. Errors: corrupt if the target is outside every region.
  Result<std::shared_ptr<std::byte[]>> body_buffer(const wire::Header& header);
  // Delivers a frame. Errors: corrupt as above; io if the device fails or too many notifications are unread.
  Result<> deliver(const wire::Header& header, const Notification& notification,
                   const std::shared_ptr<std::byte[]>& body);
  void report_sent(Completion completion, bool wake);
  void report_closed(std::uint64_t connection, std::string reason);
  void report_rerouted(std::uint64_t connection, std::string host);

  // See FabricEvents::moved_data.
  void report_moved_data() { moved_data_.store(true, std::memory_order_relaxed); }
  bool take_moved_data() { return moved_data_.exchange(false, std::memory_order_relaxed); }

  Events take_events();
  bool has_events() const { return signalled_; }
  // Readable while has_events() is true; -1 if the descriptor could not be created.
  int fd() const { return wake_.number(); }

 private:
  Result<std::shared_ptr<RegionMemory>> target_of(const wire::Header& header) const;
  void signal();

  std::mutex mutex_;
  std::unordered_map<std::uint64_t, std::shared_ptr<RegionMemory>> regions_;
  Events events_;
  std::atomic<bool> signalled_ = false;
  std::atomic<bool> moved_data_ = false;
  FileDescriptor wake_;
};

}  // namespace gossamer::tcp
