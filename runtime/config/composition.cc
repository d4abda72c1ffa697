#include "runtime/config/composition.h"

#include <algorithm>
#include <cmath>

#include "base/random.h"
#include "gossip/collectives/pipelined_all_reduce.h"
#include "gossip/outer_optimizer.h"
#include "gossip/periodic_average.h"
#include "gossip/ratio_warmup.h"
#include "kernels/device/codecs.h"
#include "runtime/config/presets.h"

namespace gossamer {

Algorithm all_reduce_algorithm();
Algorithm halving_doubling_algorithm();

std::size_t max_open_rounds(const ExchangeOptions& options) {
  if (options.synchronization.mode != Synchronization::stale) return 1;
  return options.synchronization.stale + std::size_t{1};
}

std::size_t max_lag(const ExchangeOptions& options) {
  if (options.synchronization.backup_workers == 0) return 0;
  // A round that is still in flight may complete without a payload when the next one starts.
  return std::max<std::size_t>(options.synchronization.max_lag, max_open_rounds(options) - 1);
}

bool supports_hops(const ExchangeOptions& options) {
  return options.synchronization.mode == Synchronization::sync &&
         options.synchronization.backup_workers == 0 && options.bucket_mib != 0;
}

bool supports_blocking_hops(const ExchangeOptions& options) {
  return !options.outer.active() && options.synchronization.average_every == 0 &&
         options.mixing.order == MixingOrder::adapt_then_combine;
}

bool supports_lookahead(const ExchangeOptions& options) {
  const Algorithm* const algorithm = find_algorithm(options.algorithm);
  return algorithm && algorithm->looks_ahead && options.overlap == Overlap::delayed &&
         options.mixing.blocking_hops == 0 && options.synchronization.local_steps == 1 &&
         supports_blocking_hops(options);
}

std::string_view obstacle_to_gossip_fragments(const ExchangeOptions& options) {
  const SynchronizationOptions& schedule = options.synchronization;
  if (supports_fragment_momentum(options)) {
    if (!options.mixing.lookahead || !supports_lookahead(options))
      return "with mixing.lookahead, which requires overlap: delayed, and no blocking hops, local steps, "
             "outer optimizer or periodic average";
  } else if (!options.tuned) {
    return "with preset: tuned";
  }
  if (schedule.local_steps > 1 || options.outer.active() || schedule.average_every > 0)
    return "without local steps, an outer optimizer or a periodic average";
  if (schedule.mode == Synchronization::stale || schedule.backup_workers > 0 ||
      options.overlap == Overlap::layerwise)
    return "without stale rounds, backup workers or overlap: layerwise";
  const Layout sample = Layout::flat(1 << 16);
  if (next_split_point(options.compression, sample, 1) == sample.size())
    return "with a codec that encodes blocks independently, unlike one that selects or scales across a "
           "tensor";
  return {};
}

bool supports_gossip_fragments(const ExchangeOptions& options) {
  return obstacle_to_gossip_fragments(options).empty();
}

bool supports_fragment_momentum(const ExchangeOptions& options) {
  return options.algorithm == kDefaultAlgorithm;
}

bool has_fragment_momentum(const ExchangeOptions& options) {
  return supports_fragment_momentum(options) && has_gossip_fragments(options);
}

bool has_gossip_fragments(const ExchangeOptions& options) {
  return options.synchronization.fragments > 1 && supports_gossip_fragments(options);
}

FragmentSchedule fragment_schedule(const ExchangeOptions& options) {
  if (const auto& history = options.fragment_history)
    return {.count = history->initial, .gradual = history->initial > 1, .history = history};
  return {.count = options.synchronization.fragments, .gradual = has_gossip_fragments(options)};
}

bool damps_updates(const ExchangeOptions& options) {
  if (!options.tuned || options.topology.peers == 1 || options.synchronization.local_steps > 1 ||
      options.overlap == Overlap::layerwise || options.outer.active())
    return false;
  if (options.overlap == Overlap::none && !options.keeps_first_rule) return true;
  // A delayed round that waits for its first hops needs neither damping nor a further copy of the model.
  const bool waits = (options.overlap == Overlap::none || options.mixing.blocking_hops > 0) &&
                     max_open_rounds(options) == 1 && options.mixing.order == MixingOrder::adapt_then_combine;
  return !(waits && find_algorithm(options.algorithm)->tuned->adapts_to_peers);
}

bool waits_for_tuned_hops(const ExchangeOptions& options) {
  return damps_updates(options) && find_algorithm(options.algorithm)->tuned->adapts_to_peers &&
         options.overlap == Overlap::none && options.synchronization.mode == Synchronization::sync &&
         options.mixing.order == MixingOrder::adapt_then_combine;
}

bool averages_on_ring(const ExchangeOptions& options, std::size_t peers) {
  constexpr std::size_t kMaxPeersWithGossip = 8;
  const bool also_gossips = options.synchronization.average_every > 1;
  if (also_gossips) return peers <= kMaxPeersWithGossip;
  return reduces_on_ring(peers, options.network.shares_hosts);
}

double emulated_scale(const ExchangeOptions& options, const Layout& model) {
  if (!options.emulated_model) return 1;
  return static_cast<double>(options.emulated_model->size()) / static_cast<double>(model.size());
}

std::vector<Bucket> split_into_buckets(const ExchangeOptions& options, const Layout& layout) {
  constexpr std::size_t kMaxBuckets = 32;      // a channel has at most 64 slots, and a bucket may need two
  constexpr std::size_t kMaxAutoBuckets = 64;  // before automatic merging
  if (options.overlap != Overlap::layerwise) return split_layout(layout, layout.size(), 1);
  if (options.bucket_mib == 0) return split_layout(layout, 1, kMaxAutoBuckets);
  const double elements = options.bucket_mib * (1 << 20) / sizeof(float) / emulated_scale(options, layout);
  return split_layout(layout, static_cast<std::size_t>(elements), kMaxBuckets);
}

std::size_t max_concurrent_exchanges(const ExchangeOptions& options, std::size_t buckets) {
  constexpr std::size_t kMaxAutoExchanges = 16;  // each exchange needs transport buffers
  const bool tunes_buckets = options.overlap == Overlap::layerwise && options.bucket_mib == 0;
  return tunes_buckets ? kMaxAutoExchanges : buckets;
}

MixerSetup common_setup(const ExchangeOptions& options, const Topology& topology) {
  return {.peers = topology.peer_count(),
          .topology = &topology,
          .options = options.mixing.options,
          .verify_replicas = options.mixing.verify_replicas,
          .edge_replicas = options.mixing.verify_replicas,
          .elastic = options.membership.mode == MembershipMode::elastic && !is_elastic_all_reduce(options),
          .shares_hosts = options.network.shares_hosts,
          .max_open_rounds = max_open_rounds(options),
          .backup_workers = options.synchronization.backup_workers,
          .seed = options.seeds.exchange,
          .compression = options.compression,
          .outer = options.outer,
          .trainer_waits =
              options.overlap != Overlap::delayed && options.mixing.order == MixingOrder::adapt_then_combine};
}

TrafficPlan traffic(const ExchangeOptions& options, const Topology& topology) {
  const Algorithm* algorithm = find_algorithm(options.algorithm);
  return algorithm ? algorithm->traffic(common_setup(options, topology)) : TrafficPlan{};
}

MixerSetup mixer_setup(const ExchangeOptions& options, PeerId self, const Topology& topology,
                       const Compressor& compressor, const Layout& layout, std::size_t bucket) {
  MixerSetup setup = common_setup(options, topology);
  setup.self = self;
  setup.layout = &layout;
  setup.compressor = &compressor;
  if (bucket > 0) setup.seed = mix_seed(setup.seed, bucket);
  if (const Algorithm* algorithm = find_algorithm(options.algorithm))
    for (const AlgorithmOption& option : algorithm->options)
      if (option.automatic) setup.options.emplace(option.name, option.number(setup));
  return setup;
}

Result<std::unique_ptr<Compressor>> compose_codec(const ExchangeOptions& options, bool device) {
  const auto make = [device](const CompressionOptions& stage) {
    return device ? make_device_compressor(stage) : make_compressor(stage);
  };
  CompressionOptions codec = options.compression;
  const Algorithm* algorithm = find_algorithm(options.algorithm);
  if (algorithm && algorithm->unbiased_codec && codec.codec == CodecId::qsgd) codec.unbiased = true;
  if (options.ratio_warmup == 0) return make(codec);
  return RatioWarmup::make(options.compression, options.ratio_warmup, make,
                           device ? MemoryKind::cuda : MemoryKind::host);
}

Result<std::unique_ptr<Mixer>> compose_mixer(const ExchangeOptions& options, const MixerSetup& setup) {
  GOSSAMER_TRY_ASSIGN(auto mixer, make_mixer(options.algorithm, setup));
  if (find_algorithm(options.algorithm)->own_outer_optimizer) return mixer;
  if (const auto* const codec = dynamic_cast<const RatioWarmup*>(setup.compressor))
    mixer = with_ratio_warmup(std::move(mixer), *codec);
  const std::uint32_t every = options.synchronization.average_every;
  if (every == 0) {
    if (options.outer.active()) return with_outer_optimizer(std::move(mixer), setup);
    return mixer;
  }
  MixerSetup uncompressed = setup;
  uncompressed.compressor = nullptr;
  const Algorithm reduction =
      averages_on_ring(options, setup.peers) ? all_reduce_algorithm() : halving_doubling_algorithm();
  GOSSAMER_TRY_ASSIGN(auto average, reduction.make(uncompressed));
  if (options.outer.active() || !setup.trainer_waits)
    average = with_outer_optimizer(std::move(average), setup);
  return with_periodic_average(std::move(mixer), std::move(average), every);
}

double max_lr_scale(const ExchangeOptions& options, std::size_t peers) {
  const Algorithm* algorithm = find_algorithm(options.algorithm);
  const bool own_batch = algorithm != nullptr && algorithm->exchanges == Exchanges::model;
  if (!own_batch || options.outer.active()) return 1;
  return std::sqrt(static_cast<double>(peers));
}

bool averages_gradients(const ExchangeOptions& options) {
  const Algorithm& algorithm = *find_algorithm(options.algorithm);
  return algorithm.exchanges == Exchanges::gradient && algorithm.state_vectors == 0 &&
         options.overlap != Overlap::delayed &&
         (options.compression.codec == CodecId::none || algorithm.propagates_overflow);
}

bool supports_backward_overlap(const ExchangeOptions& options) {
  return options.algorithm == all_reduce_algorithm().name && options.compression.codec == CodecId::none &&
         options.synchronization.mode == Synchronization::sync &&
         options.synchronization.backup_workers == 0 && options.membership.mode == MembershipMode::fixed;
}

bool is_elastic_all_reduce(const ExchangeOptions& options) {
  return options.membership.mode == MembershipMode::elastic &&
         options.algorithm == all_reduce_algorithm().name;
}

bool is_custom(const ExchangeOptions& options) { return options.algorithm == kCustomAlgorithm; }

// Averaged gradients and the steps of an outer optimizer would never bring different models together.
bool needs_common_start(const ExchangeOptions& options) {
  const Algorithm& algorithm = *find_algorithm(options.algorithm);
  const bool averages_late =
      options.synchronization.average_every > 0 &&
      (options.overlap == Overlap::delayed || options.mixing.order == MixingOrder::combine_then_adapt);
  return algorithm.needs_common_start || algorithm.exchanges == Exchanges::gradient ||
         options.synchronization.exact_steps > 0 || options.outer.active() || averages_late;
}

bool supports_segments(const ExchangeOptions& options) {
  const Algorithm* const algorithm = find_algorithm(options.algorithm);
  if (!algorithm) return false;
  if ((algorithm->state_vectors > 0 || algorithm->graph_state_vectors) && !algorithm->reads_segments)
    return false;
  if (options.overlap == Overlap::layerwise && options.bucket_mib == 0)
    return false;  // fuses adjacent memory
  const bool late =
      options.overlap == Overlap::delayed || options.mixing.order == MixingOrder::combine_then_adapt;
  const bool replaces =
      algorithm->exchanges == Exchanges::gradient || options.synchronization.average_every > 0;
  return !options.outer.active() && !(late && replaces);
}

}  // namespace gossamer
