// Buffers control-plane messages: incoming ones by topic, outgoing ones until there is room. Thread-safe.
#pragma once

#include <deque>
#include <map>
#include <mutex>
#include <string>
#include <vector>

#include "base/clock.h"
#include "runtime/control/control.h"

namespace gossamer {

// The error, with Errc::corrupt, for a message of `topic` that cannot be parsed or has invalid fields.
Failure malformed_topic(PeerId sender, std::string_view topic);

// A message, and the time at which this peer has fetched it from the control plane.
struct ArrivedMessage {
  PeerId sender = 0;
  std::string bytes;
  Time arrived_at;
};

class Messenger {
 public:
  using Messages = std::vector<std::pair<PeerId, std::string>>;  // sender and payload

  // The references must outlive this object.
  Messenger(ControlPlane& control, const Clock& clock) : control_(control), clock_(clock) {}

  // Never blocks. Messages to one peer stay in order; those to a failed peer are dropped.
  void send(PeerId to, std::string_view topic, std::string bytes);
  // Retries the messages that flow control has delayed.
  void flush();
  bool flushed() const;

  // Moves newly arrived messages into the inbox.
  void fetch();
  Messages take(std::string_view topic);
  std::vector<ArrivedMessage> take_with_times(std::string_view topic);

  // The bytes that have passed through send() and take().
  struct Bytes {
    std::uint64_t sent = 0;
    std::uint64_t received = 0;
  };
  Bytes bytes(std::string_view topic) const;
  Bytes all_bytes() const;

 private:
  struct Queued {
    PeerId to = 0;
    std::string topic;
    std::string bytes;
  };

  ControlPlane& control_;
  const Clock& clock_;
  mutable std::recursive_mutex mutex_;
  std::map<std::string, std::vector<ArrivedMessage>, std::less<>> inbox_;
  std::deque<Queued> outbox_;
  std::map<std::string, Bytes, std::less<>> bytes_;  // by topic
};

}  // namespace gossamer
