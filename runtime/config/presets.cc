#include "runtime/config/presets.h"

#include "gossip/algorithms.h"
#include "runtime/config/options.h"

namespace gossamer {
namespace {

constexpr std::size_t kPeers = 4;  // enough to see gossip, few enough for a laptop
constexpr CompressionOptions kFourBits{.codec = CodecId::qsgd, .levels = 7};
constexpr CompressionOptions kEightBits{.codec = CodecId::qsgd, .levels = 127};

constexpr Preset kPresets[] = {
    {"all-reduce", "complete", "the yardstick: every step averages the gradients of all peers exactly"},
    {"all-reduce-halving-doubling", "complete",
     "the same yardstick with fewer, larger messages, for a power of two of peers"},
    {"all-gather", "complete", "4 bits are enough with error memory; top-k sends less", kFourBits},
    {"parameter-server", "star", "the hub trains like its leaves"},
    {"parameter-server-models", "star", "the hub trains like its leaves"},
    {"parameter-server-async", "star", "the hub trains like its leaves; a slow leaf slows no other"},
    {"d-psgd", "ring", "the topology of the paper, for any number of peers; two models per round"},
    {"choco-sgd", "ring", "4 bits lose so little that peers agree almost as fast as with whole models",
     kFourBits},
    {"deep-squeeze", "ring", "it compresses models, not differences, so it gets more bits than choco-sgd",
     kEightBits},
    {"power-gossip", "ring", "its own rank 1 is the least that travels, and needs nothing tuned"},
    {"ad-psgd", "ring", "a slow peer slows no other"},
    {"sgp", "one-peer-exponential",
     "one model per round to one receiver, exact after log2(peers) rounds for a power of two"},
    {"relay-sgd", "binary-tree", "the shallowest tree with three edges per peer at most"},
    {"gradient-tracking", "ring", "the tracker makes up for how the peers' data differ"},
    {"d2",
     "ring",
     "plain weights give an even ring the eigenvalue -1/3, where d2 diverges",
     {},
     WeightRule::lazy},
    {"qg-dsgdm", "ring", "with the paper's momentum of 0.9"},
    {"clipped-gossip", "complete", "each peer hears all others, so that one false peer is one of many"},
    {"dcd-psgd", "ring", "the authors' accuracy falls below 8 bits", kEightBits},
    {"ecd-psgd", "ring", "it needs a precise codec, because what it sends grows", kEightBits},
    {"beer", "ring", "as choco-sgd, with two vectors per round", kFourBits},
    {"motef", "ring", "as choco-sgd, with two vectors per round", kFourBits},
    {"ada-gossip", "ring", "as choco-sgd", kFourBits},
    {"moniqua", "ring", "a step of 8 bits is a hundredth of mixing.bound", {.codec = CodecId::int8}},
    {"decentlam", "ring", "with a momentum of 0.9"},
    {"saps-psgd",
     "base",
     "one partner per round, for any number of peers; they average a quarter of their models",
     {.codec = CodecId::random_k, .ratio = 0.25}},
    {"gosgd", "complete", "any peer may be the next receiver, as in the paper"},
    {"gossip-grad", "one-peer-exponential", "another partner in each step, and all within log2(peers) steps"},
};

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
}

}  // namespace gossamer
