#include "simulator/lockstep/statistics.h"

#include <algorithm>
#include <utility>

#include "base/check.h"

namespace gossamer::sim {
namespace {

constexpr std::size_t kStageHeaderBytes = 16;  // the other fields of a wire::ReductionStage

Reducible& batch_of(UpdateStatistics& statistics) { return statistics.batch(); }
Reducible& shadow_of(UpdateStatistics& statistics) { return statistics.lr_scale().shadow(); }
Reducible& moments_of(UpdateStatistics& statistics) { return statistics.lr_scale().moments(); }

}  // namespace

LockstepStatistics::LockstepStatistics(const SynchronizationOptions& schedule,
                                       std::vector<UpdateStatistics*> peers, PeerThreads& threads)
    : schedule_(schedule),
      peers_(std::move(peers)),
      threads_(threads),
      stages_(reduction_stages(peers_.size())) {}

Result<LockstepStatistics::Traffic> LockstepStatistics::exchange(std::uint64_t step,
                                                                 std::uint64_t spike_bytes) {
  Traffic traffic{.bytes = spike_bytes / peers_.size()};
  if (schedule_.exchanges_after(step)) {
    GOSSAMER_TRY(reduce(batch_of, BatchStatistics::add, step, traffic));
    if (!peers_.front()->lr_scale().empty()) GOSSAMER_TRY(update_multipliers(step, traffic));
  }
  return traffic;
}

Result<> LockstepStatistics::update_multipliers(std::uint64_t step, Traffic& traffic) {
  traffic.precedes_exchange = true;
  GOSSAMER_TRY(reduce(shadow_of, ShadowOptimizer::add, step, traffic));
  GOSSAMER_TRY(reduce(moments_of, MomentSharing::add, step, traffic));
  return threads_.for_each([this](PeerId rank) -> Result<> {
    LrScaleEstimator& estimator = peers_[rank]->lr_scale();
    const std::string own = estimator.statistics(/*is_replicated=*/false);
    estimator.update({&own, 1});
    return {};
  });
}

// Publishes the values of this step, and completes the sums whose lag has passed.
Result<> LockstepStatistics::reduce(Select select, Reducible::Add add, std::uint64_t step, Traffic& traffic) {
  GOSSAMER_TRY(threads_.for_each([&](PeerId rank) -> Result<> {
    select(*peers_[rank]).publish(step, /*aligned=*/true);
    return {};
  }));
  const PendingMessages& pending = select(*peers_.front()).pending();
  if (const auto published = pending.find(step); published != pending.end())
    traffic.bytes += stages_.size() * (published->second.size() + kStageHeaderBytes);
  while (!pending.empty()) {
    const std::uint64_t oldest = pending.begin()->first;
    if (oldest + reduction_lag(schedule_, stages_.size(), oldest) > step) break;
    traffic.age = std::min(traffic.age.value_or(step), step - oldest);
    GOSSAMER_TRY(complete_oldest(select, add));
  }
  return {};
}

Result<> LockstepStatistics::complete_oldest(Select select, Reducible::Add add) {
  const std::size_t peers = peers_.size();
  std::vector<std::string> sums(peers);  // over the peers before each one
  std::vector<std::string> sent(peers);
  for (const StageRoute& stage : stages_) {
    GOSSAMER_TRY(threads_.for_each([&](PeerId rank) -> Result<> {
      const PendingMessages& own = select(*peers_[rank]).pending();
      GOSSAMER_CHECK(!own.empty(), "all peers must publish in the same steps");
      sent[rank] = stage.includes_own ? add(sums[rank], own.begin()->second) : sums[rank];
      return {};
    }));
    GOSSAMER_TRY(threads_.for_each([&](PeerId rank) -> Result<> {
      sums[rank] = add(sums[rank], sent[(rank + peers - stage.distance) % peers]);
      return {};
    }));
  }
  return threads_.for_each([&](PeerId rank) -> Result<> {
    select(*peers_[rank]).complete(sums[rank], peers, peers);
    return {};
  });
}

}  // namespace gossamer::sim
