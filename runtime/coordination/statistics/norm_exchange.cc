#include "runtime/coordination/statistics/norm_exchange.h"

#include <algorithm>
#include <bit>
#include <utility>

#include "gossip/update/batch_statistics.h"
#include "runtime/coordination/statistics/async_all_reduce.h"
#include "runtime/coordination/statistics/routes.h"
#include "runtime/coordination/statistics/statistics.pb.h"

namespace gossamer {
namespace {

constexpr int kTimeoutDivisor = 4;  // per expiry

}  // namespace

std::vector<PeerId> NormExchange::partners() const {
  const std::vector<PeerId> members = sampling_members(session_);
  const auto self =
      static_cast<std::size_t>(std::ranges::find(members, session_.group().rank()) - members.begin());
  std::vector<PeerId> result;
  for (const std::size_t partner : norm_partners(self, members.size())) result.push_back(members[partner]);
  return result;
}

Result<> NormExchange::offer(std::uint64_t step, const std::string& name, std::string summary) {
  const auto turn = session_.group().exclude_background();
  count_collectives();
  if (elastic_) position_.step = step;
  offers_.push_back({position_, name, std::move(summary)});
  // An asynchronous peer asks before it answers, so that one with the same spike has not yet moved on.
  if (!samples_are_aligned(session_)) return {};
  return answer();
}

Result<NormExchange::Outcome> NormExchange::wait(const Clock& clock, Duration timeout) {
  Group& group = session_.group();
  const auto turn = group.exclude_background();
  GOSSAMER_CHECK(!offers_.empty(), "wait() before offer()");
  if (offers_.back().summary.empty()) return Outcome();
  const bool aligned = samples_are_aligned(session_);
  if (std::exchange(view_, group.view()) != group.view()) silent_.clear();
  const std::size_t members = sampling_members(session_).size();
  std::vector<PeerId> asked = partners();
  const std::size_t enough = aligned ? asked.size() : (asked.size() + 1) / 2;
  ++number_;
  answers_.clear();
  for (const PeerId peer : asked) GOSSAMER_TRY(send_request(peer, offers_.back()));
  GOSSAMER_TRY(poll_());
  if (!aligned) std::erase_if(asked, [this](PeerId peer) { return silent_.contains(peer); });

  for (int i = 0; i < expiries_ && timeout > step_time_; ++i) timeout /= kTimeoutDivisor;
  const auto is_settled = [&](PeerId peer) { return answers_.contains(peer) || !group.alive(peer); };
  const auto done = [&] {
    return answers_.size() >= enough || std::ranges::all_of(asked, is_settled) || group.view() != view_;
  };
  Result<> status;
  const auto has_failed_or_is_done = [&] {
    status = poll_();
    return !status || done();
  };
  Duration patience = step_time_;
  if (aligned) patience = std::max(timeout, step_time_);
  GOSSAMER_TRY(group.wait(has_failed_or_is_done, clock.now() + patience));
  // On a slow link, the others may have to complete an earlier exchange before they reach this step.
  while (aligned && status && !done()) {
    const Duration idle = session_.stats().idle;
    if (idle >= patience) break;
    GOSSAMER_TRY(group.wait(has_failed_or_is_done, clock.now() + (patience - idle)));
  }
  GOSSAMER_TRY(status);

  Outcome outcome;
  std::erase_if(asked, is_settled);
  silent_.insert(asked.begin(), asked.end());
  if (aligned && !done()) {
    outcome.timed_out = asked;
    ++expiries_;
  }
  if (answers_.empty()) return outcome;
  std::vector<std::string> others;
  for (const auto& [_, summary] : answers_)
    if (summary) others.push_back(*summary);
  const std::size_t training = 1 + (members - 1) * others.size() / answers_.size();
  outcome.squared_norm = BatchStatistics::combine(offers_.back().summary, others, training, members);
  return outcome;
}

Result<> NormExchange::enter_barrier() {
  const auto turn = session_.group().exclude_background();
  if (!finished_) ++position_.barriers;
  return answer();
}

void NormExchange::count_collectives() {
  const auto turn = session_.group().exclude_background();
  const std::uint64_t begun = session_.group().collectives_begun();
  if (!finished_) position_.barriers += begun - std::exchange(collectives_, begun);
}

Result<> NormExchange::end_step(std::uint64_t step, Duration compute_time) {
  const auto turn = session_.group().exclude_background();
  count_collectives();
  if (elastic_) position_.step = step;
  ++position_.step;
  position_.barriers = 0;
  // A single step may include an evaluation or a pause.
  step_time_ = std::min(std::exchange(last_compute_time_, compute_time), compute_time);
  // The lag of AsyncAllReduce bounds how far a peer that clips can be ahead of any other.
  const std::uint64_t exchanges = 2 * std::bit_width(session_.group().size()) + 4;
  const std::uint64_t kept = exchanges * session_.schedule().local_steps;
  while (!offers_.empty() && offers_.front().position.step + kept < position_.step) offers_.pop_front();
  return answer();
}

Result<> NormExchange::finish() {
  const auto turn = session_.group().exclude_background();
  count_collectives();
  finished_ = true;
  return answer();
}

Result<> NormExchange::send_request(PeerId to, const Offer& own) {
  wire::StatisticsMessage message;
  wire::NormRequest& request = *message.add_norm_requests();
  request.set_number(number_);
  request.set_name(own.name);
  request.set_step(own.position.step);
  request.set_barriers(own.position.barriers);
  return session_.group().send(to, kTrainingTopic, message.SerializeAsString());
}

Result<> NormExchange::send_answer(PeerId to, const Request& request,
                                   const std::optional<std::string>& summary) {
  wire::StatisticsMessage message;
  wire::NormAnswer& reply = *message.add_norm_answers();
  reply.set_number(request.number);
  if (summary) reply.set_summary(*summary);
  return session_.group().send(to, kTrainingTopic, message.SerializeAsString());
}

void NormExchange::receive(PeerId from, const wire::StatisticsMessage& message) {
  for (const wire::NormRequest& request : message.norm_requests()) {
    silent_.erase(from);
    requests_[from] = {
        .number = request.number(), .position = {request.step(), request.barriers()}, .name = request.name()};
  }
  for (const wire::NormAnswer& reply : message.norm_answers()) {
    silent_.erase(from);
    if (reply.number() != number_) continue;  // this peer no longer waits for it
    if (reply.has_summary())
      answers_[from] = reply.summary();
    else
      answers_[from] = std::nullopt;
  }
}

// An offer after a further barrier does not count, because an earlier request would have missed it.
const NormExchange::Offer* NormExchange::find(const Request& request) const {
  const bool aligned = samples_are_aligned(session_);
  const auto found = std::find_if(offers_.rbegin(), offers_.rend(), [&](const Offer& offer) {
    if (offer.name != request.name) return false;
    if (!aligned) return !finished_;
    return offer.position.step == request.position.step && offer.position <= request.position;
  });
  return found == offers_.rend() ? nullptr : &*found;
}

Result<> NormExchange::answer() {
  const bool aligned = samples_are_aligned(session_);
  for (const auto& [peer, request] : std::exchange(requests_, {})) {
    // A new member cannot start before the others have reached a step boundary.
    const bool is_new = position_.step == 0 && session_.group().joining();
    // A request that arrives before finish() must get the same answer as one that arrives after it.
    const bool has_passed = aligned ? position_ > request.position : !finished_;
    if (const Offer* const offer = find(request))
      GOSSAMER_TRY(send_answer(peer, request, offer->summary));
    else if (has_passed || is_new)
      GOSSAMER_TRY(send_answer(peer, request, std::string()));
    else if (finished_)
      GOSSAMER_TRY(send_answer(peer, request, std::nullopt));
    else
      requests_[peer] = request;
  }
  return {};
}

}  // namespace gossamer
