#include "gossip/update/parameter_usage.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <utility>

#include "base/message.h"
#include "gossip/update/update.pb.h"
#include "gossip/update/update_state.pb.h"

namespace gossamer {
namespace {

// The decay of the counts per comparison. They average over several partners, because those take turns.
constexpr double kUsageDecay = 0.95;

// Converts a mask that ends at step `from` into one that ends at `to`.
std::uint64_t shift_steps(std::uint64_t mask, std::uint64_t from, std::uint64_t to) {
  if (to < from || to - from >= 64) return 0;
  return mask << (to - from);
}

}  // namespace

void ParameterUsage::observe(std::uint64_t step, std::span<const std::uint32_t> unused,
                             std::span<const std::uint32_t> updated, double peers) {
  if (step <= history_.step) history_ = {};
  history_.observed = shift_steps(history_.observed, history_.step, step) | 1;
  for (auto& [parameter, mask] : history_.unused) mask = shift_steps(mask, history_.step, step);
  for (const std::uint32_t parameter : unused) history_.unused[parameter] |= 1;
  std::erase_if(history_.unused, [](const auto& entry) { return entry.second == 0; });
  history_.step = step;

  for (auto& [parameter, estimate] : estimates_) {
    const double overlap = std::max(estimate.overlap, 1e-6);
    estimate.updates = (1 - std::pow(1 - overlap, peers)) / overlap;
    // The limit keeps the updates from going on long after the last use.
    if ((history_.uses(parameter, step) & 1) != 0)
      estimate.owed = std::min(estimate.owed + estimate.updates - 1, 2 * peers);
  }
  for (const std::uint32_t parameter : updated)
    if (const auto found = estimates_.find(parameter); found != estimates_.end()) found->second.owed -= 1;
}

std::string ParameterUsage::message() const {
  wire::UsageHistory encoded;
  encoded.set_step(history_.step);
  encoded.set_observed(history_.observed);
  for (const auto& [parameter, mask] : history_.unused) {
    encoded.add_parameters(parameter);
    encoded.add_unused(mask);
  }
  encoded.set_rows(rows_.message());
  return encoded.SerializeAsString();
}

ParameterUsage::History ParameterUsage::History::decode(std::string_view message) {
  const auto encoded = parse_message<wire::UsageHistory>(message);
  if (!encoded || !encoded->has_step() || !encoded->has_observed()) return {};
  if (encoded->parameters_size() != encoded->unused_size()) return {};
  History history{
      .step = encoded->step(), .observed = encoded->observed(), .unused = {}, .rows = encoded->rows()};
  for (int i = 0; i < encoded->parameters_size(); ++i)
    history.unused[encoded->parameters(i)] = encoded->unused(i);
  return history;
}

std::uint64_t ParameterUsage::History::uses(std::uint32_t parameter, std::uint64_t last) const {
  const auto found = unused.find(parameter);
  std::uint64_t used = observed;
  if (found != unused.end()) used &= ~found->second;
  return shift_steps(used, step, last);
}

void ParameterUsage::compare(std::string_view own, std::string_view other) {
  const History ours = History::decode(own);
  const History theirs = History::decode(other);
  rows_.compare(theirs.rows);
  const std::uint64_t last = std::max(ours.step, theirs.step);
  const std::uint64_t common =
      shift_steps(ours.observed, ours.step, last) & shift_steps(theirs.observed, theirs.step, last);
  for (const auto& [parameter, mask] : theirs.unused) counts_.try_emplace(parameter);
  for (auto& [parameter, counts] : counts_) {
    const std::uint64_t uses = ours.uses(parameter, last) & common;
    if (uses == 0) continue;  // the estimate has to last until the next use
    counts.own = kUsageDecay * counts.own + std::popcount(uses);
    counts.both = kUsageDecay * counts.both + std::popcount(uses & theirs.uses(parameter, last));
  }
}

std::string ParameterUsage::statistics() const {
  wire::UsageStatistics encoded;
  for (const auto& [parameter, counts] : counts_) {
    if (counts.both == counts.own && !estimates_.contains(parameter)) continue;
    encoded.add_parameters(parameter);
    encoded.add_overlaps(counts.both / counts.own);
  }
  encoded.set_rows(rows_.statistics());
  return encoded.SerializeAsString();
}

void ParameterUsage::update(std::string_view statistics) {
  const auto encoded = parse_message<wire::UsageStatistics>(statistics);
  if (!encoded || encoded->parameters_size() != encoded->overlaps_size()) return;
  for (int i = 0; i < encoded->parameters_size(); ++i)
    estimates_[encoded->parameters(i)].overlap = encoded->overlaps(i);
  rows_.update(encoded->rows());
}

void ParameterUsage::save(stored::UsageState& to) const {
  to.set_history(message());
  for (const auto& [parameter, counts] : counts_) {
    stored::UsageState::Counts& saved = *to.add_counts();
    saved.set_parameter(parameter);
    saved.set_own(counts.own);
    saved.set_both(counts.both);
  }
  for (const auto& [parameter, estimate] : estimates_) {
    stored::UsageState::Estimate& saved = *to.add_estimates();
    saved.set_parameter(parameter);
    saved.set_overlap(estimate.overlap);
    saved.set_updates(estimate.updates);
    saved.set_owed(estimate.owed);
  }
  rows_.save(*to.mutable_rows());
}

std::optional<ParameterUsage> ParameterUsage::load(const stored::UsageState& from) {
  std::optional<RowOverlap> rows = RowOverlap::load(from.rows());
  if (!rows) return std::nullopt;
  ParameterUsage loaded;
  loaded.history_ = History::decode(from.history());
  for (const auto& counts : from.counts()) loaded.counts_[counts.parameter()] = {counts.own(), counts.both()};
  for (const auto& estimate : from.estimates())
    loaded.estimates_[estimate.parameter()] = {estimate.overlap(), estimate.updates(), estimate.owed()};
  loaded.rows_ = std::move(*rows);
  return loaded;
}

}  // namespace gossamer
