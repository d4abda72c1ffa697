// The exchange in parts while the backward pass computes, and how parts are merged (bucket_mib: auto).
//
// The first rounds exchange as few payloads as possible, and the session notes when each gradient is final.
// Then all peers time some rounds of vectors without meaning, share the means of what they measured, and from
// these merge the parts alike.
#include <fmt/format.h>
#include <algorithm>
#include <cmath>

#include "gossip/fusion.h"
#include "runtime/session/session_impl.h"

namespace gossamer {
namespace {

constexpr Round kRoundsBefore = 5;   // the first steps of a process are slower than others
constexpr Round kTimedRounds = 4;    // of each kind
constexpr int kTimedSideBySide = 8;  // vectors
constexpr std::size_t kTimedSmall = 64, kTimedLarge = std::size_t{1} << 16;  // elements

// A larger payload would need larger buffers for each neighbour, and save little.  All parts fit into so many
// exchanges.
std::size_t merged_size_max(const std::vector<std::unique_ptr<Mixer>>& mixers, std::size_t exchanges,
                            double size_multiplier) {
  std::size_t all = 0, largest = 0;
  for (const auto& mixer : mixers) {
    all += fused_size(mixer->payload_capacity());
    largest = std::max(largest, fused_size(mixer->payload_capacity()));
  }
  return std::max(
      {largest, 2 * all / exchanges + 1, std::min(all, static_cast<std::size_t>((1 << 20) / size_multiplier))});
}

std::int64_t nanoseconds(float seconds) { return std::llround(static_cast<double>(seconds) * 1e9); }

// The line through the times of two sizes.
LinearTime line_through(std::size_t small, std::int64_t small_ns, std::size_t large, std::int64_t large_ns) {
  LinearTime line;
  if (large > small)
    line.ps_per_byte =
        std::max<std::int64_t>(large_ns - small_ns, 0) * 1000 / static_cast<std::int64_t>(large - small);
  line.startup_ns = std::max<std::int64_t>(small_ns - line.of(small), 0);
  return line;
}

}  // namespace

bool Session::Impl::bucketed() const {
  return options_.exchange.overlap == Overlap::layerwise &&
         (exchanges_gradients() || options_.exchange.synchronization.exchanges_after(steps_ + 1));
}

Result<std::unique_ptr<Mixer>> Session::Impl::make_bucket_mixer(const Layout& layout, std::size_t number) {
  MixerSetup mixing = mixer_setup(options_.exchange, rank(), *topology_, *compressor_, layout, number);
  mixing.stream = stream_.get();
  mixing.verify_replicas = mixing.verify_replicas || world_.verify_replicas;
  return compose_mixer(options_.exchange, mixing);
}

// What the engine exchanges if each of these parts begins a range of merged ones.
std::vector<EngineBucket> Session::Impl::merge(std::span<const std::size_t> firsts) {
  std::vector<EngineBucket> exchanged;
  merged_.clear();
  for (std::size_t i = 0; i < firsts.size(); ++i) {
    Merged one{.first = firsts[i], .end = i + 1 < firsts.size() ? firsts[i + 1] : parts_.size()};
    EngineBucket range{parts_[one.first].offset, 0, mixers_[one.first].get()};
    std::vector<FusedBucket> fused;
    for (std::size_t part = one.first; part < one.end; ++part) {
      range.count += parts_[part].layout.size();
      fused.push_back({parts_[part].layout.size(), mixers_[part].get()});
    }
    if (fused.size() > 1) range.mixer = (one.mixer = fuse(std::move(fused))).get();
    exchanged.push_back(range);
    merged_.push_back(std::move(one));
  }
  return exchanged;
}

// As merge_buckets(), within the limits of this run.
std::vector<std::size_t> Session::Impl::plan_merge(std::span<const float> ready,
                                                   const ExchangeCost& cost) const {
  std::vector<BucketCost> parts;
  for (std::size_t i = 0; i < parts_.size(); ++i)
    parts.push_back({nanoseconds(ready[i]), fused_size(mixers_[i]->payload_capacity())});
  const std::size_t most = max_concurrent_exchanges(options_.exchange, parts_.size());
  return merge_buckets(parts, cost, {most, merged_size_max(mixers_, most, world_.size_multiplier)});
}

// The parts of the first rounds.
Result<std::vector<EngineBucket>> Session::Impl::first_parts(TransportSetup* channel) {
  std::vector<std::size_t> firsts;
  if (options_.exchange.overlap != Overlap::layerwise || options_.exchange.bucket_mib > 0) {
    for (std::size_t i = 0; i < parts_.size(); ++i) firsts.push_back(i);
    return merge(firsts);
  }
  merge_at_ = kRoundsBefore;
  ready_.resize(parts_.size());
  const Layout timed = Layout::flat(std::min(layout_.size(), kTimedLarge));
  GOSSAMER_TRY_ASSIGN(const auto mixer, make_bucket_mixer(timed, 0));
  const std::size_t most = max_concurrent_exchanges(options_.exchange, parts_.size());
  channel->payload_size_max =
      std::max(merged_size_max(mixers_, most, world_.size_multiplier), mixer->payload_capacity());
  return merge(plan_merge(ready_, {}));
}

Result<> Session::Impl::gradient(std::size_t part, Vector vector, double rate) {
  GOSSAMER_TRY(require(Phase::started, "gradient()"));
  if (!bucketed() || part >= parts_.size())
    return fail(Errc::invalid_argument,
                fmt::format("this step has no part {} that is exchanged by itself", part));
  GOSSAMER_TRY_ASSIGN(const std::span<float> gradient, check(vector, parts_[part].layout.size()));
  const StreamGuard turn(*this, vector);
  gradient_given_ = true;
  if (merge_at_) {
    if (device()) {  // which may still have to compute it
      const auto guard = driver_->lock();
      GOSSAMER_TRY(stream_->finish());
    }
    const Time now = clock_.now();
    if (parts_out_ == 0) first_ready_ = now;
    ready_[part] = static_cast<float>(seconds(now - first_ready_));
  }
  // A view may only change between two rounds.  So once the first part is out, the control plane waits.
  if (parts_out_ == 0) {
    GOSSAMER_TRY(require_settled());
    GOSSAMER_TRY(follow());
    GOSSAMER_TRY(until(For::neighbours, [this] { return engine_->can_publish(); }));
  }
  auto guard = driver_->lock();
  mixers_[part]->gradient(*stream_, {.round = engine_->next_round(), .learning_rate = rate}, gradient);
  if (!exchanges_gradients()) return {};
  return publish_bucket(part, gradient, rate, std::move(guard));
}

Result<> Session::Impl::publish(std::size_t part, Vector vector, double rate) {
  GOSSAMER_TRY(require(Phase::started, "publish()"));
  if (!bucketed() || exchanges_gradients() || part >= parts_.size())
    return fail(Errc::invalid_argument,
                fmt::format("this step has no part {} of the model to publish", part));
  GOSSAMER_TRY_ASSIGN(const std::span<float> range, check(vector, parts_[part].layout.size()));
  const StreamGuard turn(*this, vector);
  return publish_bucket(part, range, rate, driver_->lock());
}

// The step ends here, and the next one waits for each part by itself.
void Session::Impl::leave_unsettled() {
  parts_out_ = 0;
  settled_ = 0;
}

Result<> Session::Impl::require_settled() const {
  if (settled_ == parts_.size()) return {};
  return fail(Errc::invalid_argument,
              fmt::format("part {} of the last step is not settled; call settle() for every part", settled_));
}

Result<> Session::Impl::settle(std::size_t part, Vector vector) {
  GOSSAMER_TRY(require(Phase::started, "settle()"));
  if (part != settled_ || part == parts_.size())
    return fail(Errc::invalid_argument,
                settled_ == parts_.size()
                    ? "no part of the last step is left to settle"
                    : fmt::format("parts are settled in their order, and part {} is the next", settled_));
  GOSSAMER_TRY_ASSIGN(const std::span<float> range, check(vector, parts_[part].layout.size()));
  const StreamGuard turn(*this, vector);
  GOSSAMER_TRY(until(For::neighbours, [&] { return engine_->open_rounds(part) == 0; }));
  const auto guard = driver_->lock();
  engine_->apply(part, range);
  ++settled_;
  return {};
}

// Merged parts leave with the last of them.
Result<> Session::Impl::publish_bucket(std::size_t part, std::span<float> range, double rate,
                                     std::unique_lock<std::mutex> guard) {
  const auto at = std::ranges::find_if(merged_, [&](const Merged& one) { return part < one.end; });
  const std::size_t parts = at->end - at->first;
  const EngineBucket& whole = engine_->buckets()[static_cast<std::size_t>(at - merged_.begin())];
  float* const begin = range.data() - (parts_[part].offset - whole.offset);
  if (at->given == 0) at->begin = begin;
  if (at->begin != begin)
    return fail(Errc::invalid_argument, "with bucket_mib: auto the parts of a step are ranges of one vector");
  ++parts_out_;
  if (++at->given < parts) return {};
  at->given = 0;
  engine_->publish(static_cast<std::size_t>(at - merged_.begin()), {begin, whole.count}, rate);
  return progress(std::move(guard));
}

// Returns when all peers exchange in these parts.
Result<> Session::Impl::exchange_in(std::span<const EngineBucket> parts, Round next_round,
                                    const EngineStats& before) {
  {
    const auto guard = driver_->lock();
    engine_->set_buckets(parts, next_round, before);
  }
  Buffer<float> nothing(stream_.get(), 1);
  return average_now(nothing.span(), nothing.span());
}

// How long a round takes that exchanges so many vectors side by side.
Result<Session::Impl::Timed> Session::Impl::time_rounds(std::size_t vectors, std::size_t elements,
                                                        const EngineStats& before) {
  auto trial = std::make_unique<Trial>();
  const double enough = std::max(1., static_cast<double>(elements) / world_.size_multiplier);
  trial->layout = Layout::flat(std::min(static_cast<std::size_t>(enough), layout_.size()));
  const std::size_t size = trial->layout.size();
  Buffer<float> all(stream_.get(), vectors * size);
  std::vector<EngineBucket> parts;
  for (std::size_t i = 0; i < vectors; ++i) {
    GOSSAMER_TRY_ASSIGN(auto mixer, make_bucket_mixer(trial->layout, i));
    mixer->start(all.span().first(size));
    parts.push_back({i * size, size, mixer.get()});
    trial->mixers.push_back(std::move(mixer));
  }
  // These rounds are numbered from 0, so that a late request for one of them asks for nothing.
  static_assert(kTimedRounds < kRoundsBefore);
  GOSSAMER_TRY(exchange_in(parts, 0, before));
  trial_ = std::move(trial);
  Time begun;
  for (Round round = 0; round <= kTimedRounds; ++round) {
    if (round == 1) begun = clock_.now();  // the peers go in step now
    GOSSAMER_TRY(publish(all.span(), 1));
    GOSSAMER_TRY(until_closed());
    apply(all.span());
  }
  outstanding_ = false;
  return Timed{static_cast<float>(seconds(clock_.now() - begun) / kTimedRounds),
               trial_->mixers.front()->payload_capacity()};
}

Result<> Session::Impl::merge_if_due() {
  if (!merge_at_) return {};
  Round next_round = 0;
  EngineStats before;
  {
    const auto guard = driver_->lock();
    next_round = engine_->next_round();
    before = engine_->stats();
  }
  if (next_round < *merge_at_) return {};
  merge_at_.reset();
  std::vector<float> times = std::move(ready_);
  std::size_t bytes[2];  // of a small payload, and of a large one
  for (const std::size_t large : {0, 1})
    for (const std::size_t vectors : {1, kTimedSideBySide}) {
      GOSSAMER_TRY_ASSIGN(const Timed timed, time_rounds(vectors, large ? kTimedLarge : kTimedSmall, before));
      times.push_back(timed.round);
      bytes[large] = timed.bytes;
    }
  Buffer<float> mean(stream_.get(), times.size());
  from_host<float>(stream_.get(), times, mean.span());
  GOSSAMER_TRY(average_now(mean.span(), mean.span()));
  const OnHost<float> shared(stream_.get(), mean.span());
  const auto ready = shared.span().first(parts_.size()), rounds = shared.span().subspan(parts_.size());
  const auto alone = [&](std::size_t large) { return nanoseconds(rounds[2 * large]); };
  const auto busy = [&](std::size_t large) {
    return std::max<std::int64_t>(nanoseconds(rounds[2 * large + 1]) - alone(large), 0) /
           (kTimedSideBySide - 1);
  };
  const ExchangeCost cost{.busy = line_through(bytes[0], busy(0), bytes[1], busy(1)),
                          .total = line_through(bytes[0], alone(0), bytes[1], alone(1))};
  const std::vector<std::size_t> firsts = plan_merge(ready, cost);
  const std::vector<Merged> replaced = std::exchange(merged_, {});  // the engine still uses their mixers
  GOSSAMER_TRY(exchange_in(merge(firsts), next_round, before));
  trial_.reset();
  if (options_.log && rank() == 0)
    options_.log->info(
        "overlap: {} parts leave in {} exchanges; each takes {:.3g} ms of the network, and {:.3g} ms per MiB",
        parts_.size(), firsts.size(), static_cast<double>(cost.busy.startup_ns) * 1e-6,
        static_cast<double>(cost.busy.ps_per_byte) * (1 << 20) * 1e-9);
  return {};
}

}  // namespace gossamer
