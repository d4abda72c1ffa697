#include "runtime/plan/shares.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>
#include <functional>
#include <numeric>
#include <queue>
#include <utility>

#include "base/check.h"

namespace gossamer {
namespace {

constexpr std::uint64_t kTotalToleranceDivisor = 20;  // the total may deviate by 5 %

std::uint64_t count_present(std::span<const std::uint32_t> counts) {
  return counts.size() - static_cast<std::size_t>(std::ranges::count(counts, 0u));
}

template <class List>
bool has_equal_entries(const List& list) {
  return std::ranges::adjacent_find(list, std::not_equal_to()) == list.end();
}

// Gives each present rank one micro-batch, and then each further one to the rank that would complete it
// first. For every total, that makes the step as short as possible.
class MicroBatchDealer {
 public:
  explicit MicroBatchDealer(std::span<const double> speeds) : speeds_(speeds), counts_(speeds.size()) {
    for (PeerId rank = 0; rank < speeds.size(); ++rank)
      if (speeds[rank] > 0) give(rank);
  }

  void deal() {
    const PeerId rank = next_.top().second;
    next_.pop();
    give(rank);
  }

  const std::vector<std::uint32_t>& counts() const { return counts_; }
  std::uint64_t total() const { return total_; }
  double throughput() const { return static_cast<double>(total_) / step_time_; }

 private:
  using Completion = std::pair<double, PeerId>;

  void give(PeerId rank) {
    ++total_;
    ++counts_[rank];
    step_time_ = std::max(step_time_, counts_[rank] / speeds_[rank]);
    next_.emplace((counts_[rank] + 1) / speeds_[rank], rank);
  }

