#include "runtime/group/data_plane/transfer_tracker.h"

#include <algorithm>
#include <cmath>
#include <utility>

namespace gossamer {
namespace {

constexpr double kLongTransferSeconds = 10;
constexpr double kShortestTransferTiming = 2;  // seconds; until then, buffers distort the rate

TransferStatus status_of_operation(const TransferProgress& operation) {
  TransferStatus status{.done = operation.done, .total = operation.total};
  switch (operation.kind) {
    case TransferProgress::Kind::send:
      status.name = "sending to";
      status.peer = operation.peer;
      break;
    case TransferProgress::Kind::receive:
      status.name = "receiving from";
      status.peer = operation.peer;
      break;
    case TransferProgress::Kind::average: status.name = "averaging"; break;
    case TransferProgress::Kind::round: status.name = "exchanging"; break;
  }
  return status;
}

double transferred_fraction(double done, std::uint64_t total) {
  if (total == 0) return 0;
  return std::min(1.0, done / static_cast<double>(total));
}

}  // namespace

TransferTracker::Scope::Scope(TransferTracker& tracker, std::string_view name, std::uint64_t total)
    : tracker_(tracker), name_(name), id_(++tracker.scopes_begun_), total_(total) {
  tracker_.scopes_.push_back(this);
}

TransferTracker::Scope::~Scope() { tracker_.scopes_.pop_back(); }

void TransferTracker::Scope::begin_part(std::uint64_t bytes) {
  done_ += part_.value_or(0);
  part_ = bytes;
}

void TransferTracker::Scope::begin_local_part(std::uint64_t bytes) {
  begin_part(bytes);
  tracker_.on_local_progress_();
}

// The slowest operation determines how far the innermost part has come.
TransferStatus TransferTracker::status_of_scopes(std::span<const TransferProgress> operations) const {
  std::optional<double> slowest;
  for (const TransferProgress& operation : operations) {
    if (operation.in_background) continue;
    const double own = transferred_fraction(static_cast<double>(operation.done), operation.total);
    slowest = std::min(slowest.value_or(own), own);
  }
  double fraction = slowest.value_or(0);
  for (auto inner = scopes_.rbegin(); inner != scopes_.rend(); ++inner) {
    const Scope& scope = **inner;
    const auto part = static_cast<double>(scope.part_.value_or(scope.total_));
    fraction = transferred_fraction(static_cast<double>(scope.done_) + fraction * part, scope.total_);
  }
  const Scope& outermost = *scopes_.front();
  return {.name = std::string(outermost.name_),
          .done = static_cast<std::uint64_t>(std::round(fraction * static_cast<double>(outermost.total_))),
          .total = outermost.total_};
}

// Adds a sample, and completes `status` with the time left.
void TransferTracker::Timing::update(TransferStatus& status, bool is_moving, Time now) {
  const bool has_advanced = status.done > done;
  if (has_advanced) {
    done = status.done;
    advanced = now;
  }
  status.done = done;                         // between two operations, a scope does not know about its part
  if (status.total < done) status.total = 0;  // it was only an estimate
  if (done == first_done && !is_moving) began = now;

  const double elapsed = seconds(now - began);
  double duration = elapsed;
  if (done > first_done && status.total > 0 && elapsed >= kShortestTransferTiming) {
    const double seconds_per_byte = seconds(advanced - began) / static_cast<double>(done - first_done);
    status.left_s = seconds_per_byte * static_cast<double>(status.total - done);
    duration += status.left_s;
  }
  if (duration > kLongTransferSeconds && (is_moving || has_advanced)) is_long = true;
}

std::vector<TransferStatus> TransferTracker::sample(std::span<const TransferProgress> operations,
                                                    bool is_moving, Time now) {
  const std::map<Key, Timing> earlier = std::exchange(timings_, {});
  std::vector<TransferStatus> long_transfers;
  const auto add = [&](TransferStatus status, std::uint64_t id) {
    const Key key(status.name, status.peer, id);
    Timing timing{.began = now, .first_done = status.done, .done = status.done, .advanced = now};
    if (earlier.contains(key)) timing = earlier.at(key);
    timing.update(status, is_moving, now);
    timings_[key] = timing;
    if (timing.is_long) long_transfers.push_back(std::move(status));
  };

  if (!scopes_.empty()) add(status_of_scopes(operations), scopes_.front()->id_);
  for (const TransferProgress& operation : operations)
    if (scopes_.empty() || operation.in_background) add(status_of_operation(operation), operation.id);
  return long_transfers;
}

}  // namespace gossamer
