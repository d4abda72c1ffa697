// Passes messages, membership events and fatal errors from the control thread to application threads.
//
// Events of one rank are ordered by incarnation. A rejoin is withheld until the previous death has been
// consumed. The messages and death of an incarnation are withheld until its rejoin has been consumed.
//
// Thread safe. wake_fd() is readable if and only if an event is available.
#pragma once

#include <atomic>
#include <condition_variable>
#include <cstddef>
#include <deque>
#include <functional>
#include <mutex>
#include <optional>
#include <string_view>
#include <vector>

#include "runtime/control/control.h"

namespace gossamer::control {

class EventQueue {
 public:
  explicit EventQueue(std::size_t limit) : limit_(limit) {}
  EventQueue(const EventQueue&) = delete;
  ~EventQueue();

  // Creates the wake descriptor. Call before any other method.
  Result<> open();

  // Producer methods, for the control thread. Call initialize() first, with the incarnation of each rank.
  void initialize(std::vector<Incarnation> incarnations, std::vector<PeerId> departed, bool run_ended);
  void add(Message message, Incarnation incarnation);
  void add(Death death);
  void add_unseen(Death death);  // for an incarnation whose rejoin this peer never saw
  void add(Roster::Entry entry);
  void add_departed(PeerId rank, bool run_ended);
  // Only the first error is kept.
  void set_error(Error reason);
  // Returns true if the inbox is full. The caller must then withhold acknowledgements until a consumer method
  // sets `drained`.
  bool apply_backpressure();

  // Consumer methods. `drained` is set when backpressure ends; the caller must then notify the control
  // thread.
  std::vector<Message> receive(std::optional<std::string_view> topic, Duration timeout, bool& drained);
  std::vector<Death> deaths();
  // Calls `on_rejoin` for each entry before messages from that incarnation become visible.
  std::vector<Roster::Entry> rejoined(const std::function<void(const Roster::Entry&)>& on_rejoin,
                                      bool& drained);
  std::vector<PeerId> departed() const;
  bool run_ended() const;
  Result<> membership_status() const;
  int wake_fd() const { return wake_fd_; }
  bool has_events() const {
    return signalled_.load(std::memory_order_relaxed) || new_departure_.load(std::memory_order_relaxed);
  }

 private:
  struct QueuedMessage {
    Message message;
    Incarnation incarnation = 0;
  };

  // REQUIRES: mutex_ is held.
  void signal();
  std::vector<Message> take(std::optional<std::string_view> topic);
  bool release_backpressure();

  const std::size_t limit_;
  int wake_fd_ = -1;
  mutable std::mutex mutex_;
  std::condition_variable changed_;
  std::vector<Incarnation> incarnations_;  // the latest reported incarnation of each rank
  std::deque<QueuedMessage> messages_;
  std::size_t held_messages_ = 0;  // messages from incarnations that have not been reported yet
  std::size_t bytes_ = 0;
  bool backpressure_ = false;
  std::vector<Death> deaths_;
  std::vector<Death> unseen_deaths_;
  std::vector<Roster::Entry> rejoined_;
  std::vector<PeerId> departed_;
  bool run_ended_ = false;
  std::optional<Error> error_;
  std::atomic<bool> signalled_{false};
  mutable std::atomic<bool> new_departure_{false};  // cleared by departed()
};

// Returns the size charged against memory limits, which includes a fixed overhead per message.
inline std::size_t cost_of(std::size_t bytes) { return bytes + 64; }

}  // namespace gossamer::control
