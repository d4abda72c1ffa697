#include "runtime/worker/update/combined_batch.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <utility>

#include "base/message.h"
#include "base/random.h"
#include "runtime/config/composition.h"
#include "runtime/coordination/statistics/routes.h"
#include "runtime/coordination/statistics/statistics.pb.h"

namespace gossamer {
namespace {

static_assert(device::ClippingPlan::kPieces == BatchStatistics::kHistory);

constexpr const char* kClippedNorms = "norm/clipped";

// Identifies a set of tensors, whatever their order.
std::uint32_t hash_of_subset(std::span<const std::uint32_t> tensors) {
  std::uint32_t hash = 0;
  for (const std::uint32_t tensor : tensors) hash += static_cast<std::uint32_t>(mix_seed(1, tensor));
  return hash;
}

// The calls of an evaluation must not shift the numbers of those in the next training step.
std::string series_of_calls(const std::string& statistic, bool evaluating) {
  if (evaluating) return "evaluation/" + statistic;
  return statistic;
}

std::string name_of_call(const std::string& series, std::uint32_t number) {
  return fmt::format("{}/{}", series, number);
}

// Returns the constant that `estimate` gives for a usual value of this peer. Its pieces begin at such values.
BatchStatistics::Estimate usual_result_of(const BatchStatistics::Estimate& estimate) {
  if (estimate.pieces.size() == 1) return estimate;
  const double usual = std::nextafter(estimate.pieces[estimate.pieces.size() / 2].start, 0.);
  return {{{.weight = 0, .offset = estimate.at(usual)}}};
}

bool reduces_gradients_without_state(const RunConfig& config) {
  return averages_gradients(config) || config.overlap == Overlap::layerwise;
}

}  // namespace

device::ClippingPlan ClippingCall::plan(double spike_norm) const {
  device::ClippingPlan result{max_norm, spike_limit, std::min(spike_norm, max_norm)};
  for (std::size_t i = 0; i < device::ClippingPlan::kPieces; ++i) {
    const auto& [start, weight, offset] = estimate.pieces[std::min(i, estimate.pieces.size() - 1)];
    result.pieces[i] = {start, weight, offset};
  }
  return result;
}

CombinedBatch::CombinedBatch(UpdateHost& host, UpdateStatistics& statistics, ClippingOptions options)
    : host_(host),
      statistics_(statistics),
      options_(std::move(options)),
      algorithm_reduces_(reduces_gradients_without_state(host.config())) {}

bool CombinedBatch::clips_after_reduction() const { return algorithm_reduces_ || host_.in_exact_start(); }

bool CombinedBatch::is_exact() const { return clips_after_reduction() || host_.config().topology.peers == 1; }

std::size_t CombinedBatch::peers() const { return host_.sampled_member_count(); }

// Whether this process has the history of its peer's gradient norms.
bool CombinedBatch::keeps_norms() const {
  const LocalGroup& node = host_.node();
  return !node.sharded || node.is_leader();
}

// Steps with other shares have other values, just like those with other parameters.
std::uint32_t CombinedBatch::tag_of_shares() const {
  const std::uint64_t since = host_.shares().at(host_.steps()).step;
  return since == 0 ? 0 : static_cast<std::uint32_t>(mix_seed(2, since));
}

// The factor by which the latest change has multiplied this peer's count. A sum over its micro-batches grows
// by as much.
double CombinedBatch::growth_of_share() const {
  const ShareHistory& history = host_.shares();
  const ShareChange& current = history.at(host_.steps());
  if (current.step == 0) return 1;
  const PeerId rank = host_.rank();
  return current.weight_of(rank) / history.at(current.step - 1).weight_of(rank);
}

// A gradient without noise grows with the count. The limit for spikes allows for that until it rests on steps
// with the new count.
double CombinedBatch::spike_allowance() const {
  const std::uint64_t since = host_.shares().at(host_.steps()).step;
  if (host_.steps() > since + BatchStatistics::kStepsPerSubset) return 1;  // the statistics lag by a step
  const double growth = std::max(growth_of_share(), 1.);
  return growth * growth;
}

ClippingCall CombinedBatch::begin_clipping(std::span<const std::uint32_t> tensors, double max_norm,
                                           bool evaluating) {
  // Calls that only measure are often periodic, so they must not shift the numbers of the others.
  const bool only_measures = std::isinf(max_norm);
  const std::string series = series_of_calls(only_measures ? "norm/measured" : kClippedNorms, evaluating);
  const std::string name = name_of_call(series, statistics_.count_call(series));
  const std::uint32_t subset = hash_of_subset(tensors) + tag_of_shares();

  ClippingCall call;
  call.max_norm = max_norm;
  call.is_exact = is_exact();
  call.observation = {
      .name = name, .subset = subset, .is_averaged = call.is_exact, .is_replicated = !evaluating};
  const ExchangeOptions& planned = host_.planned_options();
  const bool has_tuned_hops =
      (planned.tuned && planned.overlap == Overlap::delayed) || waits_for_tuned_hops(planned);
  call.may_settle_late = !only_measures && !evaluating && has_tuned_hops &&
                         has_aligned_samples(host_.schedule()) && !host_.exchanges_gradients();
  if (call.is_exact) {
    // The last norm of the exact start is the first estimate under gossip.
    call.needs_value = keeps_norms() && host_.in_exact_start();
    return call;
  }

  if (options_.clips_sent_gradients_locally && host_.exchanges_gradients()) {
    call.estimate.pieces.front().weight = static_cast<double>(host_.config().topology.peers);
    return call;
  }

  call.needs_value = keeps_norms();
  call.estimate = statistics_.batch().squared_norm(name, peers(), subset);
  // Other shares leave the mean gradient as it was, but change this peer's by a factor that depends on its
  // noise.
  if (growth_of_share() != 1 && !statistics_.batch().has_history(name, subset))
    call.estimate = usual_result_of(call.estimate);
  call.watches_spikes = !only_measures && !evaluating;
  if (!call.watches_spikes) return call;
  call.spike_limit = statistics_.batch().spike_limit(name, max_norm, subset) * spike_allowance();
  return call;
}

Result<Clipping> CombinedBatch::clip(const ClippingCall& call, std::span<const std::uint32_t> tensors,
                                     const HostValues& sketch) {
  observe(call, sketch);
  const float own = sketch.span.front();
  Clipping result{.norm = std::sqrt(call.estimate.at(own))};
  if (std::isinf(call.max_norm)) return result;
  result.factor = device::clipping_factor(result.norm, call.max_norm);
  if (!call.watches_spikes) return result;

  const device::ClippingDecision decision = call.plan(call.max_norm).decide(own);
  GOSSAMER_TRY_ASSIGN(result, settle(call.observation.name, call.max_norm, sketch.span, decision));
  if (result.spike_share) statistics_.add_spike(tensors, *result.spike_share);
  return result;
}

Result<Clipping> CombinedBatch::settle(const std::string& name, double max_norm,
                                       std::span<const float> sketch,
                                       const device::ClippingDecision& decision) {
  GOSSAMER_TRY(offer(name, sketch));
  if (decision.is_spike == 0) return Clipping{.norm = decision.norm, .factor = decision.factor};

  const double estimate = decision.norm;
  GOSSAMER_TRY_ASSIGN(const double squared_norm, measure_spike(estimate * estimate));
  const double norm = std::sqrt(squared_norm);
  return Clipping{.norm = norm,
                  .factor = device::clipping_factor(norm, max_norm),
                  .spike_share = squared_norm / sketch.front()};
}

Result<> CombinedBatch::decline(const std::string& name) {
  const float missing = std::numeric_limits<float>::quiet_NaN();
  return offer(name, {&missing, 1});
}

// Keeps a summary of this gradient for the peers that have a spike in the same call.
Result<> CombinedBatch::offer(const std::string& name, std::span<const float> sketch) {
  // After an overflow, the front end has already ended the step, and the next one has not begun.
  if (options_.before_offer && std::isfinite(sketch.front())) options_.before_offer();
  if (!keeps_norms()) return {};
  return host_.offer_gradient(name, sketch);
}

// Returns the squared norm of this step's mean gradient, or `estimate` if no other peer has a gradient.
Result<double> CombinedBatch::measure_spike(double estimate) {
  const LocalGroup& node = host_.node();
  if (!node.sharded) return host_.measure_mean_gradient(estimate);

  wire::MeasuredNorm own;
  if (node.is_leader()) {
    GOSSAMER_TRY_ASSIGN(const double measured, host_.measure_mean_gradient(estimate));
    own.set_squared_norm(measured);
  }
  GOSSAMER_TRY_ASSIGN(const std::string bytes, node.from_leader(own.SerializeAsString()));
  const auto shared = parse_message<wire::MeasuredNorm>(bytes);
  if (!shared || !shared->has_squared_norm()) {
    return fail(
        Errc::invalid_argument,
        "local rank 0 did not send the gradient's norm; all processes of a sharded node must clip together");
  }
  return shared->squared_norm();
}

std::vector<std::pair<double, double>> CombinedBatch::clipped_norms(
    std::span<const std::uint32_t> tensors) const {
  constexpr std::uint32_t kSearchedCalls = 16;
  const std::uint32_t subset = hash_of_subset(tensors) + tag_of_shares();
  for (std::uint32_t number = 1; number <= kSearchedCalls; ++number) {
    auto norms = statistics_.batch().past_squared_norms(name_of_call(kClippedNorms, number), peers(), subset);
    if (!norms.empty()) return norms;
  }
  return {};
}

Result<StatisticCall> CombinedBatch::begin_mean(const std::string& name, bool evaluating) {
  const std::string series = series_of_calls("mean/" + name, evaluating);
  const std::uint32_t number = statistics_.count_call(series);
  if (number > 1 && !evaluating && host_.balanced())
    return fail(Errc::invalid_argument,
                fmt::format("with balance, the peers have different numbers of micro-batches, so the mean of "
                            "'{}' can be estimated only once per step; pass the sum over the step's "
                            "micro-batches, or give different quantities different names",
                            name));

  StatisticCall call;
  call.observation.name = name_of_call(series, number);
  call.observation.subset = evaluating ? 0 : tag_of_shares();
  // A member that joins an elastic run would miss the all-reduce.
  call.is_exact = is_exact() && host_.config().membership.mode == MembershipMode::fixed;
  if (!host_.node().is_leader()) return call;
  call.needs_value = host_.in_exact_start() || !call.is_exact;

  // A step has more calls than usual if it has more micro-batches. Until a call has a history of its own, it
  // uses that of the call before it.
  for (std::uint32_t earlier = number; earlier > 0; --earlier) {
    call.estimate = statistics_.batch().mean(name_of_call(series, earlier), peers(), call.observation.subset);
    const bool has_history = call.estimate.pieces.front().weight < 1;
    if (has_history) break;
  }
  const bool is_outdated = !statistics_.batch().has_history(call.observation.name, call.observation.subset);
  if (is_outdated && !evaluating) call.estimate.stretch(growth_of_share());
  return call;
}

void CombinedBatch::observe(const StatisticCall& call, HostValues values) {
  GOSSAMER_CHECK(!values.span.empty(), "expected a value, followed by its sketch");
  if (!call.needs_value) return;
  BatchObservation observation = call.observation;
  observation.values = std::move(values);
  statistics_.add_statistic(std::move(observation));
}

Result<> CombinedBatch::enter_barrier() { return host_.enter_barrier(); }

}  // namespace gossamer
