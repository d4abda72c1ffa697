#include "runtime/control/mesh/send_window.h"

#include <string>

#include "base/check.h"

namespace gossamer::control {

void SendWindow::open(const std::vector<Incarnation>& incarnations) {
  const std::lock_guard lock(mutex_);
  for (const Incarnation incarnation : incarnations) windows_.push_back({incarnation, 0, 0, {}});
}

void SendWindow::close(PeerId peer, Incarnation incarnation, Error reason) {
  const std::lock_guard lock(mutex_);
  PeerWindow& window = windows_[peer];
  if (incarnation <= window.closed_through) return;
  window.closed_through = incarnation;
  window.reason = std::move(reason);
}

void SendWindow::close_all(Error reason) {
  const std::lock_guard lock(mutex_);
  if (!closed_) closed_ = std::move(reason);
}

void SendWindow::reopen(PeerId peer, Incarnation incarnation) {
  const std::lock_guard lock(mutex_);
  PeerWindow& window = windows_[peer];
  GOSSAMER_CHECK(incarnation > window.incarnation, "a rejoin must increase the incarnation");
  window.incarnation = incarnation;
  window.queued_bytes = 0;
}

Result<Incarnation> SendWindow::acquire(PeerId peer, std::size_t cost) {
  const std::lock_guard lock(mutex_);
  if (closed_) return Failure(*closed_);
  if (windows_.empty()) return fail(Errc::invalid_argument, "cannot send before join() has completed");
  if (peer >= windows_.size())
    return fail(Errc::invalid_argument, "cannot send to rank " + std::to_string(peer) + ": the run has " +
                                            std::to_string(windows_.size()) + " peers");
  PeerWindow& window = windows_[peer];
  if (window.incarnation <= window.closed_through) return Failure(window.reason);
  if (window.queued_bytes > 0 && window.queued_bytes + cost > limit_)
    return fail(Errc::would_block, std::to_string(window.queued_bytes) +
                                       " bytes are already queued for rank " + std::to_string(peer) +
                                       "; retry later");
  window.queued_bytes += cost;
  return window.incarnation;
}

void SendWindow::release(PeerId peer, Incarnation incarnation, std::size_t cost) {
  const std::lock_guard lock(mutex_);
  PeerWindow& window = windows_[peer];
  if (window.incarnation != incarnation) return;
  GOSSAMER_CHECK(window.queued_bytes >= cost, "released more bytes than were acquired");
  window.queued_bytes -= cost;
}

}  // namespace gossamer::control
