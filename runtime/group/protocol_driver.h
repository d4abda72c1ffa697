// Drives the protocols of a session, so that a peer answers the others whatever its program is doing.
//
// A protocol is a set of control messages with which peers reach one result. A peer that did not answer could
// hold up or deadlock the run, so the driver runs all of them on these occasions:
//
//   The program                  Thread       Method of each Protocol
//   computes, or blocks outside  background   answer(), when messages arrive and about every 50 ms
//   calls the session            training     answer(), whenever the session has fetched messages
//   waits in the session         training     poll(), after each event and at least every 100 ms
//   is between two steps         training     poll()
//
// The two threads take turns. The driver holds its lock while a protocol runs, and the training thread holds
// it during every call of the session. Code that touches a protocol's data in other places takes it with
// exclude_background(), before the engine's lock.
//
// The protocols that change the members (elastic.h) need the engine's lock too. The PeerTracker runs them as
// it fetches the messages, in the same turns, so all others see a consistent view.
#pragma once

#include <functional>
#include <mutex>
#include <thread>
#include <vector>

#include "base/result.h"

namespace gossamer {

struct SessionEnv;
struct SessionPosition;

// Neither method may wait for another peer. An error ends the session.
class Protocol {
 public:
  virtual ~Protocol() = default;

  // Handles the messages that have arrived, and sends those that are due. It may run on the background
  // thread, so it may make only the calls that Group::protocols() lists.
  virtual Result<> answer() { return {}; }
  // The same on the training thread. Override it if the protocol also depends on data that only this thread
  // may use, such as the state of the training loop.
  virtual Result<> poll() { return answer(); }
};

class ProtocolDriver {
 public:
  // The references must outlive this object.
  ProtocolDriver(const SessionEnv& env, const SessionPosition& position) : env_(env), position_(position) {}

  // Protocols run in the order in which they were added. `protocol` must outlive the session's last call, and
  // its background thread.
  void add(Protocol& protocol);

  // These call the methods of the same names of all protocols, without the engine's lock. The first error of
  // answer() or report_error() is returned by all later calls, because it may have occurred in the
  // background.
  Result<> answer();
  Result<> poll();
  // For a protocol that finds a malformed message in a method that cannot fail.
  void report_error(Error error);

  // Start and stop the background thread, which runs only during training. Each of its turns begins with
  // `fetch`, whose result is that of a BackgroundTurn. Call them without exclude_background(). The thread
  // must be stopped before the session is destroyed.
  void start_background(std::function<bool()> fetch);
  void stop_background();
  // Returns a recursive lock that keeps the background thread from taking a turn. If there is no such thread,
  // the returned object owns no mutex, so do not call unlock() on it.
  [[nodiscard]] std::unique_lock<std::recursive_mutex> exclude_background() const;

 private:
  void run_background();
  bool take_background_turn();

  const SessionEnv& env_;
  const SessionPosition& position_;

  mutable std::recursive_mutex turn_;
  std::vector<Protocol*> protocols_;
  Result<> status_;
  std::function<bool()> fetch_;
  int stop_fd_ = -1;
  std::thread background_;
};

}  // namespace gossamer
