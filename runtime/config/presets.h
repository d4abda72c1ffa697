// What an algorithm's name alone stands for: a complete choice of topology, synchronization and compression.  A run
// file overrides any part of it.
#pragma once

#include <span>
#include <string_view>

#include "kernels/compressor.h"
#include "topologies/topology_spec.h"

namespace gossamer {

struct Algorithm;
struct ExchangeOptions;

struct Preset {
  std::string_view algorithm;
  std::string_view family;  // of the graph
  std::string_view why;     // one sentence, for people
  CompressionOptions compression = {};
  WeightRule weights = WeightRule::standard;
};

// For the algorithms with a better default than the simplest graph that they support.
std::span<const Preset> presets();
const Preset* find_preset(std::string_view algorithm);

// REQUIRES: `options` has its defaults.  An algorithm without a preset gets the simplest graph that it can
// work with.
void apply_preset(const Algorithm& algorithm, ExchangeOptions& options);

}  // namespace gossamer
