// Fits a run to its links and its computation.
//
//   Settings ── resolve() ──▶ ExchangeOptions ──┐
//               (defaults.h)                    ├── resolve() ──▶ PlanChoices
//                                Measurements ──┘
//
// A link is slow only in relation to a job, so resolve() compares the times of transfers with that of a step.
// It chooses only what ExchangeOptions::open allows. In this file, `settings` are always those of the config,
// to which no choices have been applied.
//
// All functions are pure, so peers with equal measurements make equal choices. The Planner
// (runtime/plan/planner.h) measures, and installs the result.
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "base/layout.h"
#include "base/result.h"
#include "gossip/fragment_schedule.h"
#include "runtime/config/options.h"
#include "runtime/group/link_model.h"
#include "runtime/plan/overlap_policy.h"

namespace gossamer {

// A smaller model chooses only its hops, because the other choices could save it little.
inline constexpr double kSmallestPlannedModel = 250'000;  // elements
// Measuring all pairs takes one turn of a few seconds per peer.
inline constexpr std::size_t kMaxFullyProbedPeers = 16;

// The probed links, and what they mean for one model. It is empty if they are fast for any computation.
struct NetworkCosts {
  std::vector<ProbedLink> links = {};
  std::vector<PeerId> best_order = {};  // see best_peer_order()
  ExchangeTime exchange = {};           // with the peers in that order
  double exact_step_seconds = 0;        // of the all-reduce, with gradients in the type of their parameters
};

// A step of the exact start at the moment before its first transfer.
struct TimedStep {
  std::uint64_t earlier_steps = 0;
  // The slowest peer's computation since the same moment of the previous step. A job's first time begins with
  // the job, so it includes the setup of the script and lacks the rest of the step.
  double seconds = 0;
  bool can_gossip = false;  // no peer has changed its model yet, so the step need not be an exact one
};

// A typical step after the exact start, in seconds.
struct GossipStep {
  double computing = 0;  // on the slowest peer
  double waiting = 0;    // for the network
  double sending = 0;    // on the busiest peer
  double latency = 0;    // see ExchangeTime
  // The share of the links that the exchange has had at least. It gets the rest back later.
  double link_share = 1;
};

struct Measurements {
  NetworkCosts network = {};
  std::vector<TimedStep> steps = {};
  bool lacks_peers = false;  // some may join later, on links that nobody has probed
  OverlapFacts overlap = {};
};

// The default values leave the settings as they are.
struct PlanChoices {
  std::optional<std::uint64_t> exact_steps = {};
  bool exact_bf16 = false;
  std::vector<PeerId> order = {};  // the option `order` of the matchings; empty means ascending
  std::uint32_t fragments = 1;     // until the first change
  // If set, the number of fragments follows the run, up to this limit.
  std::optional<std::uint32_t> max_fragments = {};
  // See with_chosen_hops(). Until it is set, the run keeps the hops of its settings.
  std::optional<bool> blocks = {};
  bool keeps_first_rule = false;  // see ExchangeOptions

  friend bool operator==(const PlanChoices&, const PlanChoices&) = default;
};

// The choices that are in force, and their basis. A job that resumes keeps the choices, but has new links.
struct ExchangePlan {
  Measurements measured = {};
  PlanChoices choices = {};
  bool is_final = false;                     // the exact start has ended
  std::vector<FragmentChange> changes = {};  // those that have taken effect

  bool has_links() const { return !measured.network.links.empty(); }
  bool has_probes() const { return has_links() || measured.overlap.links == OverlapFacts::Links::probed; }
  bool empty() const { return !has_links() && choices == PlanChoices{}; }
  std::uint32_t latest_fragments() const {
    return changes.empty() ? choices.fragments : changes.back().count;
  }
};

// How averages and the transfers of a state use the links. Unlike the choices, this is never saved, because a
// job that resumes has new links.
struct LinkFacts {
  bool has_slow_link = false;
  std::vector<double> uplinks = {};  // see NetworkFacts
};

// Returns the best choices for what is known so far.
PlanChoices resolve(const ExchangeOptions& settings, const Measurements& measured);

// The same for a run that keeps the hops of its settings.
PlanChoices resolve_for_slow_links(const ExchangeOptions& settings, const Measurements& measured);

// Whether the steps should wait for their hops. Has no value if the settings leave no choice, or if that
// needs the time of a step first.
std::optional<bool> choose_blocking(const ExchangeOptions& settings, const Measurements& measured);

// Returns `choices` with another value for `blocks`. A run that blocks has no fragments.
PlanChoices with_overlap(PlanChoices choices, std::optional<bool> blocks);

// The seconds per step with delayed hops, and with the fragments that the plan would choose for them.
double delayed_step_seconds(const ExchangeOptions& settings, const Measurements& measured);

// The changes of the fragments that the settings replay.
std::vector<FragmentChange> replayed_changes(const ExchangeOptions& settings);

// Whether resolve() should see the time of another step. That holds for at most four steps.
bool needs_timed_step(const ExchangeOptions& settings, const Measurements& measured);

// Returns `settings` with those `choices` that they leave open, and with the order of the peers.
ExchangeOptions apply_choices(ExchangeOptions settings, const PlanChoices& choices);

// `graph` is the one in use, whose peers may change places if `can_reorder`. The whole model has `elements`
// elements, and `sample` is a typical part of it. Errors: those of compose_codec().
Result<NetworkCosts> estimate_costs(const ExchangeOptions& settings, const Topology& graph, bool can_reorder,
                                    std::vector<ProbedLink> links, const Layout& sample, double elements);

// Likewise for both kinds of hops, with the peers in `order`. REQUIRES: `links` is not empty.
Result<OverlapFacts> estimate_hops(const ExchangeOptions& settings, const std::vector<PeerId>& order,
                                   const std::vector<ProbedLink>& links, const Layout& sample,
                                   double elements);

// Whether an exact step with an all-reduce of this length is too expensive for the shortest computation.
bool exact_step_may_be_expensive(double seconds);

// Whether exact steps are expensive for this job, or an exchange of the whole model would lengthen its steps.
bool has_slow_link(const ExchangeOptions& settings, const Measurements& measured);

LinkFacts link_facts(const ExchangeOptions& settings, const Measurements& measured, std::size_t peers);

// The computation of one step on the slowest peer, in seconds, if any step has been timed.
std::optional<double> compute_seconds(const Measurements& measured);

// Returns the fewest fragments, up to the limit of the tuned preset, with which the exchange hardly lengthens
// a step that computes for `compute` seconds.
std::uint32_t choose_fragments(const ExchangeOptions& settings, const ExchangeTime& exchange, double compute);

// Returns the best number of fragments after `step`, which had `fragments`. That number stays unless the
// times clearly call for another.
std::uint32_t revise_fragments(const ExchangeOptions& settings, const GossipStep& step,
                               std::uint32_t fragments);

// Predicts the seconds of such a step with the fragments and the local steps of `options`.
double predict_step_seconds(const ExchangeOptions& options, const ExchangeTime& exchange, double compute);

}  // namespace gossamer
