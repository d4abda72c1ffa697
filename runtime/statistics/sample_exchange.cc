#include "runtime/statistics/sample_exchange.h"

#include <fmt/format.h>

#include <algorithm>
#include <bit>
#include <limits>
#include <vector>

#include "kernels/buffer.h"

namespace gossamer {
namespace {

constexpr std::uint8_t kStatisticsTag = 2, kShadowTag = 3, kBundleTag = 255;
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

// A truncated bundle ends with an empty message, which is malformed too.
std::vector<std::string> unbundle(const std::string& bytes) {
  Reader reader(bytes);
  if (reader.get<std::uint8_t>() != kBundleTag) return {bytes};
  std::vector<std::string> messages;
  while (reader.ok() && reader.left() > 0) messages.push_back(reader.text());
  return messages;
}

}  // namespace

SampleExchange::SampleExchange(ExchangeSession& session, const LocalGroup& group, bool elastic)
    : session_(session),
      group_(group),
      norms_(session, elastic, [this] { return poll(); }),
      sums_(
          session, elastic, kStatisticsTag, BatchStatistics::add, [this] { return poll(); },
          std::bind_front(&SampleExchange::post, this)),
      shadow_sums_(
          session, elastic, kShadowTag, ShadowOptimizer::add, [this] { return poll(); },
          std::bind_front(&SampleExchange::post, this)) {
  if (waits())
    session.group().serve_in_background(
        [this] { background_status_ = catch_out_of_memory([this] { return poll(); }); });
}

Result<> SampleExchange::bundle(const std::function<Result<>()>& work) {
  const auto turn = session_.group().exclude_background();
  if (outbox_) return work();
  outbox_.emplace();
  const Result<> status = catch_out_of_memory(work);
  const auto outbox = *std::exchange(outbox_, std::nullopt);
  for (const auto& [to, messages] : outbox) {
    Writer all;
    all.put(kBundleTag);
    for (const std::string& message : messages) all.text(message);
    GOSSAMER_TRY(post(to, messages.size() == 1 ? messages.front() : all.string()));
  }
  return status;
}

Result<> SampleExchange::post(PeerId to, std::string message) {
  if (!outbox_) return session_.group().send(to, kTrainingTopic, std::move(message));
  (*outbox_)[to].push_back(std::move(message));
  return {};
}

Result<> SampleExchange::send(PeerId to, bool is_request, std::uint64_t number, std::string_view bytes) {
  if (to == session_.group().rank()) return {};
  Writer message;
  message.put<std::uint8_t>(is_request);
  message.put(number);
  message.text(bytes);
  return post(to, message.string());
}

// After resuming, this also repeats the samples that were in flight.
Result<> SampleExchange::send_pending(const LrScaleEstimator& estimator, std::uint64_t through,
                                      bool holds_last) {
  const auto turn = session_.group().exclude_background();
  GOSSAMER_TRY(send_held());
  for (const auto& [number, bytes] : estimator.pending()) {
    if (number <= sent_through_) continue;
    if (holds_last && number == through)
      held_ = Sample{number, bytes};
    else
      GOSSAMER_TRY(send(sample_partners(session_, number).to, false, number, bytes));
  }
  sent_through_ = through;
  return poll();
}

Result<> SampleExchange::send_held() {
  const std::optional<Sample> sample = std::exchange(held_, std::nullopt);
  if (!sample) return {};
  return send(sample_partners(session_, sample->number).to, false, sample->number, sample->bytes);
}

void SampleExchange::receive(PeerId from, Reader& message) {
  const auto tag = message.get<std::uint8_t>();
  if (tag == sums_.tag()) {
    sums_.receive(message);
  } else if (tag == shadow_sums_.tag()) {
    shadow_sums_.receive(message);
  } else if (tag == NormExchange::kTag) {
    norms_.receive(from, message);
  } else if (Sample sample{message.get<std::uint64_t>(), message.text()}; tag != 0) {
    requests_[from] = sample.number;
  } else if (sent_through_ != kNoMoreSamples) {
    received_.push_back(std::move(sample));
  }
}

Result<> SampleExchange::poll() {
  const auto turn = session_.group().exclude_background();
  GOSSAMER_TRY(background_status_);
  for (const auto& [peer, bytes] : session_.group().receive(kTrainingTopic))
    for (const std::string& message : unbundle(bytes)) {
      Reader reader(message);
      receive(peer, reader);
      if (!reader.ok())
        return fail(Errc::corrupt, fmt::format("peer {} sent a malformed gradient sample", peer));
    }
  return bundle([this] { return answer(); });
}

Result<> SampleExchange::answer() {
  while (!waits() && received_.size() > 2 * kSampleLag) received_.pop_front();
  if (!requests_.empty()) GOSSAMER_TRY(send_held());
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

Result<> SampleExchange::begin(BatchStatistics* statistics, LrScaleEstimator* estimator, std::uint64_t step) {
  const bool in_pairs = session_.looks_ahead();
  return bundle([&]() -> Result<> {
    if (statistics) GOSSAMER_TRY(sums_.begin(*statistics, step, in_pairs));
    if (!estimator) return {};
    GOSSAMER_TRY(shadow_sums_.begin(estimator->shadow(), step, in_pairs));
    const std::uint64_t number = session_.schedule().exchanges_in(step);
    estimator->publish(number);
    return send_pending(*estimator, number, shadow_sums_.sends_in_pairs() && step % 2 == 1);
  });
}

Result<> SampleExchange::update(LrScaleEstimator& estimator, std::uint64_t step) {
  const std::uint64_t number = session_.schedule().exchanges_in(step);
  auto turn = session_.group().exclude_background();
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
