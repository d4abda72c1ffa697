#include "runtime/control/mesh/graceful_shutdown.h"

#include <utility>

#include "runtime/control/net/protocol.h"

namespace gossamer::control {

using boost::system::error_code;

void GracefulShutdown::start(wire::Departure::Kind kind, Duration timeout, Callback done) {
  kind_ = kind;
  done_ = std::move(done);
  timer_.expires_after(timeout);
  timer_.async_wait([this](error_code error) {
    if (!error && done_) on_timeout();
  });
  // One slow receiver must not leave the neighbours too little time to learn that this is not a crash.
  const auto halfway = std::make_shared<Timer>(timer_.get_executor(), timeout / 2);
  halfway->async_wait([this, halfway](error_code) {
    if (done_ && members_.in_run()) connections_.announce_leave(kind_, timer_.expiry());
  });
  progress();
}

void GracefulShutdown::progress() {
  if (!done_) return;
  for (PeerId rank = 0; rank < members_.size(); ++rank)
    if (messages_.has_undelivered(rank)) return;
  connections_.announce_leave(kind_, timer_.expiry());
  for (PeerId rank = 0; rank < members_.size(); ++rank)
    if (!connections_.disconnected(rank)) return;
  finish({});
}

void GracefulShutdown::on_timeout() {
  std::vector<PeerId> undelivered;
  std::vector<PeerId> unconfirmed;
  for (PeerId rank = 0; rank < members_.size(); ++rank) {
    if (messages_.has_undelivered(rank))
      undelivered.push_back(rank);
    else if (!connections_.disconnected(rank))
      unconfirmed.push_back(rank);
  }
  connections_.announce_leave(kind_, timer_.expiry());
  std::string message = "timed out while leaving the run";
  if (!undelivered.empty())
    message += "; peers " + list_ranks(undelivered) + " did not acknowledge all messages";
  if (!unconfirmed.empty())
    message += "; peers " + list_ranks(unconfirmed) + " did not confirm the leave message";
  finish(fail(Errc::timed_out, message));
}

void GracefulShutdown::finish(Result<> result) {
  if (!done_) return;
  timer_.cancel();
  if (result)
    log_.debug("control: left the run");
  else if (kind_ == wire::Departure::ABORTED)  // the caller reports the error that caused the abort
    log_.debug("control: {}", result.error().message);
  else
    log_.warn("control: {}", result.error().message);
  std::exchange(done_, nullptr)(std::move(result));
}

}  // namespace gossamer::control
