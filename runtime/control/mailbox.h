// Passes messages, deaths, returns and the peer's standing from the control thread to the other threads.
//
// The mailbox keeps the incarnations of each rank apart.  A return is held until the death of the earlier
// incarnation was taken.  The messages and the death of an incarnation are held until its return was taken.
//
// Thread safe.  The descriptor is readable exactly while something can be taken.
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

class Mailbox {
 public:
  explicit Mailbox(std::size_t limit) : limit_(limit) {}
  Mailbox(const Mailbox&) = delete;
  ~Mailbox();

  // Opens the descriptor.  Call before any other function.
  Result<> open();

  // For the control thread.  Call begin() first, with the incarnation of each rank in the roster.
  void begin(std::vector<Incarnation> incarnations, std::vector<PeerId> departed, bool run_ended);
  void add(Message message, Incarnation incarnation);
  void add(Death death);
  void add_unheard(Death death);  // of an incarnation whose start was not heard of
  void add(Roster::Entry returned);
  void add_departed(PeerId rank, bool run_ended);
  // The first error is kept.
  void fail_standing(Error why);
  // True if the inbox is full.  The control thread then stops acknowledging until a call sets `drained`.
  bool hold_back();

  // For all other threads.  `drained` is set if senders were held back and there is room again: the caller
  // must then tell the control thread.
  std::vector<Message> receive(std::optional<std::string_view> topic, Duration deadline, bool& drained);
  std::vector<Death> deaths();
  // `told(entry)` is called for each return, before messages of that incarnation can be received.
  std::vector<Roster::Entry> rejoined(const std::function<void(const Roster::Entry&)>& told, bool& drained);
  std::vector<PeerId> departed() const;
  bool run_ended() const;
  Result<> membership_status() const;
  int wake_fd() const { return wake_fd_; }
  bool has_events() const {
    return signalled_.load(std::memory_order_relaxed) || farewell_.load(std::memory_order_relaxed);
  }

 private:
  struct Letter {
    Message message;
    Incarnation incarnation = 0;
  };

  // With mutex_ held.
  void signal();
  std::vector<Message> take(std::optional<std::string_view> topic);
  bool drain();

  const std::size_t limit_;
  int wake_fd_ = -1;
  mutable std::mutex mutex_;
  std::condition_variable changed_;
  std::vector<Incarnation> incarnations_;  // of each rank, the latest that was reported
  std::deque<Letter> letters_;
  std::size_t early_ = 0;  // letters from incarnations that were not reported yet
  std::size_t bytes_ = 0;
  bool held_back_ = false;
  std::vector<Death> deaths_;
  std::vector<Death> unheard_;
  std::vector<Roster::Entry> returned_;
  std::vector<PeerId> departed_;
  bool run_ended_ = false;
  std::optional<Error> broken_;
  std::atomic<bool> signalled_{false};
  mutable std::atomic<bool> farewell_{false};  // departed() has not yet returned the latest departure
};

// The cost of a message in every limit of memory.
inline std::size_t cost_of(std::size_t bytes) { return bytes + 64; }

}  // namespace gossamer::control
