#include "runtime/coordination/statistics/sample_exchange.h"

#include <fmt/format.h>

#include <algorithm>
#include <bit>
#include <limits>
#include <vector>

#include "base/message.h"
#include "kernels/buffer.h"
#include "runtime/coordination/statistics/statistics.pb.h"
#include "runtime/plan/planner.h"

namespace gossamer {
namespace {

constexpr std::uint64_t kSampleLag = 2;  // exchanges
constexpr std::uint64_t kNoMoreSamples = std::numeric_limits<std::uint64_t>::max();

struct SamplePartners {
  PeerId to = 0;
  PeerId from = 0;
};

// A peer that is alone is its own partner.
SamplePartners sample_partners(const ExchangeSession& session, std::uint64_t number) {
  const std::vector<PeerId> members = sampling_members(session);
  const auto self =
      static_cast<std::size_t>(std::ranges::find(members, session.group().rank()) - members.begin());
  const std::size_t count = members.size();
  if (count == 1) return {members[self], members[self]};
  const std::size_t halvings = 1 + number % (std::bit_width(count) - 1);
  const std::size_t distance = count >> halvings;
  return {members[(self + distance) % count], members[(self + count - distance) % count]};
}

bool has_entries(const wire::StatisticsMessage& message) {
  return !message.reductions().empty() || !message.norm_requests().empty() ||
         !message.norm_answers().empty() || !message.usage_requests().empty() ||
         !message.usage_samples().empty();
}

}  // namespace

SampleExchange::SampleExchange(ExchangeSession& session, const LocalGroup& group, bool elastic)
    : session_(session),
      group_(group),
      norms_(session, elastic, [this] { return exchange_messages(); }),
      sums_(
          session, elastic, AsyncAllReduce::Series::batch_statistics, BatchStatistics::add,
          [this] { return exchange_messages(); }, std::bind_front(&SampleExchange::post, this)),
      shadow_sums_(
          session, elastic, AsyncAllReduce::Series::gradient_samples, ShadowOptimizer::add,
          [this] { return exchange_messages(); }, std::bind_front(&SampleExchange::post, this)),
      moment_sums_(
          session, elastic, AsyncAllReduce::Series::second_moments, MomentSharing::add,
          [this] { return exchange_messages(); }, std::bind_front(&SampleExchange::post, this)),
      sample_sums_(
          session, elastic, AsyncAllReduce::Series::sample_means, SampleMeans::add,
          [this] { return exchange_messages(); }, std::bind_front(&SampleExchange::post, this)) {}

Result<> SampleExchange::answer() {
  if (!waits()) return {};
  return exchange_messages();
}

Result<> SampleExchange::poll() {
  norms_.count_collectives();
  return exchange_messages();
}

Result<> SampleExchange::bundle(const std::function<Result<>()>& work) {
  const auto turn = session_.group().exclude_background();
  if (outbox_) return work();
  outbox_.emplace();
  const Result<> status = catch_out_of_memory(work);
  std::map<PeerId, std::string> outbox = std::move(*outbox_);
  outbox_.reset();
  for (auto& [to, message] : outbox) GOSSAMER_TRY(post(to, std::move(message)));
  return status;
}

Result<> SampleExchange::post(PeerId to, std::string message) {
  if (!outbox_) return session_.group().send(to, kTrainingTopic, std::move(message));
  (*outbox_)[to] += message;  // concatenating encoded messages merges their entries
  return {};
}

Result<> SampleExchange::send_sample(PeerId to, std::uint64_t number, const std::string& history) {
  if (to == session_.group().rank()) return {};
  wire::StatisticsMessage message;
  wire::UsageSample& sample = *message.add_usage_samples();
  sample.set_number(number);
  sample.set_history(history);
  return post(to, message.SerializeAsString());
}

Result<> SampleExchange::request_sample(PeerId from, std::uint64_t number) {
  wire::StatisticsMessage message;
  message.add_usage_requests(number);
  return post(from, message.SerializeAsString());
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
      GOSSAMER_TRY(send_sample(sample_partners(session_, number).to, number, bytes));
  }
  sent_through_ = through;
  return exchange_messages();
}

Result<> SampleExchange::send_held() {
  const std::optional<Sample> sample = std::exchange(held_, std::nullopt);
  if (!sample) return {};
  return send_sample(sample_partners(session_, sample->number).to, sample->number, sample->bytes);
}

bool SampleExchange::receive(PeerId from, std::string_view bytes) {
  const auto message = parse_message<wire::StatisticsMessage>(bytes);
  if (!message || !has_entries(*message)) return false;
  for (const wire::ReductionStage& stage : message->reductions()) {
    if (sums_.accepts(stage))
      sums_.receive(stage);
    else if (shadow_sums_.accepts(stage))
      shadow_sums_.receive(stage);
    else if (moment_sums_.accepts(stage))
      moment_sums_.receive(stage);
    else if (sample_sums_.accepts(stage))
      sample_sums_.receive(stage);
    else
      return false;
  }
  norms_.receive(from, *message);
  for (const std::uint64_t number : message->usage_requests()) requests_[from] = number;
  if (sent_through_ != kNoMoreSamples) {
    for (const wire::UsageSample& sample : message->usage_samples())
      received_.push_back({sample.number(), sample.history()});
  }
  return true;
}

