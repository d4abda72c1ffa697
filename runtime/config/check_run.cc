#include "runtime/config/check_run.h"

#include <fmt/format.h>
#include <algorithm>
#include <cmath>
#include <vector>

#include "gossip/algorithms.h"
#include "runtime/config/check_graph.h"
#include "runtime/config/composition.h"
#include "topologies/topology_spec.h"

namespace gossamer {
namespace {

Result<> check_synchronization(const ExchangeOptions& run, const MixerTraits& traits) {
  const auto reject = [&](std::string_view key, std::string_view reason, std::string_view remedy) {
    return fail(Errc::invalid_argument,
                fmt::format("cannot use {} with {}: {}; {}", key, run.algorithm, reason, remedy));
  };
  const bool gradients = traits.exchanges == Exchanges::gradient;
  if (traits.asynchronous != (run.synchronization.mode == Synchronization::async)) {
    if (traits.asynchronous)
      return reject("synchronization.mode: " + std::string(name(run.synchronization.mode)),
                    "the algorithm is asynchronous and has no common rounds",
                    "use synchronization: {mode: async}");
    return reject(
        "synchronization.mode: async", "the algorithm needs all neighbours' updates in each round",
        "use algorithm: ad-psgd, or parameter-server-async on a star, or synchronization: {mode: sync}");
  }
  if (run.synchronization.mode == Synchronization::stale && gradients)
    return reject("synchronization.mode: stale",
                  "the optimizer needs the averaged gradient of the current step",
                  "use overlap: delayed, which applies gradients one step late");
  if (gradients && run.synchronization.local_steps > 1)
    return reject("synchronization.local_steps", "gradients are exchanged at every step",
                  "use d-psgd on a complete graph for local SGD");
  const std::string overlap = fmt::format("overlap: {}", name(run.overlap));
  if (run.overlap != Overlap::none && run.synchronization.mode != Synchronization::sync)
    return reject(overlap,
                  fmt::format("synchronization.mode: {} already overlaps communication with computation",
                              name(run.synchronization.mode)),
                  "remove one of the two settings");
  if (run.overlap == Overlap::backward && !supports_backward_overlap(run))
    return reject(overlap, "it requires all-reduce without a codec or backup workers, and fixed membership",
                  gradients ? "use overlap: layerwise or delayed" : "use overlap: delayed");
  const Algorithm* algorithm = find_algorithm(run.algorithm);
  if (run.overlap == Overlap::delayed && !gradients && algorithm && algorithm->own_momentum)
    return reject(overlap, "each step needs the completed exchange of the previous step",
                  "use overlap: none or layerwise");
  if (run.overlap == Overlap::layerwise && algorithm && algorithm->needs_full_vector)
    return reject(overlap, "the algorithm compares whole models, not individual buckets",
                  "use overlap: delayed");
  if (run.overlap == Overlap::layerwise && run.bucket_mib == 0) {
    if (run.membership.mode == MembershipMode::elastic)
      return reject("bucket_mib: auto",
                    "peers that join later miss the measurement that determines the buckets",
                    "use a fixed bucket size or membership.mode: fixed");
    if (run.synchronization.backup_workers > 0)
      return reject("bucket_mib: auto and synchronization.backup_workers",
                    "late payloads could arrive with an outdated bucket layout", "use a fixed bucket size");
  }
  if (run.priority_scheduling && run.bucket_mib == 0)
    return reject(
        "priority_scheduling and bucket_mib: auto",
        "automatic bucketing optimizes for the last exchange, but priority scheduling depends on the first",
        "use a fixed bucket size");
  if (run.priority_scheduling && run.membership.mode == MembershipMode::elastic)
    return reject("priority_scheduling", "a joining peer could receive a partially updated model",
                  "use membership.mode: fixed");
  if (run.overlap == Overlap::layerwise && run.mixing.order == MixingOrder::combine_then_adapt)
    return reject(overlap + " and mixing.order: combine-then-adapt",
                  "the model is sent before its gradient is computed", "use overlap: delayed");
  if (run.mixing.order == MixingOrder::combine_then_adapt &&
      (gradients || run.synchronization.mode != Synchronization::sync))
    return reject("mixing.order: combine-then-adapt", "the order only applies to synchronous model exchanges",
                  "use adapt-then-combine");
  return {};
}

// Checks the settings that wrap the mixer: local steps, compression warm-up, outer optimizer and periodic
// averaging.
Result<> check_wrappers(const ExchangeOptions& run, const MixerTraits& traits) {
  const auto reject = [&](std::string_view key, std::string_view reason, std::string_view remedy) {
    return fail(Errc::invalid_argument,
                fmt::format("cannot use {} with {}: {}; {}", key, run.algorithm, reason, remedy));
  };
  const Algorithm* algorithm = find_algorithm(run.algorithm);
  const SynchronizationOptions& synchronization = run.synchronization;
  const bool gradients = traits.exchanges == Exchanges::gradient;
  if (synchronization.local_steps == 1 &&
      (synchronization.mixing_steps > 1 || synchronization.local_sgd_start_step > 0))
    return reject(synchronization.mixing_steps > 1 ? "synchronization.mixing_steps"
                                                   : "synchronization.local_sgd_start_step",
                  "every step already ends with an exchange", "use synchronization.local_steps > 1");
  if (gradients && synchronization.exact_steps > 0)
    return reject("exact_steps", "the algorithm averages gradients in every step", "remove it");
  if (synchronization.local_sgd_start_step > 0 &&
      synchronization.local_sgd_start_step <= synchronization.exact_steps)
    return reject("synchronization.local_sgd_start_step",
                  fmt::format("the first {} steps average gradients", synchronization.exact_steps),
                  "use a later step, or lower exact_steps");
  if (run.outer.nesterov && run.outer.momentum == 0)
    return reject("outer.nesterov", "the outer momentum is 0",
                  "use outer.momentum > 0 or outer.nesterov: false");
  if (run.ratio_warmup > 0 && synchronization.mode != Synchronization::sync)
    return reject("compression.warmup", "both ends of an edge must be in the same round",
                  "use synchronization: {mode: sync}");
  for (const std::string_view key : {"outer", "synchronization.average_every"}) {
    if (key == "outer" ? !run.outer.active() : synchronization.average_every == 0) continue;
    if (gradients)
      return reject(key, "the algorithm averages gradients, so all models are already identical",
                    "use algorithm: d-psgd with synchronization.local_steps");
    if (synchronization.mode != Synchronization::sync)
      return reject(key, "it requires synchronous rounds",
                    "use synchronization: {mode: sync} and a synchronous algorithm such as d-psgd");
  }
  if (run.outer.active() && algorithm && algorithm->own_momentum && synchronization.average_every == 0)
    return reject("outer", "the algorithm has its own update rule", "use algorithm: d-psgd");
  if (synchronization.average_every == 0) return {};
  if (run.membership.mode == MembershipMode::elastic)
    return reject("synchronization.average_every and membership.mode: elastic",
                  "an exact average needs all peers", "use membership.mode: fixed");
  if (algorithm && algorithm->shape == Shape::star)
    return reject("synchronization.average_every",
                  "the parameter server already averages all models in every round",
                  "use synchronization.local_steps");
  if (algorithm && !algorithm->keeps_mean)
    return reject(
        "synchronization.average_every",
        "the algorithm does not preserve the model average, so exact averaging would change its result",
        "use algorithm: d-psgd");
  return {};
}

Result<> check_fragments(const ExchangeOptions& run, const Algorithm& algorithm) {
  const auto reject = [](std::string reason) { return fail(Errc::invalid_argument, std::move(reason)); };
  const SynchronizationOptions& synchronization = run.synchronization;
  if (synchronization.fragments == 1) return {};
  if (!algorithm.own_outer_optimizer)
    return reject(
        fmt::format("{} does not support synchronization.fragments; use algorithm: diloco", run.algorithm));
  if (synchronization.fragments == 0 || synchronization.local_steps % synchronization.fragments != 0)
    return reject(
        fmt::format("synchronization.local_steps ({}) must be a multiple of synchronization.fragments ({})",
                    synchronization.local_steps, synchronization.fragments));
  if (run.overlap == Overlap::layerwise)
    return reject("cannot use synchronization.fragments with overlap: layerwise; use overlap: delayed");
  return {};
}

Result<> check_mixing(const ExchangeOptions& run, const MixerTraits& traits) {
  if (traits.hops > 1 && !supports_hops(run))
    return fail(Errc::invalid_argument,
                "mixing.hops requires synchronous rounds without backup workers or bucket_mib: auto; set "
                "mixing.hops: 1");
  if (const std::uint32_t blocking = run.mixing.blocking_hops; blocking > 0) {
    if (run.overlap != Overlap::delayed || blocking >= traits.hops)
      return fail(
          Errc::invalid_argument,
          fmt::format(
              "mixing.blocking_hops: {} requires overlap: delayed and more than {} mixing.hops; to wait "
              "for all hops, use overlap: none",
              blocking, blocking));
    if (!supports_blocking_hops(run))
      return fail(
          Errc::invalid_argument,
          "cannot use mixing.blocking_hops with outer, synchronization.average_every or mixing.order: "
          "combine-then-adapt, which apply to whole rounds; remove it");
  }
  if (run.mixing.lookahead && !supports_lookahead(run))
    return fail(Errc::invalid_argument,
                "mixing.lookahead requires an algorithm that supports it, overlap: delayed, and no blocking "
                "hops, local steps, outer optimizer or periodic average; remove it");
  if (run.mixing.optimizer_state_every == 0) return {};
  if (traits.exchanges == Exchanges::gradient)
    return fail(Errc::invalid_argument,
                fmt::format("cannot use mixing.optimizer_state_every with {}: the algorithm averages "
                            "gradients, so all optimizer states are already identical; remove it",
                            run.algorithm));
  if (run.synchronization.mode != Synchronization::sync)
    return fail(Errc::invalid_argument,
                "mixing.optimizer_state_every makes all peers wait for each other; remove it, or use "
                "synchronization: {mode: sync}");
  return {};
}

Result<> check_optimizer(const RunConfig& run) {
  const Algorithm* algorithm = find_algorithm(run.algorithm);
  const OptimizerOptions& optimizer = run.trainer.optimizer;
  if (optimizer.clip > 0 && run.overlap == Overlap::layerwise)
    return fail(Errc::invalid_argument,
                "cannot use trainer.optimizer.clip with overlap: layerwise: buckets are sent before the "
                "gradient norm is known; use overlap: delayed");
  if (run.overlap == Overlap::backward && !run.external_loop)
    return fail(Errc::invalid_argument,
                "overlap: backward is only for scripts; use overlap: layerwise with the built-in trainer");
  if (algorithm == nullptr || !algorithm->own_momentum ||
      (optimizer.name == "sgd" && optimizer.momentum == 0))
    return {};
  return fail(Errc::invalid_argument, fmt::format("algorithm {} has its own update rule and requires plain "
                                                  "SGD; use trainer.optimizer: {{name: sgd, momentum: 0}}",
                                                  run.algorithm));
}

Result<> check_adaptation(const RunConfig& run) {
  if (run.trainer.adapt_every == 0) return {};
  const Algorithm* algorithm = find_algorithm(run.algorithm);
  const auto reject = [](std::string_view reason) {
    return fail(Errc::invalid_argument, fmt::format("trainer.adapt_every: {}", reason));
  };
  if (algorithm && algorithm->exchanges == Exchanges::gradient)
    return reject("this algorithm exchanges gradients at every step; use algorithm: d-psgd");
  if (run.synchronization.fragments > 1)
    return reject("fragments need a constant number of local steps; use synchronization.fragments: 1");
  if (run.synchronization.local_steps == 1)
    return reject("there are no local steps to adapt; use synchronization.local_steps > 1");
  if (run.membership.mode == MembershipMode::elastic)
    return reject("joining peers need a constant number of local steps; use membership.mode: fixed");
  return {};
}

Result<> check_time(const RunConfig& run) {
  if (run.trainer.time == Duration::zero()) return {};
  const auto reject = [](std::string_view reason) {
    return fail(Errc::invalid_argument, fmt::format("trainer.time: {}", reason));
  };
  if (run.synchronization.mode != Synchronization::async)
    return reject(
        "synchronous peers must take the same number of steps; use trainer.steps, or synchronization.mode: "
        "async");
  if (run.trainer.adapt_every > 0)
    return reject(
        "trainer.adapt_every requires all peers to take the same number of steps; use trainer.steps");
  if (run.membership.mode == MembershipMode::elastic)
    return reject("joining peers do not know the start time of the run; use membership.mode: fixed");
  return {};
}

// Rejects options of other algorithms, and a codec for which an automatic option has no valid value.
Result<> check_algorithm_options(const ExchangeOptions& run, const Algorithm& algorithm,
                                 const MixerSetup& setup) {
  for (const auto& setting : run.mixing.options)
    if (!algorithm.find_option(setting.first))
      return fail(Errc::invalid_argument, fmt::format("mixing.{} does not apply to algorithm: {}; remove it",
                                                      setting.first, run.algorithm));
  for (const AlgorithmOption& option : algorithm.options)
    if (option.automatic && !run.mixing.options.contains(option.name) && !option.check(setup.options))
      return fail(
          Errc::invalid_argument,
          fmt::format("algorithm {} with codec {}: the compression error exceeds the signal, so no mixing.{} "
                      "converges; set compression.unbiased: false",
                      run.algorithm, name(run.compression.codec), option.name));
  return {};
}

// Whether the algorithm multiplies the models by the mixing matrices alone, without damping or exact
// averages.
// The damping of stale rounds only offsets their delay, so it does not count.
bool relies_on_weights(const ExchangeOptions& run, const Algorithm& algorithm, const MixerSetup& setup) {
  if (const AlgorithmOption* step = algorithm.find_option("step_size");
      step && algorithm.lossy_codecs && step->number(setup) < 1)
    return false;
  return algorithm.weights != Weights::any && run.synchronization.mode != Synchronization::async &&
         run.synchronization.average_every == 0;
}

}  // namespace

Result<> check_run(const RunConfig& run) {
  if (const auto fits = check_compatibility(run); !fits) return fail(run.name, fits.error());
  return {};
}

Result<> check_compatibility(const RunConfig& run) {
  GOSSAMER_TRY(check_optimizer(run));
  GOSSAMER_TRY(check_adaptation(run));
  GOSSAMER_TRY(check_time(run));
  return check_exchange(run);
}

Result<> check_exchange(const ExchangeOptions& run) {
  if (run.initial_peers() > run.topology.peers)
    return fail(Errc::invalid_argument,
                fmt::format("cannot start {} peers with membership.max_peers: {}; increase it",
                            run.initial_peers(), run.topology.peers));
  if (run.membership.max_peers > 0 && run.membership.max_peers != run.topology.peers)
    return fail(
        Errc::invalid_argument,
        fmt::format(
            "membership.max_peers is {}, but the topology has {} peers; define it for the maximum number",
            run.membership.max_peers, run.topology.peers));
  if (run.membership.min_peers > run.topology.peers)
    return fail(Errc::invalid_argument, fmt::format("membership.min_peers is {}, but the run has at most {} "
                                                    "peers; decrease it, or set membership.max_peers",
                                                    run.membership.min_peers, run.topology.peers));
  GOSSAMER_TRY_ASSIGN(const auto topology, make_topology(run.topology));
  GOSSAMER_TRY_ASSIGN(const auto compressor, make_compressor(run.compression));
  const Algorithm* algorithm = find_algorithm(run.algorithm);
  if (!algorithm) return fail(Errc::not_found, fmt::format("unknown algorithm '{}'", run.algorithm));
  const Layout typical = Layout::flat(4096);  // automatic options depend on the model's size
  const MixerSetup setup = mixer_setup(run, 0, *topology, *compressor, typical);
  GOSSAMER_TRY(check_fragments(run, *algorithm));
  GOSSAMER_TRY(check_algorithm_options(run, *algorithm, setup));
  GOSSAMER_TRY(check_mixing_weights(run, *topology));
  // Constructing a mixer, here for a one-element model, validates its peer's edges. Large graphs are only
  // checked for the first peers, to keep this under about a second.
  constexpr std::size_t kPeersMax = 4096, kEdgesMax = 4'000'000;
  const std::size_t checked =
      std::min({topology->peer_count(), kPeersMax, 1 + kEdgesMax / (1 + topology->at(0, 0).out.size())});
  const Layout layout = Layout::flat(1);
  for (PeerId self = 0; self < checked; ++self) {
    GOSSAMER_TRY_ASSIGN(const auto mixer,
                        make_mixer(run.algorithm, mixer_setup(run, self, *topology, *compressor, layout)));
    if (self > 0) continue;
    GOSSAMER_TRY(check_synchronization(run, mixer->traits()));
    GOSSAMER_TRY(check_wrappers(run, mixer->traits()));
    GOSSAMER_TRY(check_mixing(run, mixer->traits()));
    if (mixer->traits().uses_graph) GOSSAMER_TRY(check_connected(run, *topology));
  }
  return relies_on_weights(run, *algorithm, setup) ? check_reaches_consensus(*topology) : Result<>();
}

Result<> check_slices(const ExchangeOptions& run) {
  const auto reject = [&](std::string_view what, std::string_view reason, std::string_view remedy) {
    return fail(Errc::invalid_argument,
                fmt::format("cannot use {} with nodes as peers: {}; {}", what, reason, remedy));
  };
  const Algorithm* algorithm = find_algorithm(run.algorithm);
  if (algorithm && algorithm->needs_full_vector)
    return reject(run.algorithm,
                  "it needs the norm of the whole model, but each process exchanges only a slice",
                  "use d-psgd");
  if (algorithm && algorithm->needs_full_tensors)
    return reject(run.algorithm, "it compresses whole matrices, which slicing would split",
                  "use choco-sgd, whose codecs work on any vector");
  if (run.overlap == Overlap::layerwise)
    return reject("overlap: layerwise", "gradient slices are only available after the whole backward pass",
                  "use overlap: delayed");
  return {};
}

}  // namespace gossamer
