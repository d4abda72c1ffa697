// The session through which a Reporter and its parts communicate. A peer has none before it has joined the
// run, and gets a new one whenever it rejoins.
//
// Not thread-safe.
#pragma once

#include <string>

#include "runtime/monitoring/metrics/wording.h"
#include "runtime/session/session.h"

namespace gossamer {

class AttachedSession {
 public:
  // `session` must remain valid until detach(), or until the last use of this object.
  void attach(ExchangeSession& session) {
    session_ = &session;
    rank_ = session.group().rank();
  }
  void detach() { session_ = nullptr; }
  bool attached() const { return session_ != nullptr; }

  // REQUIRES: attached().
  ExchangeSession& operator*() const { return *session_; }
  ExchangeSession* operator->() const { return session_; }

  // This peer's rank in the latest session, or 0 before the first.
  PeerId rank() const { return rank_; }

  // The result must not outlive this object.
  PeerHosts peer_hosts() const {
    return [this](PeerId peer) -> std::string {
      if (!session_ || peer >= session_->group().size()) return "";
      return session_->group().host(peer);
    };
  }

 private:
  ExchangeSession* session_ = nullptr;
  PeerId rank_ = 0;
};

}  // namespace gossamer