Result<> SampleExchange::exchange_messages() {
  const auto turn = session_.group().exclude_background();
  for (const auto& [peer, bytes] : session_.group().receive(kTrainingTopic)) {
    if (!receive(peer, bytes))
      return fail(Errc::corrupt, fmt::format("peer {} sent a malformed gradient sample", peer));
  }
  return bundle([this] { return send_replies(); });
}

Result<> SampleExchange::send_replies() {
  while (!waits() && received_.size() > 2 * kSampleLag) received_.pop_front();
  if (!requests_.empty()) GOSSAMER_TRY(send_held());
  // A new member has no samples of the exchanges before its admission.
  const std::uint64_t missed =
      session_.schedule().exchanges_in(session_.admission().admitted_at().value_or(0));
  // Messages stay in order, so a sample that was sent arrives before this empty one.
  for (const auto& [peer, number] : std::exchange(requests_, {})) {
    if (number <= std::max(sent_through_, missed))
      GOSSAMER_TRY(send_sample(peer, number, ""));
    else
      requests_[peer] = number;
  }
  GOSSAMER_TRY(shadow_sums_.advance());
  GOSSAMER_TRY(moment_sums_.advance());
  GOSSAMER_TRY(sample_sums_.advance());
  GOSSAMER_TRY(norms_.answer());
  return sums_.advance();
}

// Returns the sample to compare with this peer's, or an empty string.
Result<std::string> SampleExchange::take(std::uint64_t number, PeerId from) {
  const auto find = [&] { return std::ranges::find(received_, number, &Sample::number); };
  if (waits() && find() == received_.end() && from != session_.group().rank()) {
    GOSSAMER_TRY(request_sample(from, number));
    const std::uint32_t view = session_.group().view();
    Result<> status;
    GOSSAMER_TRY(session_.group().wait([&] {
      status = exchange_messages();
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

Result<> SampleExchange::before_exchange(UpdateStatistics& statistics, std::uint64_t step) {
  // Local steps send nothing, except in the exact start, whose sums prepare the first estimates.
  const bool exchanges = session_.schedule().exchanges_after(step);
  step_has_sums_ = exchanges || session_.exact_steps().in_exact_start();
  // With lookahead, the peers stay close enough to send the messages of two steps together. On a slow
  // link, the sums need their whole lag to travel.
  const bool in_pairs = session_.looks_ahead() && !session_.has_slow_link();
  const auto send_all = [&]() -> Result<> {
    if (step_has_sums_) GOSSAMER_TRY(sums_.begin(statistics.batch(), step, in_pairs));
    if (step_has_sums_) GOSSAMER_TRY(sample_sums_.begin(statistics.sample_means(), step, in_pairs));
    if (exchanges) GOSSAMER_TRY(send_samples(statistics.lr_scale(), step, in_pairs));
    return {};
  };
  GOSSAMER_TRY(bundle(send_all));
  if (!exchanges) return {};
  return update_multipliers(statistics.lr_scale(), step);
}

Result<> SampleExchange::after_exchange(UpdateStatistics& statistics, std::uint64_t step) {
  if (!step_has_sums_) return {};
  GOSSAMER_TRY(sample_sums_.end(statistics.sample_means(), step));
  return sums_.end(statistics.batch(), step);
}

Result<> SampleExchange::send_samples(LrScaleEstimator& estimator, std::uint64_t step, bool in_pairs) {
  estimator.shadow().set_thinning(
      choose_thinning(session_.model_size(), session_.planner().common_fragments(), group_.size));
  GOSSAMER_TRY(shadow_sums_.begin(estimator.shadow(), step, in_pairs));
  GOSSAMER_TRY(moment_sums_.begin(estimator.moments(), step, in_pairs));
  const std::uint64_t number = session_.schedule().exchanges_in(step);
  estimator.publish(number);
  const bool holds_last = shadow_sums_.sends_in_pairs() && step % 2 == 1;
  return send_pending(estimator, number, holds_last);
}

Result<> SampleExchange::update_multipliers(LrScaleEstimator& estimator, std::uint64_t step) {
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
  GOSSAMER_TRY(moment_sums_.end(estimator.moments(), step));

  // The processes of a peer share their multipliers. Their collective blocks, so not every step runs it.
  constexpr std::uint64_t kGroupInterval = 4;
  const bool due = group_.size == 1 || session_.schedule().local_steps > 1 || number % kGroupInterval == 0;
  if (!due || estimator.empty()) return {};
  const bool is_replicated = group_.size > 1 && !group_.sharded;
  GOSSAMER_TRY_ASSIGN(const auto statistics, group_.all_gather(estimator.statistics(is_replicated)));
  estimator.update(statistics);
  return {};
}

Result<> SampleExchange::finish(UpdateStatistics& statistics, std::uint64_t steps) {
  GOSSAMER_TRY(shadow_sums_.finish(statistics.lr_scale().shadow(), steps));
  GOSSAMER_TRY(moment_sums_.finish(statistics.lr_scale().moments(), steps));
  GOSSAMER_TRY(send_pending(statistics.lr_scale(), kNoMoreSamples));
  GOSSAMER_TRY(sample_sums_.finish(statistics.sample_means(), steps));
  return sums_.finish(statistics.batch(), steps);
}

}  // namespace gossamer
