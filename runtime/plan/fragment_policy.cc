#include "runtime/plan/fragment_policy.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "gossip/collectives/transfer_pacer.h"
#include "runtime/plan/plan.h"

namespace gossamer {
namespace {

// As a share of the model's norm. Runs that stay above it diverge, or lose much of their quality.
constexpr double kLargestSafeDistance = 0.4;
constexpr double kShareBesideDownload =
    TransferPacer::kOtherBytesPerByte / (TransferPacer::kOtherBytesPerByte + 1.);

double median_time(BlockReport::Times times) {
  std::ranges::sort(times);
  return times[(times.size() - 1) / 2];
}

// Returns how long the network has delayed a step. Peers also wait for slower ones, so this is the larger of
// two cautious estimates. The shortest wait alone would miss neighbours that are out of phase, and wait in
// turns.
double network_wait(std::span<const BlockReport> reports, std::size_t step) {
  double shortest_wait = HUGE_VAL;
  double longest_computation = 0;
  double total = 0;
  for (const BlockReport& report : reports) {
    shortest_wait = std::min(shortest_wait, report.waiting[step]);
    longest_computation = std::max(longest_computation, report.computing[step]);
    total += report.computing[step] + report.waiting[step];
  }
  return std::max(shortest_wait, total / static_cast<double>(reports.size()) - longest_computation);
}

// Medians ignore the odd evaluation or checkpoint.
GossipStep typical_step(std::span<const BlockReport> reports) {
  GossipStep step;
  for (const BlockReport& report : reports) {
    step.computing = std::max(step.computing, median_time(report.computing));
    step.sending = std::max(step.sending, median_time(report.sending));
    step.latency = std::max(step.latency, report.latency);
  }
  BlockReport::Times waits;
  for (std::size_t i = 0; i < waits.size(); ++i) waits[i] = network_wait(reports, i);
  step.waiting = median_time(waits);
  // A download of the state delays the rounds only while it lasts, whereas more fragments might stay.
  if (std::ranges::any_of(reports, &BlockReport::sent_state)) step.link_share = kShareBesideDownload;
  return step;
}

}  // namespace

std::optional<FragmentChange> FragmentPolicy::decide(const FragmentSchedule& schedule, Round round,
                                                     std::span<const BlockReport> reports) {
  using Cause = FragmentChange::Cause;
  const Round next_block = FragmentSchedule::block_after(round);
  const std::uint32_t current = schedule.count_in(round);
  const std::uint32_t scheduled = schedule.count_in(next_block);
  const double distance = std::ranges::max(reports, {}, &BlockReport::distance).distance;
  // The distance grows at most in proportion to the time between the turns of a fragment.
  const auto safe_up_to = [&](std::uint32_t count) {
    while (count > 1 && distance * count / current > kLargestSafeDistance) count /= 2;
    return count;
  };

  const std::uint32_t needed = revise_fragments(settings_, typical_step(reports), current);
  // The first choice may rest on a time that includes the setup of the script, so one block refutes it.
  if (round < FragmentSchedule::kRoundsPerDoubling) last_needed_ = needed;
  const std::uint32_t confirmed = std::min(needed, std::exchange(last_needed_, needed).value_or(current));
  spare_blocks_ = needed < current ? spare_blocks_ + 1 : 0;

  if (const std::uint32_t safe = safe_up_to(current); safe < current)
    return FragmentChange{next_block, safe, Cause::distance};
  if (scheduled > current) {  // the initial ramp
    if (needed < current) return FragmentChange{next_block, current, Cause::spare_time};
    if (safe_up_to(scheduled) == scheduled) return std::nullopt;
    return FragmentChange{next_block, current, Cause::distance};
  }

  // The models move apart fastest early in training, so no rise overtakes the steepest ramp.
  const FragmentSchedule steepest{.count = schedule.history->limit, .gradual = true};
  const std::uint32_t raised = safe_up_to(std::min(confirmed, steepest.count_in(next_block)));
  if (raised > current) {
    // The time of a hidden exchange is only an estimate. One that was too low must not keep misleading.
    if (std::exchange(has_lowered_, false)) patience_ *= 4;
    return FragmentChange{next_block, raised, Cause::waiting};
  }

  if (spare_blocks_ < patience_) return std::nullopt;
  spare_blocks_ = 0;
  has_lowered_ = true;
  return FragmentChange{next_block, current / 2, Cause::spare_time};
}

}  // namespace gossamer
