#include "gossip/fusion.h"

#include <fmt/format.h>
#include <algorithm>
#include <limits>
#include <utility>

#include "base/check.h"
#include "kernels/buffer.h"

namespace gossamer {

namespace {

constexpr std::int64_t kNever = std::numeric_limits<std::int64_t>::max();

// The best way to send the buckets from some index to the last one in a given number of exchanges.
struct SuffixPlan {
  std::int64_t idle_ns = kNever;  // when the network is idle again, or kNever if there is no way
  std::size_t group_end = 0;      // the end of the group that begins at that index, which is sent last
};
using SuffixPlans = std::vector<SuffixPlan>;  // by index, including the empty suffix

// Returns the best plan for the buckets from `first` that adds one exchange to a plan in `shorter`.
SuffixPlan best_suffix_plan(std::size_t first, const SuffixPlans& shorter, std::int64_t deadline,
                            std::span<const BucketCost> buckets, const ExchangeCost& cost,
                            const FusionLimits& limits) {
  SuffixPlan best;
  std::size_t bytes = 0;
  std::int64_t ready = 0;
  for (std::size_t end = first + 1; end <= buckets.size(); ++end) {
    bytes += buckets[end - 1].bytes;
    ready = std::max(ready, buckets[end - 1].ready_ns);
    const bool is_single_bucket = end == first + 1;
    if (bytes > limits.bytes && !is_single_bucket) break;
    if (shorter[end].idle_ns == kNever) continue;

    const std::int64_t start = std::max(shorter[end].idle_ns, ready);
    const std::int64_t idle = start + cost.busy.of(bytes);
    const std::int64_t complete = std::max(idle, start + cost.total.of(bytes));
    if (complete <= deadline && idle < best.idle_ns) best = {.idle_ns = idle, .group_end = end};
  }
  return best;
}

// Returns the first bucket of each group, for the plan that sends all buckets in `exchanges` exchanges.
std::vector<std::size_t> group_starts_of(const std::vector<SuffixPlans>& plans, std::size_t exchanges) {
  std::vector<std::size_t> firsts;
  std::size_t first = 0;
  for (std::size_t left = exchanges; left > 0; --left) {
    firsts.push_back(first);
    first = plans[left][first].group_end;
  }
  return firsts;
}

// Returns the grouping with the fewest exchanges that all complete by `deadline`, or an empty vector if none
// exists.
//
// Dynamic program: plans[k] holds the plans with k exchanges. An earlier idle time never delays a later
// exchange, so the substructure is optimal.
std::vector<std::size_t> merge_by(std::int64_t deadline, std::span<const BucketCost> buckets,
                                  const ExchangeCost& cost, const FusionLimits& limits) {
  const std::size_t max_exchanges = std::min(limits.exchanges, buckets.size());
  std::vector<SuffixPlans> plans(max_exchanges + 1, SuffixPlans(buckets.size() + 1));
  plans[0][buckets.size()].idle_ns = 0;
  for (std::size_t exchanges = 1; exchanges <= max_exchanges; ++exchanges) {
    for (std::size_t first = 0; first < buckets.size(); ++first)
      plans[exchanges][first] =
          best_suffix_plan(first, plans[exchanges - 1], deadline, buckets, cost, limits);
    if (plans[exchanges][0].idle_ns != kNever) return group_starts_of(plans, exchanges);
  }
  return {};
}

}  // namespace

std::vector<std::size_t> merge_buckets(std::span<const BucketCost> buckets, const ExchangeCost& cost,
                                       const FusionLimits& limits) {
  std::vector<std::size_t> best = merge_by(kNever - 1, buckets, cost, limits);
  GOSSAMER_CHECK(!best.empty(), "the buckets do not fit within the fusion limits");
  // Binary search for the earliest feasible deadline.
  std::int64_t early = 0;
  std::int64_t late = 0;
  for (const BucketCost& bucket : buckets) late = std::max(late, bucket.ready_ns);
  for (const BucketCost& bucket : buckets) late += cost.busy.of(bucket.bytes) + cost.total.of(bucket.bytes);
  while (early < late) {
    const std::int64_t middle = early + (late - early) / 2;
    std::vector<std::size_t> found = merge_by(middle, buckets, cost, limits);
    if (found.empty()) {
      early = middle + 1;
    } else {
      best = std::move(found);
      late = middle;
    }
  }
  return best;
}

namespace {

// A fused payload is a table followed by the buckets' payloads. Each entry holds the bucket index and the
// header fields codec, kind, count and used.
constexpr std::size_t kEntrySize = 4 + 2 + 2 + 8 + 8;

class FusedMixer final : public Mixer {
 public:
  explicit FusedMixer(std::vector<FusedBucket> buckets) {
    std::size_t offset = 0;
    for (const FusedBucket& bucket : buckets) {
      buckets_.push_back({bucket.mixer, offset, bucket.count, {}});
      offset += bucket.count;
    }
  }

