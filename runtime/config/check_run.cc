#include "runtime/config/check_run.h"

#include <fmt/format.h>
#include <algorithm>
#include <cmath>
#include <numeric>
#include <vector>

#include "gossip/algorithms.h"
#include "runtime/config/composition.h"
#include "topologies/topology_spec.h"

namespace gossamer {
namespace {

Result<> check_synchronization(const ExchangeOptions& run, const MixerTraits& traits) {
  const auto reject = [&](std::string_view key, std::string_view why, std::string_view remedy) {
    return fail(Errc::invalid_argument, fmt::format("{} with {}: {}; {}", key, run.algorithm, why, remedy));
  };
  const bool gradients = traits.exchanges == Exchanges::gradient;
  if (traits.asynchronous != (run.synchronization.mode == Synchronization::async)) {
    if (traits.asynchronous)
      return reject("synchronization.mode: " + std::string(name(run.synchronization.mode)),
                    "its peers exchange whenever they like, and there are no rounds to wait for",
                    "use synchronization: {mode: async}");
    return reject("synchronization.mode: async", "its rounds need this round's neighbours",
                  "use algorithm: ad-psgd, or parameter-server-async on a star, or synchronization: {mode: sync}");
  }
  if (run.synchronization.mode == Synchronization::stale && gradients)
    return reject("synchronization.mode: stale", "the optimizer needs the average gradient of this very step",
                  "use overlap: delayed, which is one step late");
  if (gradients && run.synchronization.local_steps > 1)
    return reject("synchronization.local_steps", "gradients are exchanged at every step",
                  "use d-psgd on a complete graph for local SGD");
  const std::string overlap = fmt::format("overlap: {}", name(run.overlap));
  if (run.overlap != Overlap::none && run.synchronization.mode != Synchronization::sync)
    return reject(
        overlap,
        fmt::format("synchronization.mode: {} never waits for the exchange as it is", name(run.synchronization.mode)),
        "drop one of the two");
  const Algorithm* algorithm = find_algorithm(run.algorithm);
  if (run.overlap == Overlap::delayed && !gradients && algorithm && algorithm->own_momentum)
    return reject(
        overlap,
        "its next step needs the exchange of the last one, which would have come or not as the network likes",
        "use overlap: none or layerwise");
  if (run.overlap == Overlap::layerwise && algorithm && algorithm->needs_full_vector)
    return reject(overlap, "it compares whole models, which it does not have part by part",
                  "use overlap: delayed");
  if (run.overlap == Overlap::layerwise && run.bucket_mib == 0) {
    if (run.membership.mode == MembershipMode::elastic)
      return reject("bucket_mib: auto", "peers that come later have not measured with the others",
                    "use a number of MiB, or membership.mode: fixed");
    if (run.synchronization.backup_workers > 0)
      return reject("bucket_mib: auto and synchronization.backup_workers",
                    "late payloads would come in other parts than those that are exchanged now",
                    "use a number of MiB");
  }
  if (run.priority_scheduling && run.bucket_mib == 0)
    return reject("priority_scheduling and bucket_mib: auto",
                  "layers are merged so that the last exchange ends earliest, and here the first one counts",
                  "use a number of MiB");
  if (run.priority_scheduling && run.membership.mode == MembershipMode::elastic)
    return reject("priority_scheduling",
                  "a newcomer gets the model of a member between two steps, when it is not whole",
                  "use membership.mode: fixed");
  if (run.overlap == Overlap::layerwise && run.mixing.order == MixingOrder::combine_then_adapt)
    return reject(overlap + " and mixing.order: combine-then-adapt",
                  "the model leaves before its gradient is computed", "use overlap: delayed");
  if (run.mixing.order == MixingOrder::combine_then_adapt &&
      (gradients || run.synchronization.mode != Synchronization::sync))
    return reject("mixing.order: combine-then-adapt", "it orders a model's step and its bulk exchange",
                  "use adapt-then-combine");
  return {};
}

// What stands around the mixer: the outer optimizer and the exact averages.
Result<> check_around(const ExchangeOptions& run, const MixerTraits& traits) {
  const auto reject = [&](std::string_view key, std::string_view why, std::string_view remedy) {
    return fail(Errc::invalid_argument, fmt::format("{} with {}: {}; {}", key, run.algorithm, why, remedy));
  };
  const Algorithm* algorithm = find_algorithm(run.algorithm);
  const SynchronizationOptions& synchronization = run.synchronization;
  const bool gradients = traits.exchanges == Exchanges::gradient;
  if (synchronization.local_steps == 1 && (synchronization.mixing_steps > 1 || synchronization.local_sgd_start_step > 0))
    return reject(synchronization.mixing_steps > 1 ? "synchronization.mixing_steps" : "synchronization.local_sgd_start_step",
                  "every step ends with an exchange anyway", "use synchronization.local_steps, too");
  if (run.outer.nesterov && run.outer.momentum == 0)
    return reject("outer.nesterov", "there is no momentum", "use outer.momentum, too");
  if (run.ratio_warmup > 0 && synchronization.mode != Synchronization::sync)
    return reject("compression.warmup", "both ends of an edge must be in the same round",
                  "use synchronization: {mode: sync}");
  for (const std::string_view key : {"outer", "synchronization.average_every"}) {
    if (key == "outer" ? !run.outer.active() : synchronization.average_every == 0) continue;
    if (gradients)
      return reject(key, "its peers average gradients, and have one model anyway",
                    "use algorithm: d-psgd with synchronization.local_steps");
    if (synchronization.mode != Synchronization::sync)
      return reject(key, "it belongs to rounds that end before the next one begins",
                    "use synchronization: {mode: sync} and an algorithm with rounds, such as d-psgd");
  }
  if (run.outer.active() && algorithm && algorithm->own_momentum && synchronization.average_every == 0)
    return reject("outer", "it says itself how displacements become steps", "use algorithm: d-psgd");
  if (synchronization.average_every == 0) return {};
  if (run.membership.mode == MembershipMode::elastic)
    return reject("synchronization.average_every with membership.mode: elastic", "an average needs all peers",
                  "use membership.mode: fixed");
  if (algorithm && algorithm->shape == Shape::star)
    return reject("synchronization.average_every", "its hub averages all models in every round",
                  "use synchronization.local_steps");
  if (algorithm && !algorithm->keeps_mean)
    return reject("synchronization.average_every",
                  "it does not keep the mean of the models, so an exact average would change its result",
                  "use algorithm: d-psgd");
  return {};
}

Result<> check_optimizer(const RunConfig& run) {
  const Algorithm* algorithm = find_algorithm(run.algorithm);
  const OptimizerOptions& optimizer = run.trainer.optimizer;
  if (optimizer.clip > 0 && run.overlap == Overlap::layerwise)
    return fail(
        Errc::invalid_argument,
        "trainer.optimizer.clip with overlap: layerwise: parts of a gradient leave before its norm is "
        "known; use overlap: delayed");
  if (algorithm == nullptr || !algorithm->own_momentum ||
      (optimizer.name == "sgd" && optimizer.momentum == 0))
    return {};
  return fail(Errc::invalid_argument, fmt::format("algorithm {} says itself how gradients become steps; use "
                                                  "trainer.optimizer: {{name: sgd, momentum: 0}}",
                                                  run.algorithm));
}

Result<> check_adaptation(const RunConfig& run) {
  if (run.trainer.adapt_every == 0) return {};
  const Algorithm* algorithm = find_algorithm(run.algorithm);
  const auto reject = [](std::string_view why) {
    return fail(Errc::invalid_argument, fmt::format("trainer.adapt_every: {}", why));
  };
  if (algorithm && algorithm->exchanges == Exchanges::gradient)
    return reject("peers exchange gradients in every step; use algorithm: d-psgd");
  if (run.synchronization.local_steps == 1)
    return reject("every step ends with an exchange from the beginning; use synchronization.local_steps, too");
  if (run.membership.mode == MembershipMode::elastic)
    return reject("newcomers count rounds by local steps that stay; use membership.mode: fixed");
  if (run.local_world_size > 1)
    return reject("the processes of a node do not share their losses; use node: {local_world_size: 1}");
  return {};
}

Result<> check_time(const RunConfig& run) {
  if (run.trainer.time == Duration::zero()) return {};
  const auto reject = [](std::string_view why) {
    return fail(Errc::invalid_argument, fmt::format("trainer.time: {}", why));
  };
  if (run.synchronization.mode != Synchronization::async)
    return reject(
        "peers that wait for each other take equally many steps; use trainer.steps, or synchronization.mode: "
        "async");
  if (run.trainer.adapt_every > 0)
    return reject("with trainer.adapt_every all peers take equally many steps; use trainer.steps");
  if (run.membership.mode == MembershipMode::elastic)
    return reject("newcomers do not know when the run began; use membership.mode: fixed");
  if (run.local_world_size > 1)
    return reject("the processes of a node end after the same step; use node: {local_world_size: 1}");
  return {};
}

Result<> check_catching_up(const RunConfig& run) {
  const auto reject = [](std::string_view why) {
    return fail(Errc::invalid_argument, fmt::format("trainer.catch_up: {}", why));
  };
  if (!run.trainer.catch_up) return {};
  if (run.synchronization.backup_workers == 0)
    return reject("no peer goes on without one that lags; use synchronization.backup_workers, too");
  if (run.local_world_size > 1)
    return reject("the processes of a node compute each gradient together; use node: {local_world_size: 1}");
  return {};
}

// Refuses a codec with which no automatic step size converges.
Result<> check_codec(const ExchangeOptions& run, const Compressor& compressor) {
  if (step_size(run, compressor, Layout::flat(4096)) > 0) return {};
  return fail(
      Errc::invalid_argument,
      fmt::format("algorithm {} with codec {} and compression.unbiased: true: a payload's error is larger "
                  "than what it carries, so no mixing.step_size converges; set compression.unbiased: false",
                  run.algorithm, name(run.compression.codec)));
}

// Refuses a graph that falls apart.  (Algorithms check themselves whether they keep the mean.)
Result<> check_connected(const Topology& topology) {
  constexpr std::size_t kWorkMax = 4'000'000;  // neighbourhoods looked at
  const std::size_t peers = topology.peer_count(), period = topology.period();
  // A schedule that never repeats is connected over time by its family's rule; one that is too large to look
  // at here is left to `gossamer topology check`.
  if (topology.properties().connected.value_or(false) || period == 0 || period > kWorkMax / peers) return {};
  std::vector<PeerId> root(peers);
  std::iota(root.begin(), root.end(), PeerId{0});
  const auto find = [&](PeerId peer) {
    while (root[peer] != peer) peer = root[peer] = root[root[peer]];
    return peer;
  };
  for (Round round = 0; round < period; ++round)
    for (PeerId self = 0; self < peers; ++self)
      for (const Edge& edge : topology.at(round, self).out) root[find(edge.peer)] = find(self);
  for (PeerId peer = 1; peer < peers; ++peer)
    if (find(peer) != find(0))
      return fail(
          Errc::invalid_argument,
          fmt::format(
              "topology {} is not connected: no path leads from peer 0 to peer {}, so they would train "
              "two models; add an edge between the parts",
              topology.name(), peer));
  return {};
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
  GOSSAMER_TRY(check_catching_up(run));
  if (run.local_world_size > 1) {
    GOSSAMER_TRY(check_slices(run));
    if (run.transport.backend == "loopback")
      return fail(Errc::invalid_argument,
                  "transport.backend: loopback with node.local_world_size: it joins threads, and these are processes; "
                  "use transport: {backend: ucx}");
  }
  return check_exchange(run);
}

Result<> check_exchange(const ExchangeOptions& run) {
  GOSSAMER_TRY_ASSIGN(const auto topology, make_topology(run.topology));
  GOSSAMER_TRY_ASSIGN(const auto compressor, make_compressor(run.compression));
  GOSSAMER_TRY(check_codec(run, *compressor));
  // A mixer for a model of one element checks the edges of its peer.  In a large graph only the first peers
  // are checked, so that the check takes a second at most.
  constexpr std::size_t kPeersMax = 4096, kEdgesMax = 4'000'000;
  const std::size_t checked =
      std::min({topology->peer_count(), kPeersMax, 1 + kEdgesMax / (1 + topology->at(0, 0).out.size())});
  const Layout layout = Layout::flat(1);
  for (PeerId self = 0; self < checked; ++self) {
    GOSSAMER_TRY_ASSIGN(const auto mixer,
                        make_mixer(run.algorithm, mixer_setup(run, self, *topology, *compressor, layout)));
    if (self > 0) continue;
    GOSSAMER_TRY(check_synchronization(run, mixer->traits()));
    GOSSAMER_TRY(check_around(run, mixer->traits()));
    if (mixer->traits().uses_graph) GOSSAMER_TRY(check_connected(*topology));
  }
  return {};
}

Result<> check_slices(const ExchangeOptions& run) {
  const auto reject = [&](std::string_view what, std::string_view why, std::string_view remedy) {
    return fail(Errc::invalid_argument, fmt::format("{} with nodes as peers: {}; {}", what, why, remedy));
  };
  const Algorithm* algorithm = find_algorithm(run.algorithm);
  if (algorithm && algorithm->needs_full_vector)
    return reject(run.algorithm, "it needs the norm of whole models, and each process exchanges a slice",
                  "use d-psgd");
  if (run.algorithm == "power-gossip")
    return reject(run.algorithm, "it compresses whole matrices, which slices cut",
                  "use choco-sgd, whose codecs take any vector");
  if (run.membership.mode == MembershipMode::elastic)
    return reject("membership.mode: elastic", "a node without one of its processes cannot go on",
                  "use membership: {mode: fixed}, and checkpoints");
  if (run.overlap == Overlap::layerwise)
    return reject("overlap: layerwise", "each process has a slice of the gradient only when all is there",
                  "use overlap: delayed");
  return {};
}

}  // namespace gossamer
