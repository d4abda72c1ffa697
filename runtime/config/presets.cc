#include "runtime/config/presets.h"

#include <fmt/format.h>

#include "gossip/algorithms.h"
#include "runtime/config/composition.h"
#include "runtime/config/options.h"

namespace gossamer {
namespace {

constexpr std::size_t kPeers = 4;  // enough to demonstrate gossip, and small enough for a laptop
constexpr CompressionOptions kFourBits{.codec = CodecId::qsgd, .levels = 7};
constexpr CompressionOptions kEightBits{.codec = CodecId::qsgd, .levels = 127};

constexpr Preset kPresets[] = {
    {"all-reduce", "complete", "the baseline: exact gradient averaging at every step"},
    {"all-reduce-halving-doubling", "complete",
     "the same baseline with fewer, larger messages; the number of peers must be a power of two"},
    {"all-gather", "complete", "4 bits suffice with error feedback; top-k sends less", kFourBits},
    {"parameter-server", "star", "the server also trains"},
    {"parameter-server-models", "star", "the server also trains"},
    {"parameter-server-async", "star", "the server also trains; a slow worker does not delay the others"},
    {"d-psgd", "ring", "the paper's topology; works for any number of peers and sends two models per round"},
    {"choco-sgd", "ring", "with 4 bits, consensus is almost as fast as without compression", kFourBits},
    {.algorithm = "diloco",
     .family = "complete",
     .rationale = "the recipe for slow links: 12 local steps, and outer Nesterov momentum that rises to 0.8 "
                  "over 32 rounds",
     .compression = {.codec = CodecId::int4},
     .local_steps = 12,
     .outer = {.momentum = 0.8, .nesterov = true, .warmup = 32}},
    {"deep-squeeze", "ring", "compresses models instead of differences, so it needs more bits than choco-sgd",
     kEightBits},
    {"power-gossip", "ring", "its built-in rank-1 compression minimizes traffic and needs no tuning"},
    {"ad-psgd", "ring", "a slow peer does not delay the others"},
    {"sgp", "one-peer-exponential",
     "sends one model per round; averages exactly after log2(peers) rounds if peers is a power of two"},
    {"relay-sgd", "binary-tree", "the shallowest tree with a maximum degree of 3"},
    {"gradient-tracking", "ring", "the tracker corrects for heterogeneous data"},
    {"d2",
     "ring",
     "standard weights give an even-sized ring the eigenvalue -1/3, at which d2 diverges",
     {},
     WeightRule::lazy},
    {"qg-dsgdm", "ring", "uses the paper's momentum of 0.9"},
    {"clipped-gossip", "complete", "a complete graph minimizes the weight of each Byzantine peer"},
    {"dcd-psgd", "ring", "the paper reports lower accuracy with fewer than 8 bits", kEightBits},
    {"ecd-psgd", "ring", "needs a precise codec, because the extrapolated values grow over time", kEightBits},
    {"beer", "ring", "like choco-sgd, with two vectors per round", kFourBits},
    {"motef", "ring", "like choco-sgd, with two vectors per round", kFourBits},
    {"ada-gossip", "ring", "like choco-sgd", kFourBits},
    {"moniqua", "ring", "8 bits give a resolution of about 1% of mixing.bound", {.codec = CodecId::int8}},
    {"decentlam", "ring", "uses a momentum of 0.9"},
    {"saps-psgd",
     "base",
     "one partner per round for any number of peers; each pair averages 25% of the parameters",
     {.codec = CodecId::random_k, .ratio = 0.25}},
    {"gosgd", "complete", "the receiver is drawn from all peers, as in the paper"},
    {"gossip-grad", "one-peer-exponential",
     "the partner changes every step, so updates reach all peers within log2(peers) steps"},
};

constexpr std::string_view kDefaultFamily = "one-peer-exponential";
// bf16 is too coarse for fine-tuning: its rounding hides small updates from the learning-rate multiplier.
constexpr CodecId kDefaultCodec = CodecId::fp16;
// The loss of model quality from a single delayed hop per step grows with the number of peers.
constexpr std::size_t kMaxOverlappedPeers = 4;

std::string_view simplest_family(Shape shape) {
  return shape == Shape::tree ? "binary-tree" : shape == Shape::star ? "star" : "ring";
}

}  // namespace

std::span<const Preset> presets() { return kPresets; }

const Preset* find_preset(std::string_view algorithm) {
  for (const Preset& preset : kPresets)
    if (preset.algorithm == algorithm) return &preset;
  return nullptr;
}

void apply_preset(const Algorithm& algorithm, ExchangeOptions& options) {
  const Preset* preset = find_preset(algorithm.name);
  options.topology =
      family_spec(std::string(preset ? preset->family : simplest_family(algorithm.shape)), kPeers);
  if (algorithm.asynchronous) options.synchronization.mode = Synchronization::async;
  if (preset == nullptr) return;
  options.topology.weights = preset->weights;
  options.compression = preset->compression;
  options.synchronization.local_steps = preset->local_steps;
  options.outer = preset->outer;
}

void apply_default_preset(ExchangeOptions& options) {
  options.topology = family_spec(std::string(kDefaultFamily), kPeers);
  options.compression.codec = kDefaultCodec;
}

std::uint32_t default_hops(const ExchangeOptions& options) {
  return options.topology.peers > kMaxOverlappedPeers && supports_hops(options) ? 2 : 1;
}

bool overlaps_by_default(const ExchangeOptions& options) {
  const SynchronizationOptions& schedule = options.synchronization;
  return options.topology.peers > 1 && options.topology.peers <= kMaxOverlappedPeers &&
         schedule.mode == Synchronization::sync && schedule.local_steps == 1 && schedule.average_every == 0 &&
         !options.outer.active();
}

std::optional<std::string> describe_default(const ExchangeOptions& options) {
  const auto& schedule = options.topology.schedule;
  if (options.algorithm == "diloco" && options.topology.peers > 1) {
    const auto topology = make_topology(options.topology);
    return fmt::format(
        "using diloco over {} on {} peers (synchronization.local_steps: {}, compression: {}, outer.lr: {:g}, "
        "outer.momentum: {:g}, overlap: {})",
        topology && is_complete(**topology) ? "all-reduce" : "gossip", options.topology.peers,
        options.synchronization.local_steps, name(options.compression.codec), options.outer.lr,
        options.outer.momentum, name(options.overlap));
  }
  if (options.algorithm != ExchangeOptions{}.algorithm || options.compression.codec != kDefaultCodec ||
      schedule.size() != 1 || schedule.front().family != kDefaultFamily || options.topology.peers == 1)
    return std::nullopt;
  return fmt::format("using {} on {} peers (topology: {}, compression: {}, mixing.hops: {}, overlap: {})",
                     options.algorithm, options.topology.peers, kDefaultFamily, name(kDefaultCodec),
                     options.mixing.hops, name(options.overlap));
}

}  // namespace gossamer
