#include "peer/sample_exchange.h"

#include <fmt/format.h>

#include <algorithm>
#include <bit>
#include <limits>
#include <vector>

#include "kernels/buffer.h"

namespace gossamer {
namespace {

constexpr std::uint8_t kStatisticsTag = 2, kShadowTag = 3;
constexpr std::uint64_t kSampleLag = 2;  // exchanges
constexpr std::uint64_t kNoMoreSamples = std::numeric_limits<std::uint64_t>::max();

struct SamplePartners {
  PeerId to = 0, from = 0;
};

// A peer that is alone is its own partner.
SamplePartners sample_partners(const ExchangeSession& session, std::uint64_t number) {
  const std::vector<PeerId> members = sampling_members(session);
  const auto self =
      static_cast<std::size_t>(std::ranges::find(members, session.group().rank()) - members.begin());
  const std::size_t count = members.size();
  const std::size_t distance = count == 1 ? 0 : count >> (1 + number % (std::bit_width(count) - 1));
  return {members[(self + distance) % count], members[(self + count - distance) % count]};
}

}  // namespace

SampleExchange::SampleExchange(ExchangeSession& session, const LocalGroup& group, bool elastic)
    : session_(session),
      group_(group),
      norms_(session, elastic, [this] { return poll(); }),
      sums_(session, elastic, kStatisticsTag, BatchStatistics::add, [this] { return poll(); }),
      shadow_sums_(session, elastic, kShadowTag, ShadowOptimizer::add, [this] { return poll(); }) {
  if (waits())
    session.group().serve_in_background(
        [this] { background_status_ = catch_out_of_memory([this] { return poll(); }); });
}

Result<> SampleExchange::send(PeerId to, bool is_request, std::uint64_t number, std::string_view bytes) {
  if (to == session_.group().rank()) return {};
  Writer message;
  message.put<std::uint8_t>(is_request);
  message.put(number);
  message.text(bytes);
  return session_.group().send(to, kTrainingTopic, message.string());
}

// After resuming, this also repeats the samples that were in flight.
Result<> SampleExchange::send_pending(const LrScaleEstimator& estimator, std::uint64_t through) {
  const auto turn = session_.group().exclude_background();
  for (const auto& [number, bytes] : estimator.pending())
    if (number > sent_through_)
      GOSSAMER_TRY(send(sample_partners(session_, number).to, false, number, bytes));
  sent_through_ = through;
  return poll();
}

Result<> SampleExchange::poll() {
  const auto turn = session_.group().exclude_background();
  GOSSAMER_TRY(background_status_);
  for (const auto& [peer, message] : session_.group().receive(kTrainingTopic)) {
    Reader reader(message);
    const auto tag = reader.get<std::uint8_t>();
    if (tag == sums_.tag()) {
      sums_.receive(reader);
    } else if (tag == shadow_sums_.tag()) {
      shadow_sums_.receive(reader);
    } else if (tag == NormExchange::kTag) {
      norms_.receive(peer, reader);
    } else if (Sample sample{reader.get<std::uint64_t>(), reader.text()}; tag != 0) {
      requests_[peer] = sample.number;
    } else if (sent_through_ != kNoMoreSamples) {
      received_.push_back(std::move(sample));
    }
    if (!reader.ok())
      return fail(Errc::corrupt, fmt::format("peer {} sent a malformed gradient sample", peer));
  }
  while (!waits() && received_.size() > 2 * kSampleLag) received_.pop_front();
  // Messages stay in order, so a sample that was sent arrives before this empty one.
  for (const auto& [peer, number] : std::exchange(requests_, {})) {
    if (number <= sent_through_)
      GOSSAMER_TRY(send(peer, false, number));
    else
      requests_[peer] = number;
  }
  GOSSAMER_TRY(shadow_sums_.advance());
  GOSSAMER_TRY(norms_.answer());
  return sums_.advance();
}

// Returns the sample to compare with this peer's, or an empty string.
Result<std::string> SampleExchange::take(std::uint64_t number, PeerId from) {
  const auto find = [&] { return std::ranges::find(received_, number, &Sample::number); };
  if (waits() && find() == received_.end() && from != session_.group().rank()) {
    GOSSAMER_TRY(send(from, true, number));
    const std::uint32_t view = session_.group().view();
    Result<> status;
    GOSSAMER_TRY(session_.group().wait([&] {
      status = poll();
      return !status || find() != received_.end() || session_.group().view() != view;
    }));
    GOSSAMER_TRY(status);
  }
  auto found = find();
  if (found == received_.end() && !waits() && !received_.empty()) --found;
  if (found == received_.end()) return std::string();
  std::string bytes = std::move(found->bytes);
  received_.erase(found);
  return bytes;
}

Result<> SampleExchange::exchange(LrScaleEstimator& estimator, std::uint64_t step) {
  GOSSAMER_TRY(shadow_sums_.begin(estimator.shadow(), step));
  const std::uint64_t number = session_.schedule().exchanges_in(step);
  auto turn = session_.group().exclude_background();
  estimator.publish(number);
  GOSSAMER_TRY(send_pending(estimator, number));
  while (!estimator.pending().empty() && estimator.pending().begin()->first + kSampleLag <= number) {
    const std::uint64_t oldest = estimator.pending().begin()->first;
    const SamplePartners partners = sample_partners(session_, oldest);
    GOSSAMER_TRY_ASSIGN(const std::string other, take(oldest, partners.from));
    estimator.compare(other);
  }
  if (waits()) std::erase_if(received_, [&](const Sample& old) { return old.number + kSampleLag <= number; });
  turn = {};
  GOSSAMER_TRY(shadow_sums_.end(estimator.shadow(), step));

  // The processes of a peer share their multipliers. Their collective blocks, so not every step runs it.
  constexpr std::uint64_t kGroupInterval = 4;
  const bool due = group_.size == 1 || session_.schedule().local_steps > 1 || number % kGroupInterval == 0;
  if (!due || estimator.empty()) return {};
  GOSSAMER_TRY_ASSIGN(const auto statistics, group_.all_gather(estimator.statistics()));
  estimator.update(statistics);
  return {};
}

Result<> SampleExchange::finish(const LrScaleEstimator& estimator, std::uint64_t steps) {
  GOSSAMER_TRY(shadow_sums_.finish(estimator.shadow(), steps));
  return send_pending(estimator, kNoMoreSamples);
}

}  // namespace gossamer
