#include "gossip/collectives/transfer_pacer.h"

#include <algorithm>
#include <cmath>

namespace gossamer {
namespace {

// How long the next payload of training may have to queue behind the message. A link with a longer round
// trip may queue for that long, because two slices could not fill it otherwise.
constexpr Duration kTargetQueueDelay = std::chrono::milliseconds(50);
// Payloads to a peer that has stopped never arrive, and leave the link idle.
constexpr Duration kLongestYield = std::chrono::seconds(4);
// One slice is sent while the other is acknowledged.
constexpr std::size_t kSlicesPerWindow = 2;
// Spares a small message the round trips in which the window grows.
constexpr std::size_t kInitialSlices = 8;

}  // namespace

TransferPacer::TransferPacer(std::size_t slice_min, std::size_t slice_max, std::size_t slices_max)
    : slice_min_(std::min(slice_min, slice_max)),
      slice_max_(slice_max),
      window_max_(std::max(slices_max, kSlicesPerWindow) * slice_max),
      window_(kSlicesPerWindow * slice_min_),
      share_(kInitialSlices * slice_min_) {}

void TransferPacer::observe(const Uplink& uplink) {
  const std::uint64_t counted = uplink_ ? uplink_->other_bytes : uplink.other_bytes;
  if (!uplink_ || uplink.other_bytes > counted) last_other_payload_ = uplink.now;
  if (uplink.other_bytes > counted) {
    const std::uint64_t earned = uplink.other_bytes / kOtherBytesPerByte - counted / kOtherBytesPerByte;
    share_ += static_cast<std::size_t>(earned);
  }
  uplink_ = uplink;

  if (!probe_) return;
  if (yields_until()) probe_->is_alone = false;
  if (sent_ - std::min(sent_, uplink.in_flight) < probe_->end) return;
  adapt_window(*probe_);
  probe_.reset();
}

// A long delay says nothing about the window if other payloads may have caused it.
void TransferPacer::adapt_window(const Probe& probe) {
  const Duration elapsed = uplink_->now - probe.sent;
  const Duration queue_delay = std::max(kTargetQueueDelay, uplink_->round_trip);
  const Duration target = uplink_->round_trip + queue_delay;
  if (elapsed > target && !probe.is_alone) return;
  const bool has_queue = elapsed > uplink_->round_trip + queue_delay / 4;
  const double factor = has_queue ? std::min(seconds(target) / seconds(elapsed), 2.) : 2;
  const auto adapted = static_cast<std::size_t>(std::ceil(static_cast<double>(window_) * factor));
  window_ = std::clamp(adapted, kSlicesPerWindow * slice_min_, window_max_);
}

std::optional<Time> TransferPacer::yields_until() const {
  const Time limit = last_other_payload_ + kLongestYield;
  if (!uplink_ || !uplink_->has_others || uplink_->now >= limit) return std::nullopt;
  return limit;
}

std::size_t TransferPacer::next_slice() const {
  if (share_ >= slice_min_) return std::min(share_, slice_max_);
  const std::size_t size = std::min(window_ / kSlicesPerWindow, slice_max_);
  // Rounding to whole slices keeps two of them in flight while the window changes.
  if (yields_until() || uplink_->in_flight + size / 2 > window_) return 0;
  return size;
}

void TransferPacer::count_slice(std::size_t size) {
  const bool is_in_window = share_ < slice_min_;
  share_ -= std::min(share_, size);
  sent_ += size;
  uplink_->in_flight += size;
  // Of the slices that are sent together, only the last one shows the queue that they cause.
  if (is_in_window && (!probe_ || probe_->sent == uplink_->now))
    probe_ = Probe{.sent = uplink_->now, .end = sent_, .is_alone = true};
}

}  // namespace gossamer
