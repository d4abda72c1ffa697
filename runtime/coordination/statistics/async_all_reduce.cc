#include "runtime/coordination/statistics/async_all_reduce.h"

#include <algorithm>

#include "runtime/coordination/statistics/routes.h"
#include "runtime/coordination/statistics/statistics.pb.h"

namespace gossamer {
namespace {

constexpr std::uint32_t kMaxReductionStages = 64;  // one per binary digit of the number of peers
// A peer is at most one lag ahead of any other, which needs a sum for one more.
constexpr std::size_t kReductionsPerStage = 4 * kStepsPerStage;

}  // namespace

std::vector<PeerId> sampling_members(const ExchangeSession& session) {
  std::vector<PeerId> members;
  for (PeerId peer = 0; peer < session.group().size(); ++peer)
    if (peer == session.group().rank() || session.group().member(peer)) members.push_back(peer);
  return members;
}

bool samples_are_aligned(const ExchangeSession& session) { return has_aligned_samples(session.schedule()); }

AsyncAllReduce::Part AsyncAllReduce::add(const Part& first, const Part& second) const {
  return {first.training + second.training, add_(first.message, second.message),
          std::min(first.slowest, second.slowest)};
}

// A new member of an elastic run needs the others to reach a step boundary before it can answer.
std::uint64_t AsyncAllReduce::lag(std::uint64_t step) const {
  const std::uint64_t steps = reduction_lag(session_.schedule(), stages_.size(), step);
  if (elastic_) return std::max<std::uint64_t>(steps, kStepsPerStage);
  return steps;
}

// If the epoch has changed, drops the partial sums of the old one and plans the stages for the new members.
void AsyncAllReduce::follow_epoch() {
  const Group& group = session_.group();
  if (epoch_ == group.view() + rewinds_) return;
  epoch_ = group.view() + rewinds_;
  oldest_ = key(0);
  interrupted_ = last_;
  // Peers that are behind may still need this one's messages.
  std::map<Key, Reduction> kept;
  for (auto& [old, reduction] : reductions_) {
    if (old.epoch >= *epoch_) {
      const std::optional<Part> own = kept[old].own;
      kept[old] = std::move(reduction);
      kept[old].own = own;
    } else if (reduction.own) {
      kept[key(old.step)].own = std::move(reduction.own);
    }
  }
  reductions_ = std::move(kept);

  std::vector<PeerId> members = {group.rank()};
  if (group.member(group.rank())) members = sampling_members(session_);
  const auto self = static_cast<std::size_t>(std::ranges::find(members, group.rank()) - members.begin());
  members_ = members.size();
  stages_.clear();
  for (const auto [distance, includes_own] : reduction_stages(members_)) {
    stages_.push_back({.to = members[(self + distance) % members_],
                       .from = members[(self + members_ - distance) % members_],
                       .includes_own = includes_own});
  }
}

// After resuming, this also repeats the messages that were in flight.
void AsyncAllReduce::contribute(const Reducible& reducible, std::uint64_t step) {
  follow_epoch();
  for (const auto& [published, message] : reducible.pending()) {
    if (published <= last_) continue;
    Reduction& reduction = reductions_[key(published)];
    reduction.own = {1, message, published};
    reduction.sent = 0;
  }
  last_ = std::max(last_, step);
}

Result<> AsyncAllReduce::begin(Reducible& reducible, std::uint64_t step, bool in_pairs) {
  const auto turn = session_.group().exclude_background();
  if (step <= last_ && !elastic_) {  // the run has gone back to a checkpoint
    for (auto& [_, reduction] : reductions_) reduction.own.reset();
    if (samples_are_aligned(session_)) ++rewinds_;  // otherwise, only some peers may go back
    last_ = 0;
  }
  if (last_ == 0 && session_.group().joining()) first_ = step;
  reducible.publish(step, samples_are_aligned(session_));
  contribute(reducible, step);
  const std::uint64_t full_lag = kStepsPerStage * stages_.size();
  const bool has_time = step > full_lag && lag(step - full_lag) == full_lag;  // also for the sums in flight
  in_pairs = in_pairs && has_time && samples_are_aligned(session_) && !elastic_;
  holds_ = in_pairs && step % 2 == 1;
  const Result<> status = poll_();
  holds_ = in_pairs;
  return status;
}

Result<> AsyncAllReduce::end(Reducible& reducible, std::uint64_t step) {
  const auto turn = session_.group().exclude_background();
  const bool aligned = samples_are_aligned(session_);
  while (!reducible.pending().empty()) {
    GOSSAMER_TRY(poll_());
    const std::uint64_t oldest = reducible.pending().begin()->first;
    if (aligned && oldest + lag(oldest) > step) break;
    const auto settled = [&] { return oldest <= interrupted_ || key(oldest) < oldest_ || result(oldest); };
    if (!settled()) {
      reductions_[key(oldest)].wanted = true;
      GOSSAMER_TRY(advance());
      Result<> status;
      const auto has_failed_or_settled = [&] {
        status = poll_();
        return !status || settled();
      };
      if (aligned) GOSSAMER_TRY(session_.group().wait(has_failed_or_settled));
      GOSSAMER_TRY(status);
    }
    // A step before the first one of a new member does not describe the current members.
    const Part* const others = oldest > interrupted_ ? result(oldest) : nullptr;
    if (others && others->slowest > 0)
      reducible.complete(others->message, others->training + 1, members_);
    else
      reducible.abandon();
  }
  return {};
}

Result<> AsyncAllReduce::finish(const Reducible& reducible, std::uint64_t steps) {
  const auto turn = session_.group().exclude_background();
  contribute(reducible, steps);
  finished_ = true;
  for (auto& [_, reduction] : reductions_) {
    if (samples_are_aligned(session_) || !reduction.own) continue;
    reduction.own->slowest = Part().slowest;
    reduction.sent = 0;
  }
  return advance();
}

// In an asynchronous run, removes a finished peer's values once all others have passed its last step.
void AsyncAllReduce::withdraw_if_overtaken() {
  if (!finished_ || samples_are_aligned(session_)) return;
  const Part* const others = result(last_);
  if (!others || others->slowest <= last_ || others->slowest == Part().slowest) return;
  if (Reduction& reduction = reductions_[key(last_)]; reduction.own && reduction.own->training > 0) {
    reduction.own = Part();
    reduction.sent = 0;
  }
}

// Returns the sum over all other peers, or null if a stage is still missing.
const AsyncAllReduce::Part* AsyncAllReduce::result(std::uint64_t step) const {
  const auto found = reductions_.find(key(step));
  if (found == reductions_.end() || found->second.sums.size() <= stages_.size()) return nullptr;
  return &found->second.sums.back();
}

// Without a part, this asks for one.
Result<> AsyncAllReduce::send(PeerId to, const Key& key, std::size_t stage, const Part* part) {
  wire::StatisticsMessage message;
  wire::ReductionStage& entry = *message.add_reductions();
  entry.set_series(static_cast<std::uint32_t>(series_));
  entry.set_epoch(key.epoch);
  entry.set_step(key.step);
  entry.set_stage(static_cast<std::uint32_t>(stage));
  if (part) {
    entry.set_sum(part->message);
    entry.set_training(part->training);
    entry.set_slowest(part->slowest);
  }
  if (send_) return send_(to, message.SerializeAsString());
  return session_.group().send(to, kTrainingTopic, message.SerializeAsString());
}

bool AsyncAllReduce::accepts(const wire::ReductionStage& message) const {
  return message.series() == static_cast<std::uint32_t>(series_) && message.stage() < kMaxReductionStages;
}

void AsyncAllReduce::receive(const wire::ReductionStage& message) {
  const Key key{message.epoch(), message.step()};
  if (key < oldest_) return;
  Reduction& reduction = reductions_[key];
  if (!message.has_sum()) {
    reduction.wanted = true;
    return;
  }
  const std::size_t stage = message.stage();
  Part part{.training = message.training(), .message = message.sum(), .slowest = message.slowest()};
  if (samples_are_aligned(session_)) {
    reduction.received.emplace(stage, std::move(part));
  } else {
    // The new part replaces an older one, so the sums that include this stage are out of date.
    reduction.received[stage] = std::move(part);
    reduction.sums.resize(std::min(reduction.sums.size(), stage + 1));
    // Other peers pass it on with their next values.
    if (finished_ || (reduction.own && reduction.own->message.empty()))
      reduction.sent = std::min(reduction.sent, stage + 1);
  }
}

// A new member may wait for the others to reach its first step, so they must not have to wait for that step.
void AsyncAllReduce::skip_steps_before_admission() {
  const std::optional<std::uint64_t> step = session_.admission().admitted_at();
  if (!step || !samples_are_aligned(session_)) return;
  first_ = *step + 1;
  last_ = *step;
  follow_epoch();
}

Result<> AsyncAllReduce::advance() {
  if (!epoch_) skip_steps_before_admission();
  if (!epoch_) return {};  // before the first step
  follow_epoch();
  for (auto& [key, reduction] : reductions_)
    if (key.epoch == epoch_ && (finished_ || key.step <= last_)) GOSSAMER_TRY(advance(key, reduction));
  while (reductions_.size() > kReductionsPerStage * (stages_.size() + 1))
    oldest_ = reductions_.erase(reductions_.begin())->first;
  return {};
}

Result<> AsyncAllReduce::advance(const Key& key, Reduction& reduction) {
  if (!reduction.own) {
    const bool aligned = samples_are_aligned(session_);
    const bool was_training = aligned ? key.step <= last_ : !finished_;
    reduction.own = Part();
    if (was_training) reduction.own->training = 1;
    if (aligned && key.step < first_) reduction.own->slowest = 0;  // it had not started
    reduction.wanted = true;  // the peers before this one may have no values either
  }
  std::vector<Part>& sums = reduction.sums;
  while (sums.size() <= stages_.size() && reduction.received.contains(sums.size() - 1))
    sums.push_back(add(sums.back(), reduction.received[sums.size() - 1]));
  withdraw_if_overtaken();
  if (holds_ && !reduction.wanted && !finished_) return {};
  for (; reduction.sent < std::min(sums.size(), stages_.size()); ++reduction.sent) {
    const std::size_t stage = reduction.sent;
    Part part = sums[stage];
    if (stages_[stage].includes_own) part = add(part, *reduction.own);
    GOSSAMER_TRY(send(stages_[stage].to, key, stage, &part));
  }
  if (!reduction.wanted || std::exchange(reduction.requested, true)) return {};
  for (std::size_t stage = 0; stage < stages_.size(); ++stage)
    if (!reduction.received.contains(stage)) GOSSAMER_TRY(send(stages_[stage].from, key, stage, nullptr));
  return {};
}

}  // namespace gossamer
