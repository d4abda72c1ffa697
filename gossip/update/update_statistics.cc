#include "gossip/update/update_statistics.h"

#include <algorithm>
#include <optional>
#include <string_view>
#include <utility>

#include "gossip/update/stored_values.h"

namespace gossamer {
namespace {

constexpr std::string_view kUpdateStatisticsRecord = "update_statistics";

using StoredUpdates = google::protobuf::RepeatedPtrField<stored::ObservedUpdate>;
using StoredStatistics = google::protobuf::RepeatedPtrField<stored::ObservedStatistic>;

void save_observations(const std::vector<UpdateObservation>& updates, StoredUpdates& to) {
  for (const UpdateObservation& update : updates) {
    stored::ObservedUpdate& saved = *to.Add();
    for (const UpdateObservation::Entry& tensor : update.tensors) {
      stored::ObservedUpdate::Entry& entry = *saved.add_tensors();
      entry.set_key(tensor.key);
      entry.set_size(tensor.size);
      entry.set_sample_size(tensor.sample_size);
      entry.set_is_matrix(tensor.is_matrix);
      entry.set_is_used(tensor.is_used);
    }
    save_list(update.samples.span, *saved.mutable_samples());
    save_list(update.steps.span, *saved.mutable_steps());
    save_normalization(update.normalization, *saved.mutable_normalization());
    saved.set_lr_scale(update.used.lr_scale);
    saved.set_second_moment(update.used.second_moment);
    saved.set_share_factor(update.used.share_factor);
    saved.set_is_averaged(update.is_averaged);
  }
}

// Returns false if an observation is invalid.
bool load_observations(const StoredUpdates& from, std::vector<UpdateObservation>& updates) {
  for (const stored::ObservedUpdate& saved : from) {
    UpdateObservation& update = updates.emplace_back();
    for (const stored::ObservedUpdate::Entry& entry : saved.tensors())
      update.tensors.push_back(
          {entry.key(), entry.size(), entry.sample_size(), entry.is_matrix(), entry.is_used()});
    update.samples = HostValues::of(load_list(saved.samples()));
    update.steps = HostValues::of(load_list(saved.steps()));
    update.normalization = load_normalization(saved.normalization());
    update.used.lr_scale = saved.lr_scale();
    update.used.second_moment = saved.second_moment();
    update.used.share_factor = saved.share_factor();
    update.is_averaged = saved.is_averaged();
    if (!update.has_consistent_sizes()) return false;
  }
  return true;
}

void save_observations(const std::vector<BatchObservation>& observations, StoredStatistics& to) {
  for (const BatchObservation& observation : observations) {
    stored::ObservedStatistic& saved = *to.Add();
    save_list(observation.values.span, *saved.mutable_values());
    saved.set_name(observation.name);
    saved.set_subset(observation.subset);
    saved.set_is_averaged(observation.is_averaged);
    saved.set_is_replicated(observation.is_replicated);
  }
}

// Returns false if an observation is invalid.
bool load_observations(const StoredStatistics& from, std::vector<BatchObservation>& observations) {
  for (const stored::ObservedStatistic& saved : from) {
    if (saved.values().empty()) return false;
    observations.push_back({.name = saved.name(),
                            .values = HostValues::of(load_list(saved.values())),
                            .subset = saved.subset(),
                            .is_averaged = saved.is_averaged(),
                            .is_replicated = saved.is_replicated()});
  }
  return true;
}

}  // namespace

bool UpdateObservation::has_consistent_sizes() const {
  std::size_t sampled = 0;
  for (const Entry& tensor : tensors) sampled += tensor.sample_size;
  if (steps.span.empty()) return samples.span.size() == sampled;
  return steps.span.size() == tensors.size() && samples.span.size() == 2 * sampled;
}

void UpdateStatistics::add_update(UpdateObservation update) {
  if (arrival_ == SampleArrival::at_once)
    apply(update);
  else
    updates_.push_back(std::move(update));
}

void UpdateStatistics::apply(const UpdateObservation& update) {
  const std::span<const float> values = update.samples.span;
  std::vector<TensorSample> samples;
  std::size_t offset = 0;
  for (const UpdateObservation::Entry& tensor : update.tensors) {
    samples.push_back({.key = tensor.key,
                       .size = tensor.size,
                       .is_matrix = tensor.is_matrix,
                       .gradient = values.subspan(offset, tensor.sample_size),
                       .is_used = tensor.is_used});
    offset += tensor.sample_size;
  }
  for (std::size_t i = 0; i < update.steps.span.size(); ++i) {
    samples[i].steps = static_cast<std::uint64_t>(update.steps.span[i]);
    samples[i].squares = values.subspan(offset, update.tensors[i].sample_size);
    offset += update.tensors[i].sample_size;
  }
  lr_scale_.observe(samples, update.normalization, update.used, update.is_averaged);
}

void UpdateStatistics::end_updates() {
  for (const UpdateObservation& update : previous_updates_) apply(update);
  previous_updates_ = std::exchange(updates_, {});
  lr_scale_.moments().end_updates();
}

void UpdateStatistics::add_statistic(BatchObservation observation) {
  statistics_.push_back(std::move(observation));
}

void UpdateStatistics::add_spike(std::span<const std::uint32_t> tensors, double share) {
  for (const std::uint32_t tensor : tensors) spike_shares_[tensor] = share;
}

double UpdateStatistics::spike_share(std::span<const std::uint32_t> tensors) const {
  double largest = 0;
  for (const std::uint32_t tensor : tensors) {
    const auto found = spike_shares_.find(tensor);
    if (found != spike_shares_.end()) largest = std::max(largest, found->second);
  }
  return largest;
}

void UpdateStatistics::end_step() {
  for (const BatchObservation& observation : previous_statistics_) {
    const std::span<const float> values = observation.values.span;
    if (observation.is_averaged)
      batch_.observe_averaged(observation.name, values.front());
    else
      batch_.observe(observation.name, values.front(), values.subspan(1), observation.subset);
  }
  previous_statistics_ = std::exchange(statistics_, {});
  calls_.clear();
  spike_shares_.clear();
}

void UpdateStatistics::save_for_node(const StateWriter& to) const {
  stored::UpdateStatisticsState state;
  lr_scale_.save(*state.mutable_lr_scale());
  save_observations(previous_updates_,
                    *state.mutable_previous_updates());  // this step's, since end_updates()
  save_observations(statistics_, *state.mutable_statistics());
  to.message(kUpdateStatisticsRecord, state);
}

Result<> UpdateStatistics::load_from_node(const StateReader& from) {
  GOSSAMER_TRY_ASSIGN(const auto state, from.message<stored::UpdateStatisticsState>(kUpdateStatisticsRecord));
  std::optional<LrScaleEstimator> estimator = LrScaleEstimator::load(state.lr_scale(), true);
  std::vector<UpdateObservation> updates;
  std::vector<BatchObservation> statistics;
  const bool is_valid = estimator && load_observations(state.previous_updates(), updates) &&
                        load_observations(state.statistics(), statistics);
  if (!is_valid) return fail(Errc::corrupt, "another process of this node sent malformed statistics");

  // Each process samples other elements, so this one keeps its shadow. It must still count the updates,
  // because the processes gather their statistics only once there has been one.
  estimator->shadow() = std::move(lr_scale_.shadow());
  lr_scale_.moments().copy_from_replica(estimator->moments());
  estimator->moments() = std::move(lr_scale_.moments());
  lr_scale_ = std::move(*estimator);
  for (const UpdateObservation& update : updates)
    previous_updates_.push_back({.is_averaged = update.is_averaged});

  // Each process reports the node's gradient norms to the processes with its local rank on the other nodes.
  std::erase_if(statistics_, [](const BatchObservation& own) { return own.is_replicated; });
  for (const BatchObservation& observation : statistics) {
    if (observation.is_replicated) statistics_.push_back(observation);
  }
  return {};
}

void UpdateStatistics::save(const StateWriter& to) const {
  stored::UpdateStatisticsState state;
  lr_scale_.save(*state.mutable_lr_scale());
  batch_.save(*state.mutable_batch());
  sample_means_.save(*state.mutable_sample_means());
  save_observations(previous_updates_, *state.mutable_previous_updates());
  save_observations(updates_, *state.mutable_updates());
  save_observations(previous_statistics_, *state.mutable_previous_statistics());
  save_observations(statistics_, *state.mutable_statistics());
  for (const auto& [series, count] : calls_) {
    stored::UpdateStatisticsState::Calls& calls = *state.add_calls();
    calls.set_series(series);
    calls.set_count(count);
  }
  to.message(kUpdateStatisticsRecord, state);
}

Result<> UpdateStatistics::load(const StateReader& from, bool own) {
  GOSSAMER_TRY_ASSIGN(const auto state, from.message<stored::UpdateStatisticsState>(kUpdateStatisticsRecord));
  std::optional<LrScaleEstimator> lr_scale = LrScaleEstimator::load(state.lr_scale(), own);
  std::optional<BatchStatistics> batch = BatchStatistics::load(state.batch(), own);
  if (!lr_scale || !batch) return from.invalid(kUpdateStatisticsRecord);

  UpdateStatistics loaded(arrival_);
  loaded.lr_scale_ = std::move(*lr_scale);
  loaded.batch_ = std::move(*batch);
  if (own) {
    const bool is_valid = load_observations(state.previous_updates(), loaded.previous_updates_) &&
                          load_observations(state.updates(), loaded.updates_) &&
                          load_observations(state.previous_statistics(), loaded.previous_statistics_) &&
                          load_observations(state.statistics(), loaded.statistics_);
    if (!is_valid) return from.invalid(kUpdateStatisticsRecord);
    loaded.sample_means_ = SampleMeans::load(state.sample_means());
    for (const auto& calls : state.calls()) loaded.calls_[calls.series()] = calls.count();
  }
  *this = std::move(loaded);
  return {};
}

}  // namespace gossamer