  std::string_view name() const override { return buckets_.front().mixer->name(); }
  MixerTraits traits() const override {
    MixerTraits traits = buckets_.front().mixer->traits();
    traits.mixes_in_one_pass = false;
    return traits;
  }
  std::size_t payload_capacity() const override {
    std::size_t size = 0;
    for (const Member& bucket : buckets_) size += fused_size(bucket.mixer->payload_capacity());
    return size;
  }

  void start(std::span<const float> common) override {
    for (const Member& bucket : buckets_) bucket.mixer->start(bucket.of(common));
  }
  void gradient(Stream& stream, const RoundInfo& info, std::span<float> gradient) override {
    for (const Member& bucket : buckets_) bucket.mixer->gradient(stream, info, bucket.of(gradient));
  }

  Plan begin(Stream& stream, const RoundInfo& info, std::span<const float> snapshot) override {
    std::vector<Plan> plans;
    for (const Member& bucket : buckets_)
      plans.push_back(bucket.mixer->begin(stream, info, bucket.of(snapshot)));
    return join(std::move(plans));
  }

  Result<Encoded> encode(Stream& stream, const RoundInfo& info, const Outgoing& what,
                         std::span<std::byte> out) override {
    const std::vector<Part>& parts = parts_[what.id];
    Writer table;
    std::size_t at = aligned(parts.size() * kEntrySize);
    for (const Part& part : parts) {
      Mixer& mixer = *buckets_[part.bucket].mixer;
      GOSSAMER_TRY_ASSIGN(const Encoded encoded,
                          mixer.encode(stream, info, part.what, out.subspan(at, mixer.payload_capacity())));
      table.put(static_cast<std::uint32_t>(part.bucket));
      table.put(static_cast<std::uint16_t>(encoded.codec));
      table.put(part.what.kind);
      table.put(encoded.count);
      table.put<std::uint64_t>(encoded.used);
      at += aligned(encoded.used);
    }
    from_host(&stream, table.view(), out.first(table.view().size()));
    return Encoded{at, CodecId::none, parts.size()};
  }

  Result<Plan> arrived(Stream& stream, const RoundInfo& info, std::span<const Arrival> arrivals) override {
    std::vector<std::vector<Arrival>> parts(buckets_.size());
    for (const Arrival& arrival : arrivals) GOSSAMER_TRY(split_payload(stream, arrival, &parts));
    std::vector<Plan> plans(buckets_.size());
    for (std::size_t i = 0; i < buckets_.size(); ++i) {
      const std::vector<Await>& awaits = buckets_[i].awaits;
      const auto awaited = [&](const Arrival& part) {
        return std::ranges::find(awaits, Await{part.from, part.header.phase}) != awaits.end();
      };
      if (parts[i].size() != awaits.size() || !std::ranges::all_of(parts[i], awaited))
        return fail(Errc::corrupt, "a fused payload has a missing or unexpected bucket");
      if (awaits.empty()) continue;  // this bucket has finished its round
      GOSSAMER_TRY_ASSIGN(plans[i], buckets_[i].mixer->arrived(stream, info, parts[i]));
    }
    return join(std::move(plans));
  }

