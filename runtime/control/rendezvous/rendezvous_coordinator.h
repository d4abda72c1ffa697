// The server side of the rendezvous: collects a Join from every peer, then sends the roster or an error.
//
// The roster grows with the world size, so it is encoded once and distributed along a tree.
#pragma once

#include <map>
#include <optional>
#include <set>
#include <string>

#include "runtime/control/control.h"
#include "runtime/control/net/link_pool.h"
#include "runtime/control/rendezvous/rendezvous_result.h"
#include "runtime/control/rendezvous/rendezvous_state.h"

namespace gossamer::control {

class RendezvousCoordinator final : private ControlLink::Handler {
 public:
  // `done` must call stop().
  RendezvousCoordinator(const ControlOptions& options, LinkPool& links, RateLimitedWarnings& warnings,
                        Log& log, RendezvousCallback done)
      : options_(options), links_(links), warnings_(warnings), log_(log), done_(std::move(done)) {}

  // `local` is this peer's own Join. Pass any requests that arrived earlier to on_join(), then call
  // progress().
  void start(const wire::Join& local);
  // Calls `done` if the rendezvous is complete, or if it has failed and the other peers were notified.
  void progress();
  void stop() { state_.reset(); }
  bool failed() const { return failure_.has_value(); }

  // The remaining methods may be called only between start() and stop().
  void on_join(ControlLink& link, const wire::Join& join);
  void on_key_mismatch(const ControlLink& link);
  void on_timeout();
  std::string status() const;
  std::size_t joined() const { return state_->joined(); }
  bool is_taken(PeerId rank) const { return state_->is_taken(rank); }
  // Restarts the wait that precedes a start without some peers.
  void postpone_start() { min_peers_since_.reset(); }
  // Starts an elastic run without the missing peers if it is due, and otherwise updates the status.
  void tick();
  // Sends all waiting peers a frame that makes them try again, and disconnects them.
  void redirect_all(const wire::Frame& redirect);

 private:
  struct PendingFailure {
    wire::Rejection::Code code;
    Error error;
    std::set<std::uint64_t> notified;  // instance IDs
  };

  void on_malformed(ControlLink& link, const std::string& reason) override;
  void on_closed(ControlLink& link, ControlLink::CloseReason reason) override;

  void add_client(ControlLink& link, const wire::Join& join);
  void reject(ControlLink& link, const wire::Join& join, const wire::Rejection& rejection);
  void on_startup_failure(ControlLink& link, const wire::Join& join);
  void check_clock(const wire::Join& join);
  void broadcast_status();
  std::size_t initial_peers() const {
    return options_.initial_peers > 0 ? options_.initial_peers : options_.peers;
  }
  bool has_min_peers() const;
  void complete();
  void fail_all(wire::Rejection::Code code, const Error& error);

  const ControlOptions& options_;
  LinkPool& links_;
  RateLimitedWarnings& warnings_;
  Log& log_;
  const RendezvousCallback done_;
  std::optional<RendezvousState> state_;
  std::map<std::uint64_t, LinkPtr> clients_;  // by instance ID
  std::optional<PendingFailure> failure_;
  std::optional<Instant> min_peers_since_;
  bool joined_since_tick_ = false;
  Instant status_sent_at_ = steady_now();
  std::string sent_status_;              // the latest status that all clients have received
  std::set<std::string> checked_hosts_;  // hosts whose clock skew has been checked
};

}  // namespace gossamer::control
