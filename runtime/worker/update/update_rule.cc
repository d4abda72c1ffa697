#include "runtime/worker/update/update_rule.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "gossip/algorithms.h"
#include "runtime/config/check_run.h"
#include "runtime/config/composition.h"
#include "runtime/coordination/statistics/routes.h"
#include "runtime/node/node_group.h"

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

UpdateRule::UpdateRule(UpdateHost& host, UpdateStatistics& statistics, std::vector<ParameterTensor> tensors,
                       ClippingOptions clipping)
    : host_(host),
      statistics_(statistics),
      parameters_(make_parameter_table(std::move(tensors), host.node())),
      batch_(host, statistics, std::move(clipping)),
      moment_schedule_(make_moment_schedule(parameters_, host.node())) {}

std::optional<double> UpdateRule::fixed_lr_scale() const {
  const double setting = host_.config().trainer.optimizer.lr_scale;
  if (setting > 0) return setting;
  return std::nullopt;
}

double UpdateRule::nominal_lr_scale() const {
  if (const std::optional<double> fixed = fixed_lr_scale()) return *fixed;
  return max_lr_scale(host_.config(), host_.member_count());
}

bool UpdateRule::weighs_updates() const { return host_.balanced() && !host_.exchanges_gradients(); }

double UpdateRule::gradient_weight() const {
  return weighs_updates() ? host_.shares().at(host_.steps()).weight_of(host_.rank()) : 1;
}

// This also runs without `balance`, because a later job may begin or cease to use that.
double UpdateRule::share_factor(const ScaledUpdate& update) {
  const double weight = update.is_averaged ? 1 : gradient_weight();
  if (update.normalization.second_moment == 0) return std::sqrt(weight);  // it divides by the current size

  MomentWeight& remembered = statistics_.lr_scale().moment_weight();
  if (host_.optimizer_average_due()) remembered.reset_to_mean();  // the previous step has ended with that
  const double power = update.is_averaged ? 1 / static_cast<double>(host_.member_count()) : 1;
  remembered.add(host_.steps() + 1, weight, power, update.multipliers.second_moment);
  if (shares_moments(update)) remembered.reset_to_mean();
  return remembered.factor();
}

bool UpdateRule::can_share_moments() const {
  return host_.config().mixing.optimizer_state_every == 0 && has_aligned_samples(host_.schedule());
}

// With unequal shares, share_factor() would have to know which tensors have had their turn.
bool UpdateRule::shares_without_skew() const {
  const ExchangeOptions& options = host_.planned_options();
  return options.tuned && !options.keeps_first_rule && !weighs_updates() && steps_per_turn() > 0;
}

bool UpdateRule::shares_moments(const ScaledUpdate& update) const {
  if (!update.replaces_beta2() || !can_share_moments()) return false;
  return statistics_.lr_scale().shadow().is_skewed() || shares_without_skew();
}

bool UpdateRule::measures_multipliers() const { return !fixed_lr_scale() && nominal_lr_scale() > 1; }

bool UpdateRule::measures_local_gradients() const {
  return measures_multipliers() && !host_.in_exact_start();
}

// Returns how many times longer than DDP's the memory of Adam's second moment is. With the number of peers, a
// peer remembers as many samples as DDP. Early in a run, such a memory would mostly hold the first gradients,
// which are unlike the later ones. Shared moments can forget those sooner, as long as a peer's own gradients
// do not replace them between two turns. There are only two values, because a compiled optimizer is compiled
// again for each beta2.
double UpdateRule::moment_memory(double beta2) const {
  constexpr double kMinRememberedTurns = 3;
  const auto peers = static_cast<double>(host_.member_count());
  if (!can_share_moments() || !shares_without_skew()) return peers;
  const double ddp_steps = 1 / (1 - beta2);
  const bool is_early = static_cast<double>(host_.steps()) < peers * ddp_steps;
  const bool spans_turns =
      std::sqrt(peers) * ddp_steps >= kMinRememberedTurns * static_cast<double>(steps_per_turn());
  return is_early && spans_turns ? std::sqrt(peers) : peers;
}