  std::optional<Affine> result(Stream& stream, const RoundInfo& info, std::span<float> add) override {
    Affine all{.squared_norm = 0};
    for (const Member& bucket : buckets_) {
      const auto one = bucket.mixer->result(stream, info, bucket.of(add));
      const bool is_first = &bucket == &buckets_.front();
      GOSSAMER_CHECK(one && (is_first || one->a == all.a), "fused buckets must use the same algorithm");
      all.a = one->a;
      all.norm_accumulated = one->norm_accumulated;
      if (all.squared_norm && one->squared_norm)
        *all.squared_norm += *one->squared_norm;
      else
        all.squared_norm.reset();
    }
    return all;
  }

 private:
  struct Member {
    Mixer* mixer;
    std::size_t offset;
    std::size_t count;
    std::vector<Await> awaits;

    template <class Float>
    std::span<Float> of(std::span<Float> vector) const {
      return vector.subspan(offset, count);
    }
  };
  struct Part {
    std::size_t bucket;
    Outgoing what;
  };

  // Returns the id of the fused payload that has the receivers and the phase of `what`.
  std::uint32_t find_or_add_payload(const Outgoing& what, std::vector<Outgoing>* payloads) {
    for (const Outgoing& payload : *payloads)
      if (payload.phase == what.phase && payload.to == what.to) return payload.id;
    const auto id = static_cast<std::uint32_t>(parts_.size());
    payloads->push_back({.id = id, .phase = what.phase, .kind = 0, .to = what.to, .hop = what.hop});
    parts_.emplace_back();
    return id;
  }

  // Merges payloads with the same receivers and phase.
  Plan join(std::vector<Plan> plans) {
    Plan all;
    parts_.clear();
    for (std::size_t i = 0; i < buckets_.size(); ++i) {
      for (Outgoing& what : plans[i].send) {
        const std::uint32_t id = find_or_add_payload(what, &all.send);
        parts_[id].push_back({i, std::move(what)});
      }
      for (const Await& await : plans[i].await)
        if (std::ranges::find(all.await, await) == all.await.end()) all.await.push_back(await);
      buckets_[i].awaits = std::move(plans[i].await);
    }
    return all;
  }

  Result<> split_payload(Stream& stream, const Arrival& arrival, std::vector<std::vector<Arrival>>* parts) {
    const std::uint64_t entries = arrival.header.count;
    const auto malformed = [&] {
      return fail(Errc::corrupt, fmt::format("peer {} sent a malformed fused payload", arrival.from));
    };
    if (entries > buckets_.size() || aligned(entries * kEntrySize) > arrival.bytes.size()) return malformed();
    const OnHost<std::byte> table(&stream, arrival.bytes.range().first(entries * kEntrySize));
    Reader reader(table.span());
    std::size_t at = aligned(entries * kEntrySize);
    for (std::uint64_t i = 0; i < entries; ++i) {
      const auto bucket = reader.get<std::uint32_t>();
      Arrival part = arrival;
      const auto codec = reader.get<std::uint16_t>();
      if (codec > UINT8_MAX) return malformed();
      part.header.codec = static_cast<std::uint8_t>(codec);
      part.header.kind = reader.get<std::uint16_t>();
      part.header.count = reader.get<std::uint64_t>();
      part.header.used = reader.get<std::uint64_t>();
      const bool fits = at <= arrival.bytes.size() && part.header.used <= arrival.bytes.size() - at;
      if (bucket >= buckets_.size() || !fits) return malformed();
      part.bytes = arrival.bytes.subspan(at, part.header.used);
      at += aligned(part.header.used);
      (*parts)[bucket].push_back(std::move(part));
    }
    return {};
  }

  std::vector<Member> buckets_;
  std::vector<std::vector<Part>> parts_;  // indexed by Outgoing::id, for the current phase
};

}  // namespace

std::size_t fused_size(std::size_t payload) { return aligned(payload) + aligned(kEntrySize); }

std::unique_ptr<Mixer> fuse(std::vector<FusedBucket> buckets) {
  return std::make_unique<FusedMixer>(std::move(buckets));
}

}  // namespace gossamer