  std::span<const double> speeds_;
  std::vector<std::uint32_t> counts_;
  std::priority_queue<Completion, std::vector<Completion>, std::greater<>> next_;
  std::uint64_t total_ = 0;
  double step_time_ = 0;
};

std::vector<PeerId> ranks_with_a_share(const ShareChange& change) {
  std::vector<PeerId> ranks;
  for (PeerId rank = 0; rank < change.counts.size(); ++rank)
    if (change.counts[rank] > 0) ranks.push_back(rank);
  return ranks;
}

std::vector<ShareChange> configured_shares(const BalanceOptions& balance, const InitialRanks& ranks,
                                           std::uint32_t nominal) {
  constexpr auto kCause = ShareChange::Cause::configured;
  if (!balance.proportions.empty()) return {{0, nominal, divide_batch(balance.proportions, nominal), kCause}};
  if (balance.automatic && !ranks.present.empty()) {
    std::vector<std::uint32_t> counts(ranks.size, 0);
    for (const PeerId rank : ranks.present) counts[rank] = nominal;
    return {{0, nominal, std::move(counts)}};
  }
  if (balance.replayed.empty()) {
    std::vector<std::uint32_t> counts(ranks.size - ranks.spare, nominal);
    counts.resize(ranks.size, 0);
    return {{0, nominal, std::move(counts)}};
  }
  std::vector<ShareChange> changes;
  for (const ReplayedShares& entry : balance.replayed)
    changes.push_back({entry.step, nominal, entry.counts, kCause});
  return changes;
}

}  // namespace

std::uint64_t ShareChange::total() const {
  return std::accumulate(counts.begin(), counts.end(), std::uint64_t{0});
}

std::uint32_t ShareChange::count_of(PeerId rank) const {
  return rank < counts.size() ? std::max(counts[rank], 1u) : 1;
}

double ShareChange::weight_of(PeerId rank) const {
  return static_cast<double>(count_of(rank) * count_present(counts)) / static_cast<double>(total());
}

ShareHistory::ShareHistory(std::vector<ShareChange> changes) : changes_(std::move(changes)) {
  GOSSAMER_CHECK(!changes_.empty() && changes_.front().step == 0, "a history of shares begins at step 0");
  totals_before_.push_back(0);
  for (std::size_t i = 1; i < changes_.size(); ++i) {
    const ShareChange& previous = changes_[i - 1];
    totals_before_.push_back(totals_before_.back() + (changes_[i].step - previous.step) * previous.total());
  }
}

std::size_t ShareHistory::index_at(std::uint64_t step) const {
  const auto later = std::ranges::upper_bound(changes_, step, {}, &ShareChange::step);
  return static_cast<std::size_t>(later - changes_.begin()) - 1;
}

std::uint64_t ShareHistory::total_before(std::uint64_t step) const {
  const std::size_t index = index_at(step);
  return totals_before_[index] + (step - changes_[index].step) * changes_[index].total();
}

std::uint64_t ShareHistory::count_before(std::uint64_t step, PeerId rank) const {
  std::uint64_t sum = 0;
  for (std::size_t index = index_at(step) + 1; index-- > 0;) {
    const ShareChange& change = changes_[index];
    if (rank < change.counts.size()) sum += (step - change.step) * change.counts[rank];
    step = change.step;
  }
  return sum;
}

std::vector<std::uint32_t> divide_batch(std::span<const double> speeds, std::uint32_t nominal) {
  // Another total changes the batch size, so it must raise the throughput by this part of its deviation.
  constexpr double kDeviationCost = 0.1;
  MicroBatchDealer search(speeds);
  const std::uint64_t wanted = search.total() * nominal;
  const std::uint64_t tolerance = wanted / kTotalToleranceDivisor;
  while (search.total() < wanted - tolerance) search.deal();

  MicroBatchDealer result = search;
  std::uint64_t best_total = 0;
  double best_score = 0;
  for (; search.total() <= wanted + tolerance; search.deal()) {
    const double deviation = std::abs(static_cast<double>(search.total()) / static_cast<double>(wanted) - 1);
    const double score = search.throughput() * (1 - kDeviationCost * deviation);
    if (score <= best_score) continue;
    best_score = score;
    best_total = search.total();
  }
  while (result.total() < best_total) result.deal();
  return result.counts();
}

double throughput_of(std::span<const std::uint32_t> counts, std::span<const double> speeds) {
  double total = 0;
  double step_time = 0;
  for (std::size_t rank = 0; rank < counts.size(); ++rank) {
    total += counts[rank];
    if (counts[rank] > 0) step_time = std::max(step_time, counts[rank] / speeds[rank]);
  }
  return total / step_time;
}

Result<> check_nominal_count(const BalanceOptions& balance, std::uint64_t nominal) {
  constexpr std::string_view kRemedy =
      "accumulate more and smaller micro-batches per step, as with gradient_accumulation_steps";
  if (nominal == 0 || nominal > BalanceOptions::kMaxNominalCount)
    return fail(Errc::invalid_argument, fmt::format("a step must have from 1 to {} micro-batches, got {}",
                                                    BalanceOptions::kMaxNominalCount, nominal));
  if (!balance.enabled()) return {};
  if (nominal == 1)
    return fail(Errc::invalid_argument,
                fmt::format("balance cannot divide steps of one micro-batch per peer; {}", kRemedy));
  if (!has_equal_entries(balance.proportions) &&
      has_equal_entries(divide_batch(balance.proportions, static_cast<std::uint32_t>(nominal))))
    return fail(Errc::invalid_argument,
                fmt::format("the proportions [{}] of balance round to equal shares of {} micro-batches; {}",
                            fmt::join(balance.proportions, ", "), nominal, kRemedy));
  for (const ReplayedShares& entry : balance.replayed) {
    const std::uint64_t wanted = count_present(entry.counts) * nominal;
    const std::uint64_t total = ShareChange{.counts = entry.counts}.total();
    if (std::max(total, wanted) - std::min(total, wanted) <= wanted / kTotalToleranceDivisor) continue;
    return fail(
        Errc::invalid_argument,
        fmt::format("balance lists {} micro-batches for step {}, which is more than 5 % from the {} of "
                    "equal shares; correct the list, or accumulate as many as the run that printed it",
                    total, entry.step, wanted));
  }
  return {};
}

std::vector<ShareChange> initial_shares(const BalanceOptions& balance, const InitialRanks& ranks,
                                        std::uint32_t nominal, const EarlierShares& earlier) {
  const std::uint64_t first_step = earlier.resumed_step;
  const ShareHistory configured(configured_shares(balance, ranks, nominal));
  if (first_step == 0) return configured.changes();

  std::vector<ShareChange> changes = earlier.changes;
  if (changes.empty()) changes = configured_shares({}, ranks, nominal);
  std::erase_if(changes,
                [&](const ShareChange& change) { return change.step > first_step + kAnnouncedSteps; });
  const std::uint64_t current_since = ShareHistory(changes).at(first_step).step;
  const auto suits_job = [&](const ShareChange& change) {
    if (change.step < current_since) return true;
    const bool has_same_members = ranks.present.empty() || ranks_with_a_share(change) == ranks.present;
    return change.nominal == nominal && change.counts.size() == ranks.size && has_same_members;
  };
  if (balance.automatic && std::ranges::all_of(changes, suits_job)) return changes;

  std::erase_if(changes, [&](const ShareChange& change) { return change.step >= first_step; });
  ShareChange first = configured.at(first_step);
  first.step = first_step;
  if (first.counts != changes.back().counts || nominal != changes.back().nominal) changes.push_back(first);
  for (const ShareChange& change : configured.changes())
    if (change.step > first_step) changes.push_back(change);
  return changes;
}

std::string explain_change(const ShareChange& change) {
  switch (change.cause) {
    case ShareChange::Cause::equal: return "no difference in speed has been measured";
    case ShareChange::Cause::configured: return "the settings say so";
    case ShareChange::Cause::speed: return "that suits the measured speeds";
    case ShareChange::Cause::membership: return "the members have changed";
  }
  return {};
}

}  // namespace gossamer