ScaledUpdate UpdateRule::scale(std::vector<std::uint32_t> tensors, std::vector<std::uint32_t> keys,
                               const Normalization& normalization) {
  GOSSAMER_CHECK(tensors.size() == keys.size(), "expected one key per tensor");
  ScaledUpdate update{.tensors = std::move(tensors),
                      .keys = std::move(keys),
                      .normalization = normalization,
                      .multipliers = {.second_moment = normalization.second_moment},
                      .needs_samples = measures_multipliers(),
                      .is_averaged = host_.in_exact_start()};
  // An averaged gradient needs no multiplier. Its samples only give the shadow the optimizer's history.
  if (!update.is_averaged) {
    if (update.needs_samples) {
      const ShadowOptimizer& shadow = statistics_.lr_scale().shadow();
      update.multipliers = shadow.multipliers(
          update.keys, normalization, host_.member_count(), statistics_.update_delay(),
          statistics_.spike_share(update.tensors), moment_memory(normalization.second_moment));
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
  if (!update.needs_samples || !update.normalization.adam || !can_share_moments()) return MomentWork();

  GOSSAMER_TRY_ASSIGN(const std::uint64_t period, moment_period());
  const SynchronizationOptions schedule = host_.schedule();
  MomentSharing& sharing = statistics_.lr_scale().moments();
  sharing.set_steps_per_turn(period * schedule.local_steps);
  if (!shares_moments(update)) return MomentWork();

  const std::uint64_t step = host_.steps() + 1;
  const bool is_skewed = statistics_.lr_scale().shadow().is_skewed();
  if (is_skewed && !std::exchange(has_announced_skew_, true) && host_.reports_for_run()) {
    host_.log().info(
        "the peers' updates have agreed poorly with DDP's, as with skewed shards\n"
        "from step {} on, they replace Adam's second moments with a common estimate every {} steps",
        step, steps_per_turn());
    if (schedule.fragments > 1 && schedule.local_steps == 1)
      host_.log().warn(
          "the peers' shards seem to be skewed, and {} fragments then cost far more quality than with "
          "shuffled data\n"
          "give every peer a random sample of all data, or lower `synchronization.fragments`, which "
          "sends more per step",
          schedule.fragments);
  }
  return sharing.take_work(moment_schedule_, update, schedule.exchanges_in(step),
                           schedule.exchanges_after(step) ? period : 0,
                           is_skewed ? MomentCorrection::replace : MomentCorrection::rescale);
}

// It depends on the size of the run, and not on its current members, whom the peers may count differently.
Result<std::uint64_t> UpdateRule::moment_period() {
  if (!payload_bytes_) {
    GOSSAMER_TRY_ASSIGN(const auto codec, compose_codec(host_.config()));
    Layout layout;
    for (const ParameterTensor& tensor : parameters_.tensors())
      if (tensor.size() > 0) layout.add(std::to_string(tensor.offset), tensor.shape);
    payload_bytes_ = static_cast<double>(codec->capacity(layout));
  }
  const SynchronizationOptions schedule = host_.schedule();
  return moment_schedule_.period(host_.config().topology.regular_peers(),
                                 *payload_bytes_ / schedule.fragments, schedule.local_steps);
}

void UpdateRule::observe_moments(const MomentWork& work, const HostValues& results) {
  statistics_.lr_scale().moments().observe(work, results);
}

bool UpdateRule::sees_update() const { return host_.sees_update(); }

std::uint32_t UpdateRule::fragments() const { return host_.fragments_in_step(); }

Result<> UpdateRule::begin_update(std::span<const ParameterGroup> groups) {
  if (!sees_update()) return {};
  return host_.begin_update(parameters_.momentum_ranges(groups, fragments()));
}

Result<> UpdateRule::end_update(std::span<const ParameterGroup> groups,
                                std::span<const ScaledUpdate> scaled) {
  if (!sees_update()) return {};
  std::vector<TensorUpdate> updates = parameters_.tensor_updates(groups, scaled, fragments());
  // SGD is linear, so the mean of a blocking step's updates is DDP's update. Each peer would damp its own in
  // another way, which would let the differences between the peers disturb that mean.
  const bool matches_ddp = waits_for_tuned_hops(host_.planned_options()) &&
                           std::ranges::none_of(groups, &ParameterGroup::adaptive);
  for (TensorUpdate& update : updates) {
    if (matches_ddp) update.columns = 0;
    // These steps gossip only if the exact start is shorter than usual.
    update.is_early = host_.steps() < kTunedExactSteps;
  }
  return host_.end_update(updates);
}

std::optional<UpdateReport> UpdateRule::report() {
  if (!largest_lr_scale_) return std::nullopt;
  ShadowOptimizer& shadow = statistics_.lr_scale().shadow();
  UpdateReport result{.lr_scale = *largest_lr_scale_, .agreement = shadow.agreement()};
  largest_lr_scale_.reset();

  host_.log_metric("lr_scale", result.lr_scale);
  if (result.agreement) host_.log_metric("agreement", *result.agreement);
  if (!host_.reports_for_run()) return result;
  result.warning = shadow.take_spike_warning();
  if (result.warning) return result;
  const bool has_remedy = can_share_moments() && steps_per_turn() > 0;
  if (const std::optional<std::string> finding = shadow.take_agreement_warning(has_remedy)) {
    const RunConfig& config = host_.config();
    std::vector<Remedy> candidates;
    if (can_share_moments()) candidates.push_back(set_key("mixing.optimizer_state_every", "10"));
    candidates.push_back(set_key("algorithm", "all-reduce"));
    result.warning =
        *finding + "; " + recommend(config, "give every peer a random sample of all data", candidates);
  }
  return result;
}

}  // namespace gossamer
