#include "runtime/worker/update/update_rule.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "gossip/algorithms.h"
#include "runtime/config/check_run.h"
#include "runtime/config/composition.h"
#include "runtime/coordination/progress/balancer.h"
#include "runtime/coordination/progress/job_progress.h"
#include "runtime/coordination/statistics/async_all_reduce.h"
#include "runtime/node/node_group.h"
#include "runtime/worker/worker.h"

namespace gossamer {
namespace {

// A process with shards exchanges all that it holds. Otherwise, the processes divide the model into slices.
ParameterTable make_parameter_table(std::vector<ParameterTensor> tensors, const LocalGroup& node) {
  GOSSAMER_CHECK(!tensors.empty(), "the update rule needs parameters");
  const std::size_t vector_size = tensors.back().offset + tensors.back().size();
  ProcessShare share{.rank = node.rank, .processes = node.size, .slice_size = vector_size};
  if (!node.sharded) {
    share.slice_size = slice_size(vector_size, node.size);
    share.slice_offset = node.rank * share.slice_size;
  }
  return {std::move(tensors), share};
}

MomentSchedule make_moment_schedule(const ParameterTable& parameters, const LocalGroup& node) {
  if (node.sharded) return {parameters.tensors(), 0, 1};
  return {parameters.tensors(), node.rank, node.size};
}

}  // namespace

UpdateRule::UpdateRule(Worker& worker, UpdateStatistics& statistics, std::vector<ParameterTensor> tensors,
                       ClippingOptions clipping)
    : worker_(worker),
      statistics_(statistics),
      parameters_(make_parameter_table(std::move(tensors), worker.environment().node)),
      batch_(worker, statistics, std::move(clipping)),
      moment_schedule_(make_moment_schedule(parameters_, worker.environment().node)) {}

bool UpdateRule::in_exact_start() const { return worker_.session().exact_steps().in_exact_start(); }

std::optional<double> UpdateRule::fixed_lr_scale() const {
  const double setting = worker_.environment().config.trainer.optimizer.lr_scale;
  if (setting > 0) return setting;
  return std::nullopt;
}

double UpdateRule::nominal_lr_scale() const {
  if (const std::optional<double> fixed = fixed_lr_scale()) return *fixed;
  return max_lr_scale(worker_.environment().config, worker_.member_count());
}

bool UpdateRule::weighs_updates() const {
  return worker_.balanced() && !worker_.session().exchanges_gradients();
}

double UpdateRule::gradient_weight() const {
  return weighs_updates() ? worker_.progress().balancer().weight() : 1;
}

// This also runs without `balance`, because a later job may begin or cease to use that.
double UpdateRule::share_factor(const ScaledUpdate& update) {
  const double weight = update.is_averaged ? 1 : gradient_weight();
  if (update.normalization.second_moment == 0) return std::sqrt(weight);  // it divides by the current size

  MomentWeight& remembered = statistics_.lr_scale().moment_weight();
  if (worker_.optimizer_average_due()) remembered.reset_to_mean();  // the previous step has ended with that
  const double power = update.is_averaged ? 1 / static_cast<double>(worker_.member_count()) : 1;
  remembered.add(worker_.steps() + 1, weight, power, update.multipliers.second_moment);
  if (shares_moments(update) && statistics_.lr_scale().shadow().is_skewed()) remembered.reset_to_mean();
  return remembered.factor();
}

// Whether the second moments of this update are shared if the shards are skewed.
bool UpdateRule::shares_moments(const ScaledUpdate& update) const {
  const bool is_configured = worker_.environment().config.mixing.optimizer_state_every > 0;
  return update.replaces_beta2() && !is_configured && samples_are_aligned(worker_.session());
}

bool UpdateRule::measures_multipliers() const { return !fixed_lr_scale() && nominal_lr_scale() > 1; }

bool UpdateRule::measures_local_gradients() const { return measures_multipliers() && !in_exact_start(); }

ScaledUpdate UpdateRule::scale(std::vector<std::uint32_t> tensors, std::vector<std::uint32_t> keys,
                               const Normalization& normalization) {
  GOSSAMER_CHECK(tensors.size() == keys.size(), "expected one key per tensor");
  ScaledUpdate update{.tensors = std::move(tensors),
                      .keys = std::move(keys),
                      .normalization = normalization,
                      .multipliers = {.second_moment = normalization.second_moment},
                      .needs_samples = measures_multipliers(),
                      .is_averaged = in_exact_start()};
  // An averaged gradient needs no multiplier. Its samples only give the shadow the optimizer's history.
  if (!update.is_averaged) {
    if (update.needs_samples) {
      const ShadowOptimizer& shadow = statistics_.lr_scale().shadow();
      update.multipliers =
          shadow.multipliers(update.keys, normalization, worker_.member_count(), statistics_.update_delay(),
                             statistics_.spike_share(update.tensors));
    } else {
      update.multipliers.lr_scale = fixed_lr_scale().value_or(1);
    }
  }
  update.multipliers.share_factor = share_factor(update);
  update.multipliers.lr_scale *= update.multipliers.share_factor;
  largest_lr_scale_ = std::max(largest_lr_scale_.value_or(0), update.multipliers.lr_scale);
  return update;
}

Result<> UpdateRule::observe(const ScaledUpdate& update, UpdateSamples samples) {
  UpdateObservation observation{.samples = std::move(samples.values),
                                .steps = std::move(samples.steps),
                                .normalization = update.normalization,
                                .used = update.multipliers,
                                .is_averaged = update.is_averaged};
  for (std::size_t i = 0; i < update.tensors.size(); ++i) {
    const ParameterTensor& tensor = parameters_.tensors().at(update.tensors[i]);
    const SamplePositions& positions = parameters_.sample_positions()[update.tensors[i]];
    observation.tensors.push_back({.key = update.keys[i],
                                   .size = tensor.full_size,
                                   .sample_size = static_cast<std::uint32_t>(positions.count),
                                   .is_matrix = tensor.shape.size() > 1,
                                   .is_used = std::ranges::count(samples.unused_keys, update.keys[i]) == 0});
  }
  if (!observation.has_consistent_sizes())
    return fail(Errc::invalid_argument, "the samples do not match the tensors of the update");
  statistics_.add_update(std::move(observation));
  return {};
}

Result<MomentWork> UpdateRule::take_moment_work(const ScaledUpdate& update) {
  if (!shares_moments(update)) return MomentWork();
  can_share_moments_ = true;
  LrScaleEstimator& estimator = statistics_.lr_scale();
  if (!estimator.shadow().is_skewed()) return MomentWork();

  GOSSAMER_TRY_ASSIGN(const std::uint64_t period, moment_period());
  const SynchronizationOptions schedule = worker_.session().schedule();
  const std::uint64_t step = worker_.steps() + 1;
  if (!std::exchange(has_announced_sharing_, true) && reports_for_run()) {
    worker_.environment().log.info(
        "the peers' updates have agreed poorly with DDP's, as with skewed shards\n"
        "from step {} on, they share Adam's second moments every {} steps, in the background",
        step, period * schedule.local_steps);
    if (schedule.fragments > 1 && schedule.local_steps == 1)
      worker_.environment().log.warn(
          "the peers' shards seem to be skewed, and {} fragments then cost far more quality than with "
          "shuffled data\n"
          "give every peer a random sample of all data, or lower `synchronization.fragments`, which "
          "sends more per step",
          schedule.fragments);
  }
  return estimator.moments().take_work(moment_schedule_, update, schedule.exchanges_in(step),
                                       schedule.exchanges_after(step) ? period : 0);
}

// It depends on the size of the run, and not on its current members, whom the peers may count differently.
Result<std::uint64_t> UpdateRule::moment_period() {
  if (!payload_bytes_) {
    GOSSAMER_TRY_ASSIGN(const auto codec, compose_codec(worker_.environment().config));
    Layout layout;
    for (const ParameterTensor& tensor : parameters_.tensors())
      if (tensor.size() > 0) layout.add(std::to_string(tensor.offset), tensor.shape);
    payload_bytes_ = static_cast<double>(codec->capacity(layout));
  }
  const SynchronizationOptions schedule = worker_.session().schedule();
  return moment_schedule_.period(worker_.environment().config.topology.regular_peers(),
                                 *payload_bytes_ / schedule.fragments, schedule.local_steps);
}

void UpdateRule::observe_moments(const MomentWork& work, const HostValues& results) {
  statistics_.lr_scale().moments().observe(work, results);
}

bool UpdateRule::sees_update() const { return worker_.session().sees_update(); }

std::uint32_t UpdateRule::fragments() const { return worker_.session().fragments_in_step(); }

Result<> UpdateRule::begin_update(std::span<const ParameterGroup> groups) {
  if (!sees_update()) return {};
  const Vector slice = worker_.model_slice();
  const std::vector<MomentumRange> lookahead = parameters_.momentum_ranges(groups, fragments());
  return worker_.wait_within_step([&] { return worker_.session().begin_update(slice, lookahead); });
}

Result<> UpdateRule::end_update(std::span<const ParameterGroup> groups,
                                std::span<const ScaledUpdate> scaled) {
  if (worker_.step_has_failed() || !sees_update()) return {};
  std::vector<TensorUpdate> updates = parameters_.tensor_updates(groups, scaled, fragments());
  // These steps gossip only if the exact start is shorter than usual.
  for (TensorUpdate& update : updates) update.is_early = worker_.steps() < kTunedExactSteps;
  return worker_.session().end_update(worker_.model_slice(), updates);
}

bool UpdateRule::reports_for_run() const {
  const Group& group = worker_.session().group();
  return worker_.environment().node.is_leader() && group.rank() == group.aggregator();
}

std::optional<UpdateReport> UpdateRule::report() {
  if (!largest_lr_scale_) return std::nullopt;
  ShadowOptimizer& shadow = statistics_.lr_scale().shadow();
  UpdateReport result{.lr_scale = *largest_lr_scale_, .agreement = shadow.agreement()};
  largest_lr_scale_.reset();

  worker_.log("lr_scale", result.lr_scale);
  if (result.agreement) worker_.log("agreement", *result.agreement);
  if (!reports_for_run()) return result;
  result.warning = shadow.take_spike_warning();
  if (result.warning) return result;
  if (const std::optional<std::string> finding = shadow.take_agreement_warning(can_share_moments_)) {
    const RunConfig& config = worker_.environment().config;
    std::vector<Remedy> candidates;
    if (config.mixing.optimizer_state_every == 0 && samples_are_aligned(worker_.session()))
      candidates.push_back(set_key("mixing.optimizer_state_every", "10"));
    candidates.push_back(set_key("algorithm", "all-reduce"));
    result.warning =
        *finding + "; " + recommend(config, "give every peer a random sample of all data", candidates);
  }
  return result;
}

}  // namespace gossamer
