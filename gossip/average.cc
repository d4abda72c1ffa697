#include "gossip/average.h"

#include <fmt/format.h>
#include <algorithm>
#include <utility>

#include "base/check.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

// A GPU synchronizes once per slice, so slices are as large as the payloads of the largest models.
constexpr std::size_t kSliceBytesMax = std::size_t{8} << 20;
constexpr std::size_t kBytesInFlight = std::size_t{2} << 20;
constexpr Duration kRequestAfter = std::chrono::milliseconds(10), kRequestAfterMax = std::chrono::seconds(1);

template <class T>
std::span<T> elements(const SendBuffer& buffer, std::size_t count) {
  return {reinterpret_cast<T*>(buffer.bytes.address()), count};
}
template <class T>
std::span<const T> elements(const Arrival& arrival) {
  return {reinterpret_cast<const T*>(arrival.bytes.address()), arrival.bytes.size() / sizeof(T)};
}

}  // namespace

void Average::begin(const View& view, std::span<const float> vector, std::span<float> mean,
                    std::optional<Round> number, Summation summation) {
  GOSSAMER_CHECK(outcome_, "average() called while another average is in progress");
  GOSSAMER_CHECK(view.has(self_) && vector.size() == mean.size(),
                 "average() requires a member, and input and output of equal size");
  call_ = {view.number, number.value_or(call_.view == view.number ? call_.number + 1 : 1)};
  vector_ = vector;
  mean_ = mean;
  summation_ = summation;
  ring_.clear();
  for (PeerId peer = 0; peer < view.incarnations.size(); ++peer) {
    if (peer == self_) position_ = ring_.size();
    if (view.has(peer)) ring_.push_back(peer);
  }
  if (ring_.size() == 1) {
    if (vector.data() != mean.data()) copy(stream_, vector, mean);
    return;
  }
  const std::size_t slice_max = std::min(transport_.payload_size_max(), kSliceBytesMax) / sum_size();
  GOSSAMER_CHECK(slice_max > 0, "payload capacity is below Engine::kPayloadSizeMin");
  const std::size_t stripe_max = slice_max * ring_.size();
  stripes_ = (vector.size() + stripe_max - 1) / stripe_max;
  // Small slices need a deeper pipeline to keep the same number of bytes in flight.
  const std::size_t depth = std::max<std::size_t>(
      2, std::min<std::size_t>(transport_.window(), kBytesInFlight / (slice_max * sum_size())));
  pipeline_depth_ = std::clamp<std::size_t>(stripes_, 1, depth);
  stripes_ = (stripes_ + pipeline_depth_ - 1) / pipeline_depth_ * pipeline_depth_;
  messages_ = stripes_ * phases();
  sent_ = used_ = 0;
  timeout_ = kRequestAfter;
  request_due_ = clock_.now();
  outcome_.reset();
}

std::vector<PeerId> Average::waiting_for() const {
  if (outcome_) return {};
  return {used_ + arrivals_.size() < messages_ ? previous() : next()};
}

void Average::members_changed() {
  if (!outcome_) end(Errc::peer_gone);
}

void Average::end(Errc outcome) {
  for (const Arrival& arrival : arrivals_) transport_.release(arrival);
  for (const SendBuffer& buffer : outgoing_) transport_.return_buffer(buffer);
  arrivals_.clear();
  outgoing_.clear();
  outcome_ = outcome;
}

// Returns the slice that the member at `position` sends in the given message. Phase 0 carries its local
// values, and phase p forwards the slice received in phase p - 1.
Average::Slice Average::slice(std::size_t position, std::uint64_t message) const {
  const std::size_t n = ring_.size();
  const std::uint64_t together = pipeline_depth_ * phases();
  const std::size_t phase = message % together / pipeline_depth_;
  const std::size_t stripe = message / together * pipeline_depth_ + message % pipeline_depth_;
  const std::size_t begin = vector_.size() * stripe / stripes_;
  const std::size_t size = vector_.size() * (stripe + 1) / stripes_ - begin;
  const std::size_t number = (position + 2 * n - phase) % n;
  const std::size_t first = size * number / n;
  return {static_cast<Phase>(phase), begin + first, size * (number + 1) / n - first};
}

void Average::take(const Request& request) {
  Call& newest = requests_[request.peer];
  newest = std::max(newest, Call{request.view, request.round});
}

Result<> Average::take(const Arrival& arrival) {
  const Call call{arrival.header.view, arrival.header.round};
  if (call_.number == 0 || call > call_)
    return fail(Errc::corrupt, fmt::format("peer {} sent an unrequested averaging payload (bucket {})",
                                           arrival.from, arrival.header.bucket));
  if (outcome_ || call < call_) {  // belongs to an aborted call
    transport_.release(arrival);
  } else if (arrival.from == previous() && used_ + arrivals_.size() < messages_) {
    arrivals_.push_back(arrival);
  } else {
    return fail(Errc::corrupt, fmt::format("peer {} sent an unexpected averaging payload", arrival.from));
  }
  return {};
}

