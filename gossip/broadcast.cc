#include "gossip/broadcast.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "gossip/vector_io.h"

namespace gossamer {

void Broadcast::begin(const Chain& chain, std::span<const std::span<std::byte>> buffers) {
  GOSSAMER_CHECK(status_ && chain.number > chain_.number, "broadcasts must be sequential");
  // Every hop delays the end of the chain by one slice.
  const std::size_t limit = std::min(transport_.payload_size_max(), std::size_t{4} << 20);
  slices_.clear();
  for (const std::span<std::byte> buffer : buffers)
    for (std::size_t at = 0; at < buffer.size(); at += limit)
      slices_.push_back(buffer.subspan(at, std::min(limit, buffer.size() - at)));
  chain_ = chain;
  received_ = chain.source ? 0 : slices_.size();
  sent_ = chain.target ? 0 : slices_.size();
  status_.reset();
}

std::optional<PeerId> Broadcast::waiting_for() const {
  if (status_) return std::nullopt;
  return complete() ? chain_.target : chain_.source;
}

Result<> Broadcast::advance() {
  for (const Arrival& arrival : std::exchange(arrivals_, {})) {
    if (arrival.header.round > chain_.number) {
      arrivals_.push_back(arrival);
      continue;
    }
    if (!status_ && arrival.header.round == chain_.number) GOSSAMER_TRY(store(arrival));
    transport_.release(arrival);
  }
  if (status_) return {};

  Result<> result = complete() ? Result<>() : transport_.open(*chain_.source, true);
  if (result && sent_ < slices_.size()) result = forward();
  if (!result && result.error().code == Errc::peer_gone) {
    cancel();
    return {};
  }
  if (complete() && sent_ == slices_.size()) status_ = Errc::ok;
  return result;
}

Result<> Broadcast::store(const Arrival& arrival) {
  if (arrival.from != chain_.source || complete() || arrival.bytes.size() != slices_[received_].size())
    return fail(Errc::corrupt,
                fmt::format("peer {} sent an unexpected broadcast payload; all peers must use the same model",
                            arrival.from));
  return copy_bytes(stream_, arrival.bytes.range(), slices_[received_++]);
}

Result<> Broadcast::forward() {
  const PeerId target = *chain_.target;
  GOSSAMER_TRY(transport_.open(target, false));
  for (; sent_ < received_ && transport_.has_credit(target); ++sent_) {
    const auto buffer = transport_.lease();
    if (!buffer) return buffer.error().code == Errc::would_block ? Result<>() : Failure(buffer.error());
    GOSSAMER_TRY(copy_bytes(stream_, slices_[sent_], buffer->bytes.range()));
    transport_.send(*buffer, {.round = chain_.number, .used = slices_[sent_].size(), .bucket = bucket_},
                    {&target, 1}, true);
  }
  return {};
}

}  // namespace gossamer
