#include "runtime/config/check_run.h"

#include <fmt/format.h>

#include <algorithm>
#include <bit>
#include <string>
#include <utility>
#include <vector>

#include "gossip/algorithms.h"
#include "gossip/requirements.h"
#include "runtime/config/check_graph.h"
#include "runtime/config/composition.h"
#include "runtime/config/placement.h"
#include "runtime/config/presets.h"
#include "runtime/config/remedies.h"
#include "topologies/family.h"
#include "topologies/topology_spec.h"

namespace gossamer {
namespace {

Remedy use_algorithm(std::string_view algorithm) { return set_key("algorithm", algorithm); }
Remedy use_overlap(Overlap overlap) { return set_key("overlap", name(overlap)); }
Remedy use_mode(Synchronization mode) { return set_key("synchronization.mode", name(mode)); }
Remedy use_fixed_membership() { return set_key("membership.mode", name(MembershipMode::fixed)); }
Remedy use_fixed_buckets() { return set_key("bucket_mib", fmt::to_string(ExchangeOptions().bucket_mib)); }
Remedy use_local_steps(std::uint32_t steps) {
  return set_key("synchronization.local_steps", std::to_string(steps));
}

// The remedies for a rejected overlap mode. Those that the run does not support either are filtered out
// later.
std::vector<Remedy> other_overlaps(const ExchangeOptions& run) {
  std::vector<Remedy> remedies;
  for (const Overlap overlap : {Overlap::delayed, Overlap::layerwise, Overlap::none}) {
    if (overlap != run.overlap) remedies.push_back(use_overlap(overlap));
  }
  return remedies;
}

Conflict cannot_use(std::string_view setting, std::string_view other, std::string_view reason,
                    std::vector<Remedy> remedies) {
  return {fmt::format("cannot use {} with {}: {}", setting, other, reason), std::move(remedies)};
}

// For a value that is invalid by itself.
Conflict invalid_value(const Error& error) { return {.reason = error.message, .code = error.code}; }

bool has_elastic_membership(const ExchangeOptions& run) {
  return run.membership.mode == MembershipMode::elastic;
}
bool has_synchronous_rounds(const ExchangeOptions& run) {
  return run.synchronization.mode == Synchronization::sync;
}

// Rules for every front end.

std::optional<Conflict> peer_count_conflict(const ExchangeOptions& run) {
  const MembershipOptions& membership = run.membership;
  const std::size_t capacity = run.topology.peers;
  if (run.initial_peers() > capacity)
    return Conflict{
        fmt::format("cannot start {} peers with membership.max_peers: {}", run.initial_peers(), capacity),
        {set_key("membership.max_peers", std::to_string(run.initial_peers()))}};
  if (membership.max_peers > 0 && membership.max_peers != capacity)
    return Conflict{fmt::format("membership.max_peers is {}, but the topology has {} peers",
                                membership.max_peers, capacity),
                    {set_key("membership.max_peers", std::to_string(capacity))},
                    "define it for the maximum number"};
  if (membership.min_peers > capacity)
    return Conflict{fmt::format("membership.min_peers is {}, but the run has at most {} peers",
                                membership.min_peers, capacity),
                    {set_key("membership.min_peers", std::to_string(capacity)),
                     set_key("membership.max_peers", std::to_string(membership.min_peers)),
                     remove_key("membership.min_peers")}};
  return std::nullopt;
}

std::optional<Conflict> transport_conflict(const TransportOptions& transport) {
  if (transport.ucx_tls.empty() || transport.provider.empty()) return std::nullopt;
  return Conflict{"transport.ucx_tls selects UCX, but transport.provider selects libfabric",
                  {remove_key("transport.ucx_tls"), remove_key("transport.provider")}};
}

std::optional<Conflict> balance_conflict(const ExchangeOptions& run) {
  if (!run.balance.enabled()) return std::nullopt;
  const Remedy turn_off = set_key("balance", "off");
  const auto wrong_length = [&](std::size_t length) {
    return Conflict{fmt::format("balance lists {} peers, but the run has {}", length, run.topology.peers),
                    {set_key("balance", "auto"), turn_off},
                    "give each rank one entry"};
  };
  if (!run.balance.proportions.empty() && run.topology.regular_peers() < run.topology.peers)
    return Conflict{"fixed shares would leave out the data of the ranks that are kept for later machines",
                    {set_key("balance", "auto"), remove_key("membership.max_peers")}};
  if (const std::size_t length = run.balance.proportions.size(); length > 0 && length != run.topology.peers)
    return wrong_length(length);
  for (const ReplayedShares& entry : run.balance.replayed)
    if (entry.counts.size() != run.topology.peers) return wrong_length(entry.counts.size());

  if (!has_synchronous_rounds(run) || run.synchronization.backup_workers > 0)
    return Conflict{"balance needs peers that take each step together, but these go ahead of slower ones",
                    {turn_off, use_algorithm("auto"), remove_key("synchronization.backup_workers")}};
  if (run.outer.active())
    return cannot_use("balance", "an outer optimizer", "it would not weigh the peers' updates",
                      {turn_off, remove_key("outer"), use_algorithm("auto")});
  if (run.tuned || run.algorithm == "all-reduce") return std::nullopt;
  return Conflict{
      fmt::format(
          "balance needs the default algorithm, a tuned preset or all-reduce, but this run uses {} as "
          "published",
          run.algorithm),
      {set_key("preset", "tuned"), use_algorithm("auto"), turn_off}};
}

std::optional<Conflict> topology_function_conflict(const ExchangeOptions& run) {
  if (std::ranges::count(run.topology.schedule, kFunctionFamily, &GraphSpec::family) == 0)
    return std::nullopt;
  if (has_elastic_membership(run))
    return Conflict{"a topology function is not supported in an elastic run", {use_fixed_membership()}};
  return std::nullopt;
}

std::optional<Conflict> gossip_fragments_conflict(const ExchangeOptions& run) {
  constexpr std::string_view kKey = "synchronization.fragments";
  constexpr std::uint32_t kMax = FragmentSchedule::kMaxGradualCount;
  // A single peer exchanges nothing, so it does not look ahead. It may still run the script of a larger job.
  const bool is_alone =
      run.topology.peers == 1 && run.synchronization.local_steps == 1 && run.overlap == Overlap::none;
  if (const std::string_view obstacle = obstacle_to_gossip_fragments(run); !obstacle.empty() && !is_alone)
    return Conflict{fmt::format("{} supports {} only {}", run.algorithm, kKey, obstacle), {remove_key(kKey)}};
  const std::uint32_t fragments = run.synchronization.fragments;
  const std::uint32_t supported = std::bit_floor(std::min(fragments, kMax));
  if (fragments == supported) return std::nullopt;
  return Conflict{fmt::format("with {}, {} must be a power of two up to {}, got {}", run.algorithm, kKey,
                              kMax, fragments),
                  {set_key(kKey, std::to_string(supported))}};
}

std::optional<Conflict> fragments_conflict(const ExchangeOptions& run, const Algorithm& algorithm) {
  constexpr std::string_view kKey = "synchronization.fragments";
  const std::uint32_t fragments = run.synchronization.fragments;
  const std::uint32_t local_steps = run.synchronization.local_steps;
  if (fragments == 1) return std::nullopt;
  if (fragments == 0) return Conflict{"synchronization.fragments must be at least 1", {remove_key(kKey)}};
  if (algorithm.tuned) return gossip_fragments_conflict(run);
  if (!algorithm.own_outer_optimizer)
    return Conflict{fmt::format("{} does not support {}", run.algorithm, kKey),
                    {use_algorithm("diloco"), remove_key(kKey)}};
  if (local_steps % fragments != 0) {
    const std::uint32_t next_multiple = (local_steps / fragments + 1) * fragments;
    return Conflict{fmt::format("synchronization.local_steps ({}) must be a multiple of {} ({})", local_steps,
                                kKey, fragments),
                    {use_local_steps(next_multiple), remove_key(kKey)}};
  }
  if (run.overlap == Overlap::layerwise)
    return cannot_use(kKey, "overlap: layerwise", "both divide the model into parts", other_overlaps(run));
  return std::nullopt;
}

// Rejects options of other algorithms, and a codec for which an automatic option has no valid value.
std::optional<Conflict> algorithm_options_conflict(const ExchangeOptions& run, const Algorithm& algorithm,
                                                   const MixerSetup& setup) {
  for (const auto& [option, value] : run.mixing.options) {
    if (algorithm.find_option(option)) continue;
    return Conflict{fmt::format("mixing.{} does not apply to algorithm: {}", option, run.algorithm),
                    {remove_key("mixing." + option)}};
  }
  for (const AlgorithmOption& option : algorithm.options) {
    const bool is_derived = option.automatic && !run.mixing.options.contains(option.name);
    if (!is_derived || option.check(setup.options)) continue;
    return Conflict{fmt::format("algorithm {} with codec {}: the compression error exceeds the signal, so no "
                                "mixing.{} converges",
                                run.algorithm, name(run.compression.codec), option.name),
                    {set_key("compression.unbiased", "false"), remove_key("compression")}};
  }
  return std::nullopt;
}

std::optional<Conflict> synchronization_conflict(const ExchangeOptions& run, const MixerTraits& traits) {
  const Synchronization mode = run.synchronization.mode;
  const std::string setting = fmt::format("synchronization.mode: {}", name(mode));
  if (traits.asynchronous && mode != Synchronization::async)
    return cannot_use(setting, run.algorithm, "the algorithm is asynchronous and has no common rounds",
                      {use_mode(Synchronization::async), use_algorithm("d-psgd")});
  if (!traits.asynchronous && !is_custom(run) && mode == Synchronization::async)
    // The user may not have named the algorithm, so the message does not either.
    return Conflict{
        setting + " requires an asynchronous algorithm",
        {use_algorithm("ad-psgd"), use_algorithm("parameter-server-async"), use_mode(Synchronization::sync)}};
  if (traits.exchanges != Exchanges::gradient) return std::nullopt;

  if (mode == Synchronization::stale)
    return cannot_use(setting, run.algorithm, "the optimizer needs the averaged gradient of the current step",
                      {use_mode(Synchronization::sync)});
  if (run.synchronization.local_steps > 1) {
    const Remedy local_sgd = {KeyChange{"algorithm", "d-psgd"}, KeyChange{"topology.family", "complete"}};
    return cannot_use("synchronization.local_steps", run.algorithm, "gradients are exchanged at every step",
                      {use_local_steps(1), local_sgd});
  }
  return std::nullopt;
}

std::optional<Conflict> overlap_conflict(const ExchangeOptions& run, const Algorithm& algorithm,
                                         const MixerTraits& traits) {
  if (run.overlap == Overlap::none) return std::nullopt;
  const std::string setting = fmt::format("overlap: {}", name(run.overlap));
  if (!has_synchronous_rounds(run))
    return cannot_use(setting, run.algorithm,
                      fmt::format("synchronization.mode: {} already overlaps communication with computation",
                                  name(run.synchronization.mode)),
                      {use_overlap(Overlap::none), use_mode(Synchronization::sync)});
  if (run.overlap == Overlap::backward && !supports_backward_overlap(run))
    return cannot_use(setting, run.algorithm,
                      "it requires all-reduce without a codec or backup workers, and fixed membership",
                      other_overlaps(run));
  if (run.overlap == Overlap::delayed && traits.exchanges != Exchanges::gradient && algorithm.own_momentum)
    return cannot_use(setting, run.algorithm, "each step needs the completed exchange of the previous step",
                      other_overlaps(run));
  if (run.overlap == Overlap::layerwise && algorithm.needs_full_vector)
    return cannot_use(setting, run.algorithm, "the algorithm compares whole models, not individual buckets",
                      other_overlaps(run));
  return std::nullopt;
}

std::optional<Conflict> elastic_all_reduce_conflict(const ExchangeOptions& run) {
  if (!is_elastic_all_reduce(run)) return std::nullopt;
  constexpr std::string_view kRun = "all-reduce with membership.mode: elastic";
  if (run.overlap != Overlap::none)
    return cannot_use(fmt::format("overlap: {}", name(run.overlap)), kRun,
                      "each gradient is checked as a whole, and averaged within its step",
                      {use_overlap(Overlap::none), use_fixed_membership()});
  if (run.compression.codec != CodecId::none)
    return cannot_use("compression", kRun, "its gradients travel in their own type",
                      {set_key("compression.codec", "none"), use_fixed_membership()});
  return std::nullopt;
}

std::optional<Conflict> buckets_conflict(const ExchangeOptions& run) {
  const bool tunes_buckets = run.bucket_mib == 0;
  if (run.overlap == Overlap::layerwise && tunes_buckets) {
    if (has_elastic_membership(run))
      return cannot_use("bucket_mib: auto", "membership.mode: elastic",
                        "peers that join later miss the measurement that determines the buckets",
                        {use_fixed_buckets(), use_fixed_membership()});
    if (run.synchronization.backup_workers > 0)
      return cannot_use("bucket_mib: auto", "synchronization.backup_workers",
                        "late payloads could arrive with an outdated bucket layout", {use_fixed_buckets()});
  }
  if (run.priority_scheduling && tunes_buckets)
    return cannot_use(
        "priority_scheduling", "bucket_mib: auto",
        "automatic bucketing optimizes for the last exchange, but priority scheduling depends on the first",
        {use_fixed_buckets(), remove_key("priority_scheduling")});
  if (run.priority_scheduling && has_elastic_membership(run))
    return cannot_use("priority_scheduling", "membership.mode: elastic",
                      "a joining peer could receive a partially updated model",
                      {use_fixed_membership(), remove_key("priority_scheduling")});
  return std::nullopt;
}

std::optional<Conflict> mixing_order_conflict(const ExchangeOptions& run, const MixerTraits& traits) {
  if (run.mixing.order != MixingOrder::combine_then_adapt) return std::nullopt;
  constexpr std::string_view kSetting = "mixing.order: combine-then-adapt";
  const Remedy default_order = set_key("mixing.order", name(MixingOrder::adapt_then_combine));
  if (run.overlap == Overlap::layerwise)
    return cannot_use(kSetting, "overlap: layerwise", "the model is sent before its gradient is computed",
                      {use_overlap(Overlap::delayed), default_order});
  if (traits.exchanges == Exchanges::gradient || !has_synchronous_rounds(run))
    return cannot_use(kSetting, run.algorithm, "the order only applies to synchronous model exchanges",
                      {default_order});
  return std::nullopt;
}

// Checks the settings that decide which steps end with an exchange, and the compression warm-up.
std::optional<Conflict> schedule_conflict(const ExchangeOptions& run, const MixerTraits& traits) {
  constexpr std::string_view kMixingSteps = "synchronization.mixing_steps";
  constexpr std::string_view kStartStep = "synchronization.local_sgd_start_step";
  const SynchronizationOptions& schedule = run.synchronization;
  const bool has_start_step = schedule.local_sgd_start_step > 0;
  if (schedule.local_steps == 1 && (schedule.mixing_steps > 1 || has_start_step)) {
    const std::string_view key = schedule.mixing_steps > 1 ? kMixingSteps : kStartStep;
    return cannot_use(key, "synchronization.local_steps: 1", "every step already ends with an exchange",
                      {remove_key(key), use_local_steps(2)});
  }
  if (traits.exchanges == Exchanges::gradient && schedule.exact_steps > 0)
    return cannot_use("exact_steps", run.algorithm, "the algorithm averages gradients in every step",
                      {remove_key("exact_steps")});
  if (has_start_step && schedule.local_sgd_start_step <= schedule.exact_steps)
    return cannot_use(kStartStep, run.algorithm,
                      fmt::format("the first {} steps average gradients", schedule.exact_steps),
                      {set_key(kStartStep, std::to_string(schedule.exact_steps + 1)),
                       set_key("exact_steps", std::to_string(schedule.local_sgd_start_step - 1))});
  if (run.ratio_warmup > 0 && !has_synchronous_rounds(run))
    return cannot_use("compression.warmup", run.algorithm, "both ends of an edge must be in the same round",
                      {remove_key("compression.warmup"), use_mode(Synchronization::sync)});
  return std::nullopt;
}

// The outer optimizer and the periodic average, which `key` names, both act on synchronous rounds of models.
std::optional<Conflict> model_rounds_conflict(std::string_view key, const ExchangeOptions& run,
                                              const MixerTraits& traits) {
  if (traits.exchanges == Exchanges::gradient)
    return cannot_use(key, run.algorithm,
                      "the algorithm averages gradients, so all models are already identical",
                      {remove_key(key), use_algorithm("d-psgd")});
  if (!has_synchronous_rounds(run))
    return cannot_use(key, run.algorithm, "it requires synchronous rounds",
                      {remove_key(key), use_mode(Synchronization::sync), use_algorithm("d-psgd")});
  return std::nullopt;
}

std::optional<Conflict> outer_optimizer_conflict(const ExchangeOptions& run, const Algorithm& algorithm,
                                                 const MixerTraits& traits) {
  if (run.outer.nesterov && run.outer.momentum == 0)
    return cannot_use("outer.nesterov", run.algorithm, "the outer momentum is 0",
                      {set_key("outer.nesterov", "false"), set_key("outer.momentum", "0.9")});
  if (!run.outer.active()) return std::nullopt;
  if (auto conflict = model_rounds_conflict("outer", run, traits)) return conflict;
  if (algorithm.own_momentum && run.synchronization.average_every == 0)
    return cannot_use("outer", run.algorithm, "the algorithm has its own update rule",
                      {remove_key("outer"), use_algorithm("d-psgd")});
  return std::nullopt;
}

std::optional<Conflict> periodic_average_conflict(const ExchangeOptions& run, const Algorithm& algorithm,
                                                  const MixerTraits& traits) {
  constexpr std::string_view kKey = "synchronization.average_every";
  if (run.synchronization.average_every == 0) return std::nullopt;
  if (auto conflict = model_rounds_conflict(kKey, run, traits)) return conflict;
  if (has_elastic_membership(run))
    return cannot_use(kKey, "membership.mode: elastic", "an exact average needs all peers",
                      {remove_key(kKey), use_fixed_membership()});
  if (algorithm.shape == Shape::star)
    return cannot_use(kKey, run.algorithm, "the parameter server already averages all models in every round",
                      {remove_key(kKey)});
  if (!algorithm.keeps_mean)
    return cannot_use(
        kKey, run.algorithm,
        "the algorithm does not preserve the model average, so exact averaging would change its result",
        {remove_key(kKey), use_algorithm("d-psgd")});
  return std::nullopt;
}

std::optional<Conflict> hops_conflict(const ExchangeOptions& run, const MixerTraits& traits) {
  if (traits.hops > 1 && !supports_hops(run))
    return Conflict{"mixing.hops requires synchronous rounds without backup workers or bucket_mib: auto",
                    {set_key("mixing.hops", "1")}};
  const std::uint32_t blocking = run.mixing.blocking_hops;
  if (blocking > 0 && (run.overlap != Overlap::delayed || blocking >= traits.hops))
    return Conflict{
        fmt::format("mixing.blocking_hops: {0} requires overlap: delayed and more than {0} mixing.hops",
                    blocking),
        {use_overlap(Overlap::none), set_key("mixing.hops", std::to_string(blocking + 1))}};
  if (blocking > 0 && !supports_blocking_hops(run))
    return Conflict{
        "cannot use mixing.blocking_hops with outer, synchronization.average_every or mixing.order: "
        "combine-then-adapt, which apply to whole rounds",
        {remove_key("mixing.blocking_hops")}};
  if (run.mixing.lookahead && !supports_lookahead(run))
    return Conflict{
        "mixing.lookahead requires an algorithm that supports it, overlap: delayed, and no blocking "
        "hops, local steps, outer optimizer or periodic average",
        {remove_key("mixing.lookahead")}};
  return std::nullopt;
}

std::optional<Conflict> optimizer_state_conflict(const ExchangeOptions& run, const MixerTraits& traits) {
  constexpr std::string_view kKey = "mixing.optimizer_state_every";
  if (run.mixing.optimizer_state_every == 0) return std::nullopt;
  if (traits.exchanges == Exchanges::gradient)
    return cannot_use(kKey, run.algorithm,
                      "the algorithm averages gradients, so all optimizer states are already identical",
                      {remove_key(kKey)});
  if (!has_synchronous_rounds(run))
    return Conflict{"mixing.optimizer_state_every makes all peers wait for each other",
                    {remove_key(kKey), use_mode(Synchronization::sync)}};
  return std::nullopt;
}

// A script that mixes the models itself has no rounds, so it would ignore the settings that shape them.
std::optional<Conflict> custom_rule_conflict(const ExchangeOptions& run) {
  if (!is_custom(run)) return std::nullopt;
  const SynchronizationOptions& schedule = run.synchronization;
  const std::pair<std::string_view, bool> settings[] = {
      {"compression", run.compression.codec != CodecId::none},
      {"overlap", run.overlap != Overlap::none},
      {"outer", run.outer.active()},
      {"mixing.order", run.mixing.order != MixingOrder::adapt_then_combine},
      {"synchronization.mode", schedule.mode == Synchronization::stale},
      {"synchronization.local_steps", schedule.local_steps > 1},
      {"synchronization.average_every", schedule.average_every > 0},
      {"synchronization.backup_workers", schedule.backup_workers > 0},
      {"synchronization.max_skips", schedule.max_skips != SynchronizationOptions().max_skips}};
  for (const auto& [key, is_set] : settings) {
    if (!is_set) continue;
    return cannot_use(fmt::format("this value of {}", key), "algorithm: custom",
                      "it applies to the built-in mixing, which the script replaces", {remove_key(key)});
  }
  return std::nullopt;
}

// Applies the rules that depend on how the algorithm's mixer behaves with these settings.
std::optional<Conflict> mixer_conflict(const ExchangeOptions& run, const Algorithm& algorithm,
                                       const MixerTraits& traits) {
  if (auto conflict = synchronization_conflict(run, traits)) return conflict;
  if (auto conflict = overlap_conflict(run, algorithm, traits)) return conflict;
  if (auto conflict = buckets_conflict(run)) return conflict;
  if (auto conflict = mixing_order_conflict(run, traits)) return conflict;
  if (auto conflict = elastic_all_reduce_conflict(run)) return conflict;
  if (auto conflict = schedule_conflict(run, traits)) return conflict;
  if (auto conflict = outer_optimizer_conflict(run, algorithm, traits)) return conflict;
  if (auto conflict = periodic_average_conflict(run, algorithm, traits)) return conflict;
  if (auto conflict = hops_conflict(run, traits)) return conflict;
  return optimizer_state_conflict(run, traits);
}

// Returns how many peers have their edges checked. The limits keep large graphs under about a second.
std::size_t peers_to_check(const Topology& topology) {
  constexpr std::size_t kMaxPeers = 4096;
  constexpr std::size_t kMaxEdges = 4'000'000;
  const std::size_t edges_per_peer = 1 + topology.at(0, 0).out.size();
  return std::min({topology.peer_count(), kMaxPeers, 1 + kMaxEdges / edges_per_peer});
}

// Whether only the mixing matrices bring the models together. A step size below 1 or an exact average also
// stops oscillation. The reduced step of stale rounds does not, because it only offsets their delay.
bool relies_on_weights(const ExchangeOptions& run, const Algorithm& algorithm, const MixerSetup& setup) {
  const AlgorithmOption* step_size = algorithm.find_option("step_size");
  if (step_size && algorithm.lossy_codecs && step_size->number(setup) < 1) return false;
  return algorithm.weights != Weights::any && run.synchronization.mode != Synchronization::async &&
         run.synchronization.average_every == 0;
}

std::optional<Conflict> exchange_conflict(const RunConfig& run) {
  if (auto conflict = peer_count_conflict(run)) return conflict;
  if (auto conflict = transport_conflict(run.transport)) return conflict;

  const auto built_topology = make_topology(run.topology);
  if (!built_topology) return invalid_value(built_topology.error());
  const Topology& topology = **built_topology;
  const auto built_compressor = make_compressor(run.compression);
  if (!built_compressor) return invalid_value(built_compressor.error());
  const Compressor& compressor = **built_compressor;
  const Algorithm* algorithm = find_algorithm(run.algorithm);
  if (!algorithm)
    return invalid_value({Errc::not_found, fmt::format("unknown algorithm '{}'", run.algorithm)});

  const Layout typical_model = Layout::flat(4096);  // automatic options depend on the model's size
  const MixerSetup typical_setup = mixer_setup(run, 0, topology, compressor, typical_model);
  if (auto conflict = custom_rule_conflict(run)) return conflict;
  if (auto conflict = balance_conflict(run)) return conflict;
  if (auto conflict = fragments_conflict(run, *algorithm)) return conflict;
  if (auto conflict = algorithm_options_conflict(run, *algorithm, typical_setup)) return conflict;
  if (auto conflict = mixing_weights_conflict(run, topology)) return conflict;

  const Layout smallest_model = Layout::flat(1);
  const std::size_t peers = peers_to_check(topology);
  for (PeerId self = 0; self < peers; ++self) {
    const MixerSetup setup = mixer_setup(run, self, topology, compressor, smallest_model);
    if (auto conflict = unmet_requirement(*algorithm, setup)) return conflict;
    const auto mixer = algorithm->make(setup);
    if (!mixer) return invalid_value(mixer.error());
    if (self > 0) continue;  // the remaining rules give the same result for all peers

    const MixerTraits traits = (*mixer)->traits();
    if (auto conflict = mixer_conflict(run, *algorithm, traits)) return conflict;
    if (!traits.uses_graph) continue;
    if (auto conflict = connectivity_conflict(run, topology)) return conflict;
  }
  if (auto conflict = topology_function_conflict(run)) return conflict;
  if (relies_on_weights(run, *algorithm, typical_setup)) return consensus_conflict(topology);
  return std::nullopt;
}

// Rules for the built-in trainer.

std::optional<Conflict> trainer_optimizer_conflict(const RunConfig& run, const Algorithm& algorithm) {
  const OptimizerOptions& optimizer = run.trainer.optimizer;
  if (optimizer.clip > 0 && run.overlap == Overlap::layerwise)
    return cannot_use("trainer.optimizer.clip", "overlap: layerwise",
                      "buckets are sent before the gradient norm is known", other_overlaps(run));
  if (!algorithm.own_momentum) return std::nullopt;

  Remedy plain_sgd;
  if (optimizer.name != "sgd") plain_sgd.push_back({"trainer.optimizer.name", "sgd"});
  if (optimizer.momentum != 0) plain_sgd.push_back({"trainer.optimizer.momentum", "0"});
  if (plain_sgd.empty()) return std::nullopt;
  if (optimizer.nesterov) plain_sgd.push_back({"trainer.optimizer.nesterov", "false"});
  return Conflict{fmt::format("algorithm {} has its own update rule and requires plain SGD", run.algorithm),
                  {plain_sgd}};
}

std::optional<Conflict> adaptation_conflict(const RunConfig& run, const Algorithm& algorithm) {
  if (run.trainer.adapt_every == 0) return std::nullopt;
  const auto conflict = [](std::string_view reason, Remedy remedy) {
    return Conflict{fmt::format("trainer.adapt_every: {}", reason),
                    {std::move(remedy), remove_key("trainer.adapt_every")}};
  };
  if (algorithm.exchanges == Exchanges::gradient)
    return conflict("this algorithm exchanges gradients at every step", use_algorithm("d-psgd"));
  if (run.synchronization.fragments > 1)
    return conflict("fragments need a constant number of local steps",
                    set_key("synchronization.fragments", "1"));
  if (run.synchronization.local_steps == 1)
    return conflict("there are no local steps to adapt", use_local_steps(2));
  if (has_elastic_membership(run))
    return conflict("joining peers need a constant number of local steps", use_fixed_membership());
  return std::nullopt;
}

std::optional<Conflict> time_limit_conflict(const RunConfig& run) {
  if (run.trainer.time == Duration::zero()) return std::nullopt;
  const auto conflict = [](std::string_view reason, Remedy remedy) {
    return Conflict{fmt::format("trainer.time: {}", reason), {remove_key("trainer.time"), std::move(remedy)}};
  };
  if (run.synchronization.mode != Synchronization::async)
    return conflict("synchronous peers must take the same number of steps (trainer.steps)",
                    use_algorithm("ad-psgd"));
  if (run.trainer.adapt_every > 0)
    return conflict("trainer.adapt_every requires all peers to take the same number of steps",
                    remove_key("trainer.adapt_every"));
  if (has_elastic_membership(run))
    return conflict("joining peers do not know the start time of the run", use_fixed_membership());
  return std::nullopt;
}

std::optional<Conflict> accumulation_conflict(const RunConfig& run) {
  constexpr std::string_view kKey = "trainer.gradient_accumulation_steps";
  const bool accumulates = run.trainer.gradient_accumulation_steps > 1;
  if (run.balance.enabled() && !accumulates)
    return Conflict{"balance cannot divide steps of one batch per peer",
                    {set_key(kKey, "8"), set_key("balance", "off")}};
  if (accumulates && run.overlap == Overlap::layerwise)
    return cannot_use(kKey, "overlap: layerwise", "the trainer sends the buckets of a single batch",
                      other_overlaps(run));
  return std::nullopt;
}

// Python's simulate() takes the number of peers as an argument.
std::optional<Conflict> simulated_spares_conflict(const RunConfig& run) {
  if (run.simulated && run.initial_peers() < run.topology.peers)
    return Conflict{
        fmt::format("membership.max_peers is {}, but {} peers are simulated", run.topology.peers,
                    run.initial_peers()),
        {remove_key("membership.max_peers")},
        fmt::format("simulate {} peers, and delay some with the fault `late_starts`", run.topology.peers)};
  return std::nullopt;
}

std::optional<Conflict> torch_task_conflict(const RunConfig& run) {
  if (run.trainer.task.kind != "pytorch") return std::nullopt;
  const auto needs_function = [](std::string_view setting, std::string_view reason,
                                 std::vector<Remedy> remedies) {
    Conflict conflict = cannot_use(setting, "a PyTorch task", reason, std::move(remedies));
    conflict.advice = "pass a training function instead of the task";
    return conflict;
  };
  if (is_custom(run))
    return needs_function("algorithm: custom", "it leaves the mixing to your code",
                          {use_algorithm("d-psgd")});
  if (run.overlap == Overlap::layerwise || run.overlap == Overlap::backward)
    return needs_function(run.overlap == Overlap::layerwise ? "overlap: layerwise" : "overlap: backward",
                          "it needs the backward pass layer by layer", other_overlaps(run));
  return simulated_spares_conflict(run);
}

std::optional<Conflict> trainer_conflict(const RunConfig& run, const Algorithm& algorithm) {
  if (auto conflict = torch_task_conflict(run)) return conflict;
  if (is_custom(run))
    return cannot_use("algorithm: custom", "the built-in trainer", "it leaves the mixing to a PyTorch script",
                      {use_algorithm("d-psgd")});
  if (run.overlap == Overlap::backward)
    return cannot_use("overlap: backward", "the built-in trainer", "it is only for scripts",
                      other_overlaps(run));
  if (auto conflict = trainer_optimizer_conflict(run, algorithm)) return conflict;
  if (auto conflict = adaptation_conflict(run, algorithm)) return conflict;
  if (auto conflict = accumulation_conflict(run)) return conflict;
  return time_limit_conflict(run);
}

// Rules for training scripts.

// If a node is one peer, each of its processes exchanges one slice of the model, independently of the others.
std::optional<Conflict> slices_conflict(const RunConfig& run, const Algorithm& algorithm) {
  constexpr std::string_view kNodes = "nodes as peers";
  if (algorithm.needs_full_vector)
    return cannot_use(run.algorithm, kNodes,
                      "it needs the norm of the whole model, but each process exchanges only a slice",
                      {use_algorithm("d-psgd")});
  if (algorithm.needs_full_tensors)
    return cannot_use(run.algorithm, kNodes, "it compresses whole matrices, which slicing would split",
                      {use_algorithm("choco-sgd"), use_algorithm("d-psgd")});
  if (run.overlap == Overlap::layerwise)
    return cannot_use("overlap: layerwise", kNodes,
                      "gradient slices are only available after the whole backward pass",
                      other_overlaps(run));
  if (has_elastic_membership(run) && run.script.api == ScriptApi::cpp)
    return cannot_use("membership.mode: elastic", kNodes, "only a PyTorch script can replace a node",
                      {use_fixed_membership()});
  return std::nullopt;
}

// A NumPy Session sees neither the script's optimizer nor its backward pass.
std::optional<Conflict> numpy_conflict(const RunConfig& run) {
  if (is_custom(run))
    return cannot_use("algorithm: custom", "a Session", "only the handle of join() can send values",
                      {use_algorithm("d-psgd")});
  if (run.balance.enabled())
    return Conflict{
        "balance needs the backward passes and the optimizer of join(), which a Session does not see",
        {set_key("balance", "off")}};
  if (run.mixing.optimizer_state_every > 0)
    return Conflict{
        "mixing.optimizer_state_every needs the optimizer of join(), whereas a Session leaves it to "
        "you to call average() on your state",
        {remove_key("mixing.optimizer_state_every")}};
  const double lr_scale = run.trainer.optimizer.lr_scale;
  const bool is_automatic = lr_scale == 0;
  if (!is_automatic && lr_scale != 1)
    return Conflict{
        "lr_scale needs the optimizer of join(), whereas a Session leaves it to you to scale your rate",
        {remove_key("lr_scale")}};
  if (run.overlap == Overlap::layerwise)
    return cannot_use("overlap: layerwise", "a Session", "it receives the whole gradient at once",
                      other_overlaps(run));
  return std::nullopt;
}

std::optional<Conflict> script_conflict(const RunConfig& run, const Algorithm& algorithm) {
  if (run.priority_scheduling)
    return Conflict{.reason =
                        "priority_scheduling is not supported in training scripts, whose optimizers update "
                        "all layers at once",
                    .remedies = {remove_key("priority_scheduling")},
                    .code = Errc::unsupported};
  if (run.script.nodes_as_peers) {
    if (auto conflict = slices_conflict(run, algorithm)) return conflict;
  }
  if (run.overlap == Overlap::layerwise && algorithm.exchanges != Exchanges::gradient)
    return Conflict{
        fmt::format(
            "overlap: layerwise sends gradients during the backward pass, but {} exchanges parameters",
            run.algorithm),
        other_overlaps(run)};
  if (auto conflict = simulated_spares_conflict(run)) return conflict;
  if (run.script.api == ScriptApi::numpy) return numpy_conflict(run);
  return std::nullopt;
}

// Every error of the validator is created here, so that none can recommend an untested remedy.
Failure explain_conflict(const RunConfig& run, Conflict conflict, ConflictFinder find) {
  conflict.remedies = accepted_remedies(run, conflict.remedies, find);
  return Failure(to_error(conflict));
}

RunConfig config_with_only(const ExchangeOptions& options) {
  RunConfig run;
  static_cast<ExchangeOptions&>(run) = options;
  run.external_loop = true;  // so that it needs no `trainer` section
  return run;
}

}  // namespace

std::optional<Conflict> find_conflict(const RunConfig& run) {
  // exchange_conflict() reports an unknown algorithm.
  if (const Algorithm* algorithm = find_algorithm(run.algorithm)) {
    const auto front_end_conflict = run.external_loop ? script_conflict : trainer_conflict;
    if (auto conflict = front_end_conflict(run, *algorithm)) return conflict;
  }
  return exchange_conflict(run);
}

Failure reject_run(const RunConfig& run, Conflict conflict) {
  return explain_conflict(run, std::move(conflict), find_conflict);
}

std::string recommend(const RunConfig& run, const std::string& advice,
                      const std::vector<Remedy>& candidates) {
  return describe_alternatives(advice, accepted_remedies(run, candidates, find_conflict));
}

Result<> check_compatibility(const RunConfig& run) {
  if (auto conflict = find_conflict(run)) return reject_run(run, *conflict);
  return {};
}

Result<> check_peer_count(std::size_t peers) {
  if (peers <= kRunPeersMax) return {};
  return fail(Errc::invalid_argument,
              fmt::format("a run may have at most {} peers, but this one has {}", kRunPeersMax, peers));
}

Result<> check_run(const RunConfig& run) {
  GOSSAMER_TRY(check_peer_count(run.topology.peers));
  const Result<> status = given_names(run.topology).apply(check_compatibility(run));
  if (!status) return fail(run.name, status.error());
  return {};
}

Result<> check_slices(const RunConfig& run) {
  const Algorithm* algorithm = find_algorithm(run.algorithm);
  if (!algorithm) return {};
  RunConfig grouped = run;
  grouped.script.nodes_as_peers = true;
  if (auto conflict = slices_conflict(grouped, *algorithm)) return reject_run(grouped, *conflict);
  return {};
}

Result<> check_exchange(const ExchangeOptions& options) {
  const RunConfig run = config_with_only(options);
  if (auto conflict = exchange_conflict(run)) return explain_conflict(run, *conflict, exchange_conflict);
  return {};
}

Result<> check_mixing_weights(const ExchangeOptions& options, const Topology& topology) {
  if (auto conflict = mixing_weights_conflict(options, topology))
    return explain_conflict(config_with_only(options), *conflict, exchange_conflict);
  return {};
}

}  // namespace gossamer