Result<> Average::advance() {
  if (outcome_) return {};
  Result<> moved;
  for (std::uint64_t before = ~std::uint64_t{0}; moved && before != sent_ + used_;) {
    before = sent_ + used_;
    moved = receive();
    if (moved) moved = send();
  }
  if (!moved && moved.error().code == Errc::peer_gone) {
    end(Errc::peer_gone);
    return {};
  }
  if (moved && sent_ == messages_ && used_ == messages_) end(Errc::ok);
  return moved;
}

Result<> Average::receive() {
  if (used_ + arrivals_.size() < messages_) {
    GOSSAMER_TRY(transport_.open(previous(), true));
    request();
  }
  // Processing message k only after sending message k limits outgoing_ to pipeline_depth_ buffers.
  while (!arrivals_.empty() && used_ < sent_) {
    GOSSAMER_TRY_ASSIGN(const bool done, use(arrivals_.front()));
    if (!done) break;
    transport_.release(arrivals_.front());
    arrivals_.pop_front();
    ++used_;
  }
  return {};
}

// Repeats the request to the predecessor until the first slice arrives.
void Average::request() {
  if (used_ > 0 || !arrivals_.empty() || clock_.now() < request_due_) return;
  transport_.request({.peer = previous(), .bucket = bucket_, .view = call_.view, .round = call_.number});
  request_due_ = clock_.now() + timeout_;
  timeout_ = std::min(2 * timeout_, kRequestAfterMax);
}

// Reduces a received slice, stores the mean if it is final, and queues the result for the successor. Returns
// false if no send buffer is free.
Result<bool> Average::use(const Arrival& arrival) {
  const std::size_t n = ring_.size();
  const auto [phase, begin, count] = slice((position_ + n - 1) % n, used_);
  const bool sum = phase + 1u < n;
  if (arrival.header.phase != phase || arrival.header.count != count ||
      arrival.bytes.size() != count * (sum ? sum_size() : sizeof(float)))
    return fail(
        Errc::corrupt,
        fmt::format("peer {} is averaging a vector of a different size; all peers must pass the same size",
                    arrival.from));
  const bool continues = phase + 1u < phases();
  if (continues) {
    const auto leased = transport_.lease();
    if (!leased && leased.error().code == Errc::would_block) return false;
    if (!leased) return Failure(leased.error());
    outgoing_.push_back(*leased);
  }
  const std::span<const float> own = vector_.subspan(begin, count);
  const std::span<float> mean = mean_.subspan(begin, count);
  if (sum && summation_ == Summation::fp32) {
    const auto with_own = elements<float>(outgoing_.back(), count);
    const WeightedVector terms[] = {{1, own}, {1, elements<float>(arrival)}};
    weighted_sum(stream_, terms, with_own);
    const WeightedVector total{1.f / static_cast<float>(n), with_own};
    if (phase + 2u == n) weighted_sum(stream_, {&total, 1}, mean);
  } else if (sum) {
    const auto with_own = elements<double>(outgoing_.back(), count);
    widen(stream_, elements<double>(arrival), own, with_own);
    if (phase + 2u == n) narrow(stream_, 1 / static_cast<double>(n), with_own, mean);
  } else {
    copy(stream_, elements<float>(arrival), mean);
  }
  if (phase + 2u >= n && continues) copy(stream_, mean, elements<float>(outgoing_.back(), count));
  GOSSAMER_TRY(stream_.finish());
  return true;
}

Result<> Average::send() {
  if (sent_ == messages_) return {};
  GOSSAMER_TRY(transport_.open(next(), false));
  if (const auto asked = requests_.find(next()); asked == requests_.end() || asked->second != call_)
    return {};
  for (; sent_ < messages_ && transport_.has_credit(next()); ++sent_) {
    const auto [phase, begin, count] = slice(position_, sent_);
    if (phase == 0) {
      const auto leased = transport_.lease();
      if (!leased && leased.error().code == Errc::would_block) return {};
      if (!leased) return Failure(leased.error());
      outgoing_.push_front(*leased);
      if (summation_ == Summation::fp32)
        copy(stream_, vector_.subspan(begin, count), elements<float>(*leased, count));
      else
        widen(stream_, {}, vector_.subspan(begin, count), elements<double>(*leased, count));
      GOSSAMER_TRY(stream_.finish());
    }
    if (outgoing_.empty()) return {};
    PayloadHeader header;
    header.view = call_.view;
    header.phase = phase;
    header.round = call_.number;
    header.count = count;
    header.used = count * (phase + 1u < ring_.size() ? sum_size() : sizeof(float));
    header.bucket = bucket_;
    const PeerId to[] = {next()};
    transport_.send(outgoing_.front(), header, to, true);
    outgoing_.pop_front();
  }
  return {};
}

Time Average::next_deadline() const {
  if (outcome_ || used_ > 0 || !arrivals_.empty()) return Time{std::numeric_limits<std::int64_t>::max()};
  return request_due_;
}

}  // namespace gossamer
