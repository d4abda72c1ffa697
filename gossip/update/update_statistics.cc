#include "gossip/update/update_statistics.h"

#include <algorithm>
#include <string_view>
#include <utility>

namespace gossamer {
namespace {

constexpr std::string_view kUpdateStatisticsFormat = "gossamer update statistics 3";

void write_observations(const std::vector<UpdateObservation>& updates, Writer& to) {
  to.put<std::uint64_t>(updates.size());
  for (const UpdateObservation& update : updates) {
    to.put<std::uint64_t>(update.tensors.size());
    for (const UpdateObservation::Entry& tensor : update.tensors) {
      to.put(tensor.key);
      to.put(tensor.size);
      to.put(tensor.sample_size);
      to.put<std::uint8_t>(tensor.is_matrix);
      to.put<std::uint8_t>(tensor.is_used);
    }
    to.array(update.samples.span);
    to.array(update.steps.span);
    to.put(update.normalization.momentum);
    to.put(update.normalization.second_moment);
    to.put(update.normalization.epsilon);
    to.put<std::uint8_t>(update.normalization.factored);
    to.put<std::uint8_t>(update.normalization.adam);
    to.put(update.used.lr_scale);
    to.put(update.used.second_moment);
    to.put(update.used.share_factor);
    to.put<std::uint8_t>(update.is_averaged);
  }
}

std::vector<UpdateObservation> read_update_observations(Reader& from) {
  std::vector<UpdateObservation> updates;
  for (auto left = from.get<std::uint64_t>(); left > 0 && from.ok(); --left) {
    UpdateObservation& update = updates.emplace_back();
    for (auto tensors = from.get<std::uint64_t>(); tensors > 0 && from.ok(); --tensors) {
      UpdateObservation::Entry& tensor = update.tensors.emplace_back();
      tensor.key = from.get<std::uint32_t>();
      tensor.size = from.get<std::uint64_t>();
      tensor.sample_size = from.get<std::uint32_t>();
      tensor.is_matrix = from.get<std::uint8_t>() != 0;
      tensor.is_used = from.get<std::uint8_t>() != 0;
    }
    update.samples = HostValues::of(from.vector<float>());
    update.steps = HostValues::of(from.vector<float>());
    update.normalization.momentum = from.get<double>();
    update.normalization.second_moment = from.get<double>();
    update.normalization.epsilon = from.get<double>();
    update.normalization.factored = from.get<std::uint8_t>() != 0;
    update.normalization.adam = from.get<std::uint8_t>() != 0;
    update.used.lr_scale = from.get<double>();
    update.used.second_moment = from.get<double>();
    update.used.share_factor = from.get<double>();
    update.is_averaged = from.get<std::uint8_t>() != 0;
    if (!update.has_consistent_sizes()) from.fail();
  }
  return updates;
}

void write_observations(const std::vector<BatchObservation>& observations, Writer& to) {
  to.put<std::uint64_t>(observations.size());
  for (const BatchObservation& observation : observations) {
    to.text(observation.name);
    to.array(observation.values.span);
    to.put(observation.subset);
    to.put<std::uint8_t>(observation.is_averaged);
    to.put<std::uint8_t>(observation.is_replicated);
  }
}

std::vector<BatchObservation> read_batch_observations(Reader& from) {
  std::vector<BatchObservation> observations;
  for (auto left = from.get<std::uint64_t>(); left > 0 && from.ok(); --left) {
    BatchObservation& observation = observations.emplace_back();
    observation.name = from.text();
    observation.values = HostValues::of(from.vector<float>());
    observation.subset = from.get<std::uint32_t>();
    observation.is_averaged = from.get<std::uint8_t>() != 0;
    observation.is_replicated = from.get<std::uint8_t>() != 0;
    if (observation.values.span.empty()) from.fail();
  }
  return observations;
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

void UpdateStatistics::save_for_node(Writer& to) const {
  lr_scale_.save(to);
  write_observations(previous_updates_, to);  // end_updates() has moved this step's there
  write_observations(statistics_, to);
}

Result<> UpdateStatistics::load_from_node(Reader& from) {
  LrScaleEstimator estimator = LrScaleEstimator::load(from, true);
  const std::vector<UpdateObservation> updates = read_update_observations(from);
  const std::vector<BatchObservation> statistics = read_batch_observations(from);
  if (!from.ok()) return fail(Errc::corrupt, "another process of this node sent malformed statistics");

  // Each process samples other elements, so this one keeps its shadow. It must still count the updates,
  // because the processes gather their statistics only once there has been one.
  estimator.shadow() = std::move(lr_scale_.shadow());
  lr_scale_.moments().copy_corrections(estimator.moments());
  estimator.moments() = std::move(lr_scale_.moments());
  lr_scale_ = std::move(estimator);
  for (const UpdateObservation& update : updates)
    previous_updates_.push_back({.is_averaged = update.is_averaged});

  // Each process reports the node's gradient norms to the processes with its local rank on the other nodes.
  std::erase_if(statistics_, [](const BatchObservation& own) { return own.is_replicated; });
  for (const BatchObservation& observation : statistics) {
    if (observation.is_replicated) statistics_.push_back(observation);
  }
  return {};
}

void UpdateStatistics::save(Writer& to) const {
  to.text(kUpdateStatisticsFormat);
  lr_scale_.save(to);
  batch_.save(to);
  write_observations(previous_updates_, to);
  write_observations(updates_, to);
  write_observations(previous_statistics_, to);
  write_observations(statistics_, to);
  to.put<std::uint64_t>(calls_.size());
  for (const auto& [series, count] : calls_) {
    to.text(series);
    to.put(count);
  }
}

Result<> UpdateStatistics::load(Reader& from, bool own) {
  if (from.text() != kUpdateStatisticsFormat) from.fail();
  UpdateStatistics loaded(arrival_);
  loaded.lr_scale_ = LrScaleEstimator::load(from, own);
  loaded.batch_ = BatchStatistics::load(from, own);
  loaded.previous_updates_ = read_update_observations(from);
  loaded.updates_ = read_update_observations(from);
  loaded.previous_statistics_ = read_batch_observations(from);
  loaded.statistics_ = read_batch_observations(from);
  for (auto left = from.get<std::uint64_t>(); left > 0 && from.ok(); --left) {
    const std::string series = from.text();
    loaded.calls_[series] = from.get<std::uint32_t>();
  }
  if (!from.ok()) {
    return fail(Errc::corrupt,
                "the saved state of the update rule is truncated, or from another version of Gossamer; "
                "resume from another checkpoint, or take only its weights with start_from");
  }
  if (!own) {
    loaded.previous_updates_.clear();
    loaded.updates_.clear();
    loaded.previous_statistics_.clear();
    loaded.statistics_.clear();
    loaded.calls_.clear();
  }
  *this = std::move(loaded);
  return {};
}

}  // namespace gossamer
