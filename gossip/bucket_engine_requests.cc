// Payloads that do not come when a round awaits them: early ones, and with asynchronous algorithms the
// questions of other peers, which are in rounds of their own.  And the correction that a saved run takes
// along.
#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "gossip/bucket_engine.h"
#include "kernels/device/stream.h"

namespace gossamer {

void BucketEngine::save_correction(Writer& to) const {
  to.put<std::uint8_t>(pending_);
  if (!pending_) return;
  to.put(a_);
  to.array(OnHost<float>(&stream_, sum_.span()).span());
}

void BucketEngine::load_correction(Reader& from) {
  pending_ = from.get<std::uint8_t>() != 0;
  if (!pending_) return;
  a_ = from.get<double>();
  std::vector<float> sum(size_);
  from.array(std::span(sum));
  if (sum_.size() != size_) sum_ = Buffer<float>(&stream_, size_);
  from_host<float>(&stream_, sum, sum_.span());
}

// Mailbox slots are freed in order, so a payload for a later phase can block all others and deadlock a ring.
// Copying it out frees its slot.
Result<> BucketEngine::make_room() {
  if (!has_phases_ || traits_.asynchronous) return {};
  for (auto& [key, arrival] : waiting_) {
    if (copies_.contains(key) || !transport_.mailbox_full(arrival.from)) continue;
    Buffer<std::byte>& copy = copies_[key] = copy_of(arrival);
    GOSSAMER_TRY(stream_.finish());
    transport_.release(arrival);
    arrival.bytes = {copy.span().data(), copy.size(), arrival.bytes.device()};
  }
  return {};
}

Buffer<std::byte> BucketEngine::copy_of(const Arrival& arrival) {
  const std::span<const std::byte> from = arrival.bytes.range();
  Buffer<std::byte> copy(&stream_, from.size());
  if (stream_.kind() == MemoryKind::host)
    std::ranges::copy(from, copy.span().begin());
  else
    static_cast<DeviceStream&>(stream_).copy(from.data(), copy.span().data(), from.size());
  return copy;
}

void BucketEngine::release(const Arrival& arrival) {
  if (copies_.erase({arrival.header.round, arrival.header.phase, arrival.from}) == 0)
    transport_.release(arrival);
}

// Asynchronous peers do not share rounds, so any potential neighbour may send a request at any time.
void BucketEngine::listen() {
  if (!traits_.asynchronous || !published_) return;
  for (const PeerId peer : askers_)
    if (!gone_.contains(peer))
      if (const auto opened = transport_.open(peer, true); !opened) gone_.insert(peer);
}

// Passes a request to an asynchronous mixer and queues the reply.
Result<> BucketEngine::answer(const Arrival& arrival) {
  const RoundInfo info{
      .round = arrival.header.round, .self = setup_.self, .peers = setup_.peers, .view = view().number};
  auto plan = mixer_.arrived(stream_, info, {&arrival, 1});
  GOSSAMER_TRY(stream_.finish());  // the buffer is released next
  if (!plan) return fail(fmt::format("payload from peer {}", arrival.from), plan.error());
  settle(info);
  Answer answer{info, {}};
  for (Outgoing& what : plan->send) answer.sends.push_back({std::move(what), std::nullopt, {}});
  if (!answer.sends.empty()) answers_.push_back(std::move(answer));
  return {};
}

// average() can open mailboxes before the first publish(), so requests may arrive early.
Result<> BucketEngine::keep(const Arrival& arrival) {
  early_.push_back({arrival, copy_of(arrival)});
  return stream_.finish();
}

void BucketEngine::answer_early() {
  for (Early& early : std::exchange(early_, {})) {
    early.arrival.bytes = {early.bytes.span().data(), early.bytes.span().size(),
                           early.arrival.bytes.device()};
    if (gone_.contains(early.arrival.from)) continue;
    if (const auto answered = answer(early.arrival); !answered) failed_ = answered.error();
  }
}

}  // namespace gossamer
