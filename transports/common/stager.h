// Stages device memory through the host for every backend, without waiting for the device. Internal.
//
// A put from device memory starts a download, and goes to its backend as a put from host memory once that is
// complete. A backend that receives data for device memory starts an upload (RegionMemory::upload()) and
// reports the notification at once. The stager holds it back until the upload is complete.
//
// poll() advances both. The caller may also sleep or compute while a peer waits for its put, so a background
// thread checks the copies for as long as any is awaited. It sends the puts, and wakes the caller.
#pragma once

#include <condition_variable>
#include <deque>
#include <functional>
#include <list>
#include <mutex>
#include <thread>

#include "transports/device_memory.h"
#include "transports/fabric.h"

namespace gossamer {

// All methods except lock(), fd() and close() require the lock.
class Stager {
 public:
  struct Download {
    const Link* link = nullptr;
    std::uint64_t token = 0;  // of the put
    // Starts the put from the host copy, as Link::put() does. Owns the memory at both ends of the download.
    // Runs under the lock, on any thread.
    std::function<Errc()> send;
    CopyQueue::Ticket ticket = 0;
  };

  // `uploads` is the queue that the fabric's regions use. Errors: io.
  static Result<std::shared_ptr<Stager>> make(DeviceMemory& device, std::shared_ptr<CopyQueue> uploads);
  ~Stager() { close(); }

  // Excludes the background thread. Hold it during every call into a backend.
  std::unique_lock<std::mutex> lock() { return std::unique_lock(mutex_); }

  // Starts the download of a put. Returns ok, in which case a Completion follows, or io.
  Errc download(const std::byte* from, std::byte* to, std::size_t size, Download put);
  // The number of a link's puts that have not reached their backend.
  std::size_t unsent(const Link* link) const;

  // Blocks until all copies are complete, and sends the puts that their backends accept.
  void flush();
  // Like flush(), and completes the remaining puts of a link with peer_gone.
  void forget(const Link* link);
  // Stops the thread, flushes, and discards the remaining puts.
  void close();

  // Appends the events of `poll_backends` to `events`, each once the uploads that preceded it are complete.
  void poll(const std::function<void(FabricEvents*)>& poll_backends, FabricEvents* events);
  // True if poll() has work. fd() is readable exactly then.
  bool has_events() const { return signalled_; }
  int fd() const { return wake_caller_.number(); }

  // True once the device has failed during an upload. All further notifications are dropped.
  bool lost_uploads() const { return lost_uploads_; }
  // The last error from a copy, or empty.
  const std::string& error() const { return error_; }

 private:
  // A link's failure is held too, because it must not overtake the peer's last notifications.
  struct Held {
    CopyQueue::Ticket upload = 0;
    FabricEvents events;
  };

  Stager(std::shared_ptr<CopyQueue> uploads, std::unique_ptr<CopyQueue> downloads, FileDescriptor wake);

  // Returns whether any put has left unsent_.
  bool send_downloaded();
  void release_uploaded(FabricEvents* events);
  bool awaits_copies() const { return !unsent_.empty() || (!held_.empty() && !signalled_); }
  void signal();
  void run();

  const std::shared_ptr<CopyQueue> uploads_;
  const std::unique_ptr<CopyQueue> downloads_;
  const FileDescriptor wake_caller_;

  std::mutex mutex_;
  std::condition_variable wake_thread_;
  std::list<Download> unsent_;      // by ticket
  std::vector<Completion> failed_;  // of puts that never reached their backend
  std::deque<Held> held_;
  std::string error_;
  bool signalled_ = false;
  bool lost_uploads_ = false;
  bool closed_ = false;
  bool idle_ = false;  // the thread sleeps until it is notified
  std::thread thread_;
};

}  // namespace gossamer
