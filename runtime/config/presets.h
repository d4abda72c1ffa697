// Each algorithm's default topology, synchronization mode and compression. A config file can override any of
// them.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <string_view>

#include "gossip/outer_optimizer.h"
#include "kernels/compressor.h"
#include "topologies/topology_spec.h"

namespace gossamer {

struct Algorithm;
struct ExchangeOptions;

struct Preset {
  std::string_view algorithm;
  std::string_view family;     // graph family
  std::string_view rationale;  // one-sentence rationale, shown in the reference
  CompressionOptions compression = {};
  WeightRule weights = WeightRule::standard;
  std::uint32_t local_steps = 1;
  OuterOptions outer = {};
};

// Lists the algorithms that have a better default than the simplest supported graph.
std::span<const Preset> presets();
const Preset* find_preset(std::string_view algorithm);

// An algorithm without a preset gets the simplest graph that it supports. REQUIRES: `options` is
// default-initialized.
void apply_preset(const Algorithm& algorithm, ExchangeOptions& options);

// `algorithm: auto` is D-PSGD with this preset's graph and codec. REQUIRES: as for apply_preset().
void apply_default_preset(ExchangeOptions& options);

// The settings of `algorithm: auto` that depend on the number of peers and the other options.
std::uint32_t default_hops(const ExchangeOptions& options);
bool overlaps_by_default(const ExchangeOptions& options);

// Describes the settings in one line if they use DiLoCo, or the default's algorithm, graph and codec.
std::optional<std::string> describe_default(const ExchangeOptions& options);

}  // namespace gossamer
