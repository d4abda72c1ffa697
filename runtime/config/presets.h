// Applies an algorithm's preset (gossip/algorithms.h). A config file can override any of its values.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>

#include "base/ids.h"

namespace gossamer {

struct Algorithm;
struct ExchangeOptions;
struct TopologySpec;

// The algorithms of `algorithm: auto`: one-bit gossip wherever it is possible, and otherwise D-PSGD.
inline constexpr std::string_view kDefaultAlgorithm = "one-bit-gossip";
inline constexpr std::string_view kFallbackAlgorithm = "d-psgd";

// The graph of the preset that `options.tuned` selects, for a few peers. That of a tuned preset also suits
// the backup workers and the membership mode of `options`. REQUIRES: the algorithm has that preset.
TopologySpec preset_graph(const Algorithm& algorithm, const ExchangeOptions& options);

// Applies the tuned preset if `options.tuned` is set, and otherwise the paper's. REQUIRES: the algorithm has
// that preset, and the other options are default-initialized.
void apply_preset(const Algorithm& algorithm, ExchangeOptions& options);

// Returns a warning if a run has ended without using the graph or the codec that it chose. `steps` and
// `rounds` are the largest counts of any peer. `had_neighbours` is for scripts, which can replace an empty
// graph. If the job has resumed at `first_step`, only `steps` includes the earlier jobs.
std::optional<std::string> unused_gossip_warning(const ExchangeOptions& options, std::uint64_t steps,
                                                 Round rounds, bool had_neighbours = false,
                                                 std::uint64_t first_step = 0);

}  // namespace gossamer
