// The one-sided messages with which a script implements an asynchronous algorithm (`algorithm: custom`).
//
// The engine's MessageQueues (gossip/collectives/message_queues.h) move them in the background. This class
// validates the script's calls, waits, tells the peers when no more messages follow, and saves the messages
// that have not been received.
//
// Not thread-safe. Call it without the engine's lock, except where noted.
#pragma once

#include <optional>
#include <set>
#include <string_view>
#include <vector>

#include "base/state_archive.h"
#include "gossip/collectives/message_queues.h"
#include "runtime/group/wait_loop.h"

namespace gossamer {

class ScriptMessages {
 public:
  // The references must outlive this object.
  ScriptMessages(const Clock& clock, const SessionPosition& position, Messenger& messenger, DataPlane& data,
                 PeerTracker& peers, WaitLoop& wait)
      : clock_(clock), position_(position), messenger_(messenger), data_(data), peers_(peers), wait_(wait) {}

  // Both of these fail with invalid_argument unless the algorithm is `custom`, the rank is that of another
  // peer, and the session is between start() and finish(). The session then remains usable.

  // Queues a message without blocking. Also fails as MessageQueues::send() does.
  Result<> send(PeerId to, MessageBytes bytes);
  // Removes and returns the messages that have arrived from one peer, or from any. If there are none, waits
  // until one arrives, `timeout` has passed, or all such senders have finished. No timeout means no limit.
  Result<std::vector<MessageQueues::Message>> receive(std::optional<PeerId> from,
                                                      std::optional<Duration> timeout);

  // Call after the last step. Waits until this peer's messages have arrived, and discards those of others.
  Result<> finish();

  // Write and read the messages that have arrived. They require the engine's lock.
  static void save(const MessageQueues& queues, const StateWriter& to);
  static Result<> load(MessageQueues& queues, std::size_t peers, const StateReader& from);
  // Whether load() would restore any.
  static bool has_saved_messages(const StateReader& from);

 private:
  Result<> check_call(std::string_view call, std::optional<PeerId> peer) const;
  bool have_finished(std::optional<PeerId> sender);

  const Clock& clock_;
  const SessionPosition& position_;
  Messenger& messenger_;
  DataPlane& data_;
  PeerTracker& peers_;
  WaitLoop& wait_;
  std::set<PeerId> finished_;  // the other peers whose last message has arrived
};

}  // namespace gossamer
