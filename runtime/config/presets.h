// Applies an algorithm's preset (gossip/algorithms.h), and the settings of `algorithm: auto`. A config file
// can override any of them.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>

#include "base/ids.h"
#include "base/result.h"

namespace gossamer {

struct Algorithm;
struct ExchangeOptions;
struct Overrides;
struct TopologySpec;

// The algorithms of `algorithm: auto`: one-bit gossip wherever it is possible, and otherwise D-PSGD.
inline constexpr std::string_view kDefaultAlgorithm = "one-bit-gossip";
inline constexpr std::string_view kFallbackAlgorithm = "d-psgd";

// Return why `algorithm: auto` cannot use one-bit gossip with these settings or on this graph, or an empty
// string if it can. The first reads the codec, the synchronization and the outer optimizer.
std::string settings_against_one_bit(const ExchangeOptions& options);
std::string graph_against_one_bit(const TopologySpec& spec);

// Says what keeps a run with 8-bit models from using one-bit gossip, apart from its algorithm and codec.
// Returns an empty string for other runs, and if nothing does.
std::string explain_fallback(ExchangeOptions options);

// Applies the tuned preset if `options.tuned` is set, and otherwise the paper's. REQUIRES: the algorithm has
// that preset, and the other options are default-initialized.
void apply_preset(const Algorithm& algorithm, ExchangeOptions& options);

// Whether neither the config file at `path`, which may be empty, nor an override describes a graph or lists
// the peers. Errors: those of load_run_config().
Result<bool> leaves_graph_to_preset(const std::string& path, const Overrides& overrides);

// How many times a round of `algorithm: auto` mixes with the neighbours. This depends on the graph and the
// other options, but never on timing.
struct Hops {
  std::uint32_t total = 1;
  std::uint32_t blocking = 1;  // the others overlap with the next step
};
Hops default_hops(const ExchangeOptions& options);

// Returns a warning if a run has ended without using the graph or the codec that it chose. `steps` and
// `rounds` are the largest counts of any peer. `had_neighbours` is for scripts, which can replace an empty
// graph. If the job has resumed at `first_step`, only `steps` includes the earlier jobs.
std::optional<std::string> unused_gossip_warning(const ExchangeOptions& options, std::uint64_t steps,
                                                 Round rounds, bool had_neighbours = false,
                                                 std::uint64_t first_step = 0);

// Describes the settings in one line if the algorithm has its own outer optimizer, or if they come from a
// tuned preset.
std::optional<std::string> describe_default(const ExchangeOptions& options);

}  // namespace gossamer
