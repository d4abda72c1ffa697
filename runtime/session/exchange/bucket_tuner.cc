#include "runtime/session/exchange/bucket_tuner.h"

#include <algorithm>
#include <cmath>

namespace gossamer {
namespace {

constexpr Round kWarmupRounds = 5;  // the first steps of a process are unusually slow
constexpr Round kTimedRounds = 4;
constexpr int kConcurrentProbes = 8;
constexpr std::size_t kSmallProbe = 64;  // elements

std::int64_t to_nanoseconds(float seconds) { return std::llround(static_cast<double>(seconds) * 1e9); }

// Fits latency and bandwidth to the times of two payload sizes.
LinearTime fit_line(std::size_t small, std::int64_t small_ns, std::size_t large, std::int64_t large_ns) {
  LinearTime line;
  if (large > small)
    line.ps_per_byte =
        std::max<std::int64_t>(large_ns - small_ns, 0) * 1000 / static_cast<std::int64_t>(large - small);
  line.startup_ns = std::max<std::int64_t>(small_ns - line.of(small), 0);
  return line;
}

}  // namespace

Result<> BucketTuner::gradient_ready(std::size_t bucket, bool first_of_step) {
  if (rounds_ >= kWarmupRounds) return {};
  const auto guard = data_.lock();
  GOSSAMER_TRY(data_.stream().finish());  // a device may still be computing the gradient
  const Time now = env_.clock->now();
  if (first_of_step) first_ready_ = now;
  ready_[bucket] = static_cast<float>(seconds(now - first_ready_));
  return {};
}

Result<> BucketTuner::round_completed() {
  ++rounds_;
  if (rounds_ == kWarmupRounds) return tune();
  return {};
}

// Returns when all peers have switched. The average serves as a barrier on the data transport.
Result<> BucketTuner::switch_groups(std::span<const EngineBucket> groups, Round next_round,
                                    const EngineStats& stats) {
  data_.lock()->set_buckets(groups, next_round, stats);
  Buffer<float> dummy(&data_.stream(), 1);
  return collectives_.average(dummy.span(), dummy.span());
}

// Returns the duration in seconds of a round that exchanges `vectors` vectors concurrently.
Result<float> BucketTuner::time_round(std::size_t vectors, std::size_t elements, const EngineStats& stats) {
  const double scaled = std::max(1., static_cast<double>(elements) / env_.size_multiplier);
  const std::size_t size = std::min(static_cast<std::size_t>(scaled), data_.model().size());
  Probe& probe = *probes_.emplace_back(std::make_unique<Probe>(Probe{Layout::flat(size), {}}));
  Buffer<float> values(&data_.stream(), vectors * size);
  std::vector<EngineBucket> groups;
  for (std::size_t i = 0; i < vectors; ++i) {
    GOSSAMER_TRY_ASSIGN(auto mixer, data_.mixers().make_mixer(probe.layout, i));
    mixer->start(values.span().first(size));
    groups.push_back({i * size, size, mixer.get()});
    probe.mixers.push_back(std::move(mixer));
  }
  // Probe rounds are numbered from 0, so that a late request for one cannot be taken for a future round.
  static_assert(kTimedRounds < kWarmupRounds);
  GOSSAMER_TRY(switch_groups(groups, 0, stats));
  GOSSAMER_TRY(exchange_.blocking_round(values.span(), 1));  // untimed round that synchronizes the peers
  const Time start = env_.clock->now();
  for (Round round = 0; round < kTimedRounds; ++round)
    GOSSAMER_TRY(exchange_.blocking_round(values.span(), 1));
  return static_cast<float>(seconds(env_.clock->now() - start) / kTimedRounds);
}

Result<> BucketTuner::tune() {
  LockedEngine engine = data_.lock();
  const Round next_round = engine->next_round();
  const EngineStats stats = engine->stats();
  engine.unlock();

  // The buckets' ready times are followed by two for each probe size: alone, and with concurrent exchanges.
  std::vector<float> times = ready_;
  std::vector<std::size_t> bytes;  // of each probe's payload
  for (const std::size_t elements : {kSmallProbe, DataPlane::kProbeSizeMax}) {
    for (const std::size_t vectors : {1, kConcurrentProbes}) {
      GOSSAMER_TRY_ASSIGN(const float time, time_round(vectors, elements, stats));
      times.push_back(time);
    }
    bytes.push_back(probes_.back()->mixers.front()->payload_capacity());
  }
  Buffer<float> buffer(&data_.stream(), times.size());
  from_host<float>(&data_.stream(), times, buffer.span());
  GOSSAMER_TRY(collectives_.average(buffer.span(), buffer.span()));
  const OnHost<float> mean(&data_.stream(), buffer.span());
  const auto rounds = mean.span().subspan(ready_.size());
  const auto total = [&](std::size_t probe) { return to_nanoseconds(rounds[2 * probe]); };
  // The time that each further concurrent exchange adds, which cannot be overlapped.
  const auto busy = [&](std::size_t probe) {
    return std::max<std::int64_t>(to_nanoseconds(rounds[2 * probe + 1]) - total(probe), 0) /
           (kConcurrentProbes - 1);
  };
  const ExchangeCost cost{.busy = fit_line(bytes[0], busy(0), bytes[1], busy(1)),
                          .total = fit_line(bytes[0], total(0), bytes[1], total(1))};

  BucketMixers& mixers = data_.mixers();
  mixers.regroup(mixers.plan(mean.span().first(ready_.size()), cost));
  GOSSAMER_TRY(switch_groups(mixers.groups(), next_round, stats));
  mixers.release_replaced();
  probes_.clear();
  if (log_)
    log_->info("overlap: fused {} buckets into {} exchanges; each costs {:.3g} ms plus {:.3g} ms per MiB",
               ready_.size(), mixers.groups().size(), static_cast<double>(cost.busy.startup_ns) * 1e-6,
               static_cast<double>(cost.busy.ps_per_byte) * (1 << 20) * 1e-9);
  return {};
}

}  // namespace gossamer
