// Explains a plan to the user. The log, the report and `gossip.plan` all show this text.
#pragma once

#include <functional>
#include <optional>
#include <string>

#include "runtime/plan/plan.h"
#include "runtime/plan/shares.h"

namespace gossamer {

// Returns a text such as "peer 3 (office)".
using LabelPeer = std::function<std::string(PeerId)>;

// Returns lines with a name, a value and a reason each. Unless the plan is empty, the last line has the
// settings that repeat its choices. `settings` are those of the config, and `graph` is the one in use.
// `shares` is null unless the run uses `balance`.
std::string plan_table(const ExchangeOptions& settings, const ExchangePlan& plan, const Topology& graph,
                       const LabelPeer& label, const ShareHistory* shares = nullptr);

// Says why `algorithm: auto` has not chosen one-bit gossip. Returns "" if it has, or if the user has named
// the algorithm.
std::string explain_fallback(const ExchangeOptions& options);

// Describes the settings in a few lines if the algorithm has its own outer optimizer, or if they come from a
// tuned preset. The first line names the algorithm.
std::optional<std::string> describe_default(const ExchangeOptions& settings);

// Says why the run has made `change`.
std::string explain_change(const FragmentChange& change);

}  // namespace gossamer
