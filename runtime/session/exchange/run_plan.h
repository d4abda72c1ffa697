// The policy that fits the default algorithm to a slow link, as pure functions of measurements.
//
// A plan is made in two parts, because the computation can only be timed once training has begun:
// - plan_from_links(), before the first step, shortens the exact start and places the peers in the graph.
// - choose_fragments(), at the end of the exact start, decides how much of the model each step exchanges.
//
// They choose only what ExchangeOptions::open allows. The Planner (planner.h) measures and applies.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "runtime/session/data_plane/session_options.h"

namespace gossamer {

// A link is slow below this many bytes per second (500 Mbit/s), so that gigabit Ethernet is clearly fast.
inline constexpr double kSlowLinkThroughput = 500e6 / 8;
inline constexpr std::uint64_t kShortExactSteps = 3;
// For a smaller model, the probes would send about as much as the plan can save.
inline constexpr double kSmallestPlannedModel = 250'000;  // elements
// Measuring all pairs takes one turn of a few seconds per peer.
inline constexpr std::size_t kMaxFullyProbedPeers = 16;

// A default-constructed plan changes nothing. It is that of one host, or of a fast network.
struct RunPlan {
  // Measurements. A job that resumes has new links.
  std::vector<ProbedLink> links = {};          // empty unless one of them is slow
  double payload_bytes = 0;                    // of the whole model, for one neighbour
  std::optional<double> compute_seconds = {};  // per step, on the slowest peer

  // Choices, which stay for the whole run.
  bool short_start = false;        // kShortExactSteps, in bf16
  std::vector<PeerId> order = {};  // the option `order` of the matchings; empty means ascending
  std::uint32_t fragments = 1;

  bool is_slow() const { return !links.empty(); }
  bool empty() const { return !is_slow() && !short_start && order.empty() && fragments == 1; }
};

// The seconds that it takes to exchange the whole model through all hops of a round.
struct ExchangeTime {
  double transfer = 0;  // fragments divide this part
  double latency = 0;
};

bool any_link_is_slow(std::span<const ProbedLink> links);

// `graph` is the configured one, and a round takes `hops` of its rounds. Ranks without any link are absent.
// The order for an `elastic` run also suits the survivors of a failure.
RunPlan plan_from_links(const OpenChoices& open, const Topology& graph, std::uint32_t hops,
                        std::vector<ProbedLink> links, double payload_bytes, bool elastic = false);

// `graph` is the one in use. REQUIRES: plan.is_slow().
ExchangeTime estimate_exchange(const RunPlan& plan, const Topology& graph, std::uint32_t hops);

// Returns the fewest fragments, of 1, 2, 4, 8 and 16, that hide the exchange behind the computation.
std::uint32_t choose_fragments(const ExchangeTime& exchange, double compute_seconds);

// One line for the log. `options` and `graph` are those to which the plan has been applied.
// `label` returns a text such as "peer 3 (office)".
std::string describe_plan(const RunPlan& plan, const ExchangeOptions& options, const Topology& graph,
                          std::uint32_t hops, const std::function<std::string(PeerId)>& label);

// Convert to and from a RunPlanMessage (exchange.proto). A default-constructed plan has no bytes.
std::string encode_plan(const RunPlan& plan);
// Errors: corrupt. The plan may be one for any number of peers.
Result<RunPlan> decode_plan(std::string_view bytes);

}  // namespace gossamer
