// Detects a hung training thread, which heartbeats cannot do because they come from another thread.
//
// While the training thread makes no session calls, the watchdog sends probes to a few peers, whose training
// threads reply. Only time with replies counts towards the timeout. All peers can therefore evaluate or sit
// idle together for any length of time, as under DDP.
#pragma once

#include <atomic>
#include <condition_variable>
#include <functional>
#include <mutex>
#include <thread>

#include "runtime/group/data_plane/session_options.h"

namespace gossamer {

class Watchdog {
 public:
  // Message topics.
  static constexpr std::string_view kProbe = "hang-probe";
  static constexpr std::string_view kReply = "hang-reply";
  static constexpr std::string_view kHung = "hung";  // carries the stack trace

  // `control` and `log` must outlive this object.
  Watchdog(const SessionOptions& options, Control& control, Log& log);
  ~Watchdog();

  // Starts monitoring the calling thread. After a hang, the watchdog logs the stack, sends it to all peers,
  // and exits the process so that the launcher can replace it.
  void start(PeerId rank);
  void stop();
  void record_activity() { active_.store(true, std::memory_order_relaxed); }
  // Passes on a kReply that another thread has received.
  void record_reply() { replied_ = true; }

 private:
  void run();
  bool send_probes();
  [[noreturn]] void report_and_exit(Duration idle);

  const std::size_t peers_;
  const bool elastic_;
  const Duration timeout_;
  const WatchdogOptions options_;
  Control& control_;
  Log& log_;
  PeerId rank_ = 0;
  long training_thread_ = 0;  // kernel thread ID
  std::atomic<bool> active_ = true;
  std::atomic<bool> replied_ = false;
  std::mutex mutex_;
  std::condition_variable stop_requested_;
  bool stopped_ = false;
  std::thread thread_;
};

}  // namespace gossamer
