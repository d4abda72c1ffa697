// One side of the handshake of a StepClock's connection, and the round trip that this side has measured.
//
// Follows Handshake (transports/channel/handshake.h). A measurement includes the time for which its messages
// were queued or the other peer computed, so it can be far above the latency. That decides whether the peer
// holds payloads back, which can change the time of a round by a third.
#pragma once

#include <algorithm>
#include <cstdint>
#include <optional>
#include <utility>

#include "base/clock.h"

namespace gossamer::sim {

class TimedHandshake {
 public:
  struct Hello {
    bool grants_mailbox = false;
    bool has_opened_mailbox = false;
    bool needs_no_reply = false;
  };

  void open(bool receive) {
    if (!std::exchange(has_link_, true)) is_due_ = true;
    if (!receive || std::exchange(grants_mailbox_, true)) return;
    is_due_ = true;
    is_confirmed_ = false;
  }

  // A hello that is unanswered after `resend_after` is repeated, and then measures nothing.
  void accept(const Hello& hello, Time now, Duration resend_after) {
    if (hello.grants_mailbox) has_opened_mailbox_ = true;
    if (hello.has_opened_mailbox && !is_confirmed_ && first_grant_ && now - last_hello_ < resend_after) {
      record_round_trip(now - *first_grant_);
      is_timed_ = has_received_;
    }
    has_received_ = true;
    if (hello.has_opened_mailbox || !grants_mailbox_) is_confirmed_ = true;
    if (!hello.needs_no_reply) is_due_ = true;
  }

  // Returns the hello that must be sent after a call of open() or accept(), if there is one.
  std::optional<Hello> take_hello(Time now) {
    if (!std::exchange(is_due_, false)) return std::nullopt;
    last_hello_ = now;
    if (grants_mailbox_ && !first_grant_) first_grant_ = now;
    return Hello{grants_mailbox_, has_opened_mailbox_, is_confirmed_};
  }

  // Whether a ping precedes the payload with this sequence number; see Sender::send_to().
  bool pings_before(std::uint64_t sequence) const {
    constexpr std::uint64_t kPingedPayloads = 8;
    return sequence <= kPingedPayloads && !is_timed_;
  }

  void record_round_trip(Duration elapsed) { round_trip_ = std::min(round_trip_.value_or(elapsed), elapsed); }
  std::optional<Duration> round_trip() const { return round_trip_; }

 private:
  bool has_link_ = false;
  bool grants_mailbox_ = false;
  bool has_opened_mailbox_ = false;
  bool has_received_ = false;
  bool is_due_ = false;
  bool is_confirmed_ = false;
  bool is_timed_ = false;
  Time last_hello_;
  std::optional<Time> first_grant_;
  std::optional<Duration> round_trip_;
};

}  // namespace gossamer::sim
