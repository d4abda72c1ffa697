#include "runtime/control/send_window.h"

#include <string>

#include "base/check.h"

namespace gossamer::control {

void SendWindow::open(const std::vector<Incarnation>& incarnations) {
  const std::lock_guard lock(mutex_);
  for (const Incarnation incarnation : incarnations) accounts_.push_back({incarnation, 0, 0, {}});
}

void SendWindow::close(PeerId peer, Incarnation incarnation, Error why) {
  const std::lock_guard lock(mutex_);
  Account& account = accounts_[peer];
  if (incarnation <= account.ended) return;
  account.ended = incarnation;
  account.why = std::move(why);
}

void SendWindow::close_all(Error why) {
  const std::lock_guard lock(mutex_);
  if (!closed_) closed_ = std::move(why);
}

void SendWindow::reopen(PeerId peer, Incarnation incarnation) {
  const std::lock_guard lock(mutex_);
  Account& account = accounts_[peer];
  GOSSAMER_CHECK(incarnation > account.incarnation, "a return begins a later life");
  account.incarnation = incarnation;
  account.waiting = 0;
}

Result<Incarnation> SendWindow::take(PeerId peer, std::size_t cost) {
  const std::lock_guard lock(mutex_);
  if (closed_) return Failure(*closed_);
  if (accounts_.empty()) return fail(Errc::invalid_argument, "cannot send before the run is joined");
  if (peer >= accounts_.size())
    return fail(Errc::invalid_argument, "cannot send to rank " + std::to_string(peer) + ": the run has " +
                                            std::to_string(accounts_.size()) + " peers");
  Account& account = accounts_[peer];
  if (account.incarnation <= account.ended) return Failure(account.why);
  if (account.waiting > 0 && account.waiting + cost > limit_)
    return fail(Errc::would_block, std::to_string(account.waiting) + " bytes wait for rank " +
                                       std::to_string(peer) + " already");
  account.waiting += cost;
  return account.incarnation;
}

void SendWindow::give(PeerId peer, Incarnation incarnation, std::size_t cost) {
  const std::lock_guard lock(mutex_);
  Account& account = accounts_[peer];
  if (account.incarnation != incarnation) return;
  GOSSAMER_CHECK(account.waiting >= cost, "no more is given back than was taken");
  account.waiting -= cost;
}

}  // namespace gossamer::control
