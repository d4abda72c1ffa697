#include "gossip/update/shadow_optimizer.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <numbers>
#include <numeric>
#include <utility>

#include "base/message.h"
#include "base/random.h"
#include "gossip/update/host_values.h"
#include "gossip/update/stored_values.h"
#include "gossip/update/update.pb.h"

namespace gossamer {
namespace {

constexpr double kMultiplierDecay = 0.7;
constexpr double kUpdateDecay = 0.9;
constexpr double kAgreementDecay = 0.97;
// Peers whose gradients cancel would need any multiplier, and their own updates would drive them apart. It is
// therefore at most this many times what independent peers need.
constexpr double kCancellationLimit = 1.25;
// The multiplier makes up for a stale second moment, but would be a few steps late if large gradients
// returned. Beyond this factor, the moment therefore forgets at the script's rate.
constexpr double kMaxStaleness = 1.5;
// The limit of a multiplier, relative to the sqrt(peers) that noise needs. It starts at 1 and rises with the
// updates, because a young second moment changes faster than the sums arrive.
constexpr double kMaxRatio = 4;
constexpr double kStepsPerRatio = 16;
// Below the square of the usual beta1, the updates of a weight without gradients would grow.
constexpr double kMinSpikeDecay = 0.81;
// Local steps leave gaps between the samples, but a second moment needs several of them.
constexpr double kMinSkippedDecay = 0.9;
// Shuffled data reaches 0.85 or more. An optimizer that takes only signs reaches 2 / pi of that under noise.
constexpr double kPoorAgreement = 0.75;
constexpr double kSignAgreement = 2 / std::numbers::pi;
constexpr std::uint64_t kPoorComparisons = 100;
constexpr std::uint64_t kPoorComparisonsWithRemedy = 400;
// With shuffled data, a peer's deviation from the mean gradient is noise, of which nothing lasts. If this
// share of its power does, a higher agreement is already a sign of skewed shards.
constexpr double kLastingShare = 0.1;
constexpr double kReducedAgreement = 0.9;
// The multipliers of a small sample can fall this far by chance.
constexpr double kReportedOvershoot = 2;
constexpr std::size_t kMinOvershootSize = 128;  // parameters

bool has_consistent_sizes(const wire::GradientSamples& samples) {
  if (samples.counts_size() != samples.keys_size()) return false;
  if (samples.powers().size() != static_cast<std::size_t>(samples.keys_size()) * kBf16Bytes) return false;
  std::uint64_t bytes = 0;
  for (const std::uint64_t count : samples.counts()) bytes += count * kBf16Bytes;
  return samples.gradients().size() == bytes && samples.normalized().size() == bytes;
}

bool have_same_tensors(const wire::GradientSamples& first, const wire::GradientSamples& second) {
  return has_consistent_sizes(first) && has_consistent_sizes(second) &&
         std::ranges::equal(first.keys(), second.keys()) &&
         std::ranges::equal(first.counts(), second.counts());
}

double bias_correction(double decay, std::uint64_t steps) {
  return 1 - std::pow(decay, static_cast<double>(steps));
}

// The sampled elements of all tensors together.
std::size_t total_sample_size(std::size_t model_size) {
  constexpr std::size_t kElementsPerValue = 512;
  constexpr std::size_t kMinTotal = 512;
  constexpr std::size_t kMaxTotal = 16384;
  return std::clamp(model_size / kElementsPerValue, kMinTotal, kMaxTotal);
}

// The index in a sample of `sampled` elements of the i-th of the `sent` ones.
std::size_t index_in_sample(std::size_t i, std::size_t sent, std::size_t sampled) {
  return i * sampled / sent;
}

}  // namespace

SampleThinning choose_thinning(std::size_t model_size, std::size_t fragments, std::size_t processes) {
  constexpr std::size_t kMinPerTensor = 16;
  if (fragments == 1) return {};
  // The sample suits half a fragment, because a peer that rests in one of two hops still sends all
  // statistics.
  const std::size_t affordable = total_sample_size(model_size / fragments / 2);
  return {.share = static_cast<double>(affordable) / static_cast<double>(total_sample_size(model_size)),
          .min_count = (kMinPerTensor + processes - 1) / processes};
}

SamplePositions choose_sample(std::size_t size, std::size_t tensors, std::size_t model_size,
                              std::size_t process, std::size_t processes) {
  constexpr std::size_t kMin = 8;
  constexpr std::size_t kMax = 512;
  if (size == 0) return {};
  const std::size_t count = std::min(size, std::clamp(total_sample_size(model_size) / tensors, kMin, kMax));
  // A stride that shares a factor with the length of a row would visit only some columns.
  std::size_t stride = size / count;
  while (std::gcd(stride, size) != 1) --stride;
  const std::size_t margin = (size - 1 - (count - 1) * stride) / 2;
  const std::size_t begin = (count * process + processes - 1) / processes;
  const std::size_t end = (count * (process + 1) + processes - 1) / processes;
  if (begin == end) return {};
  return {margin + begin * stride, stride, end - begin};
}

void ShadowOptimizer::SecondMoment::add(std::span<const float> values, double decay, bool shared) {
  const double share = decay < 1 ? 1 - decay : 1;
  double mean = 0;
  if (shared)
    for (const double value : values) mean += value * value / static_cast<double>(values.size());
  for (std::size_t i = 0; i < values.size(); ++i) {
    const double square = shared ? mean : double{values[i]} * values[i];
    squares[i] = decay * squares[i] + share * square;
  }
  weight = decay * weight + share;
}

double ShadowOptimizer::SecondMoment::normalize(std::size_t i, double value, double epsilon) const {
  if (squares[i] > 0) return value / (std::sqrt(squares[i] / weight) + epsilon);
  return 0;
}

void ShadowOptimizer::Tensor::restart(std::size_t count, std::uint64_t earlier_steps, double beta2) {
  *this = {.sample = std::vector<float>(count)};
  for (std::vector<double>* values : {&local.squares, &global.squares, &ideal, &actual})
    values->resize(count);
  local.weight = bias_correction(beta2, earlier_steps);
}

// DDP's optimizer would remember the steps before the shadow's first too, at `share` of a peer's power.
void ShadowOptimizer::Tensor::inherit_second_moment(double share) {
  inherits = false;
  global.weight = bias_correction(normalization.second_moment, steps);
  for (std::size_t i = 0; i < sample.size(); ++i)
    global.squares[i] = share * local.squares[i] * global.weight / local.weight;
}

bool ShadowOptimizer::is_stale(std::span<const std::uint32_t> keys) const {
  double excess = 0;
  for (const std::uint32_t key : keys)
    if (const auto found = tensors_.find(key); found != tensors_.end())
      excess += static_cast<double>(found->second.size) * std::log(found->second.staleness / kMaxStaleness);
  return excess > 0;
}

double ShadowOptimizer::Tensor::limit(double value, double peers) const {
  const double largest = std::clamp(static_cast<double>(steps) / kStepsPerRatio, 1., kMaxRatio);
  return std::min(value, largest * std::sqrt(peers));
}

// Returns the mean multiplier over the elements of all measured tensors, or 1 if there are none.
double ShadowOptimizer::mean_ratio(double peers) const {
  double weighted = 0;
  double size = 0;
  for (const auto& [key, tensor] : tensors_) {
    if (tensor.ratio == 0) continue;
    weighted += static_cast<double>(tensor.size) * tensor.limit(tensor.ratio, peers);
    size += static_cast<double>(tensor.size);
  }
  return size > 0 ? weighted / size : 1;
}

Multipliers ShadowOptimizer::multipliers(std::span<const std::uint32_t> keys,
                                         const Normalization& normalization, std::size_t peers,
                                         std::uint64_t unobserved, double spike_share,
                                         std::optional<double> memory) const {
  const auto n = static_cast<double>(peers);
  const double beta2 = normalization.second_moment;
  // The mean covers the tensors of all groups, and only a spike or a tensor without a ratio needs it.
  const auto is_unmeasured = [this](std::uint32_t key) {
    const auto found = tensors_.find(key);
    return found != tensors_.end() && !(found->second.ratio > 0);
  };
  double usual_ratio = 1;
  if (spike_share > 0 || std::ranges::any_of(keys, is_unmeasured)) usual_ratio = mean_ratio(n);
  double usual_beta2 = beta2;
  if (normalization.adam && !is_stale(keys)) usual_beta2 = 1 - ((1 - beta2) / memory.value_or(n));
  Multipliers result{.second_moment = usual_beta2, .usual_second_moment = usual_beta2};
  if (normalization.adam && spike_share > 0) {
    // The ratios are a few steps late. They stay right if a spike adds ratio^2 times as much to the second
    // moment as it does under DDP. The usual beta2 does so only if no other peer shares the spike.
    const double matching = 1 - (1 - beta2) * usual_ratio * usual_ratio * spike_share;
    result.second_moment = std::min(usual_beta2, std::max(matching, kMinSpikeDecay));
  }
  // The weight that this update and the unobserved ones have in the second moment.
  const double gained = 1 - std::pow(usual_beta2, static_cast<double>(unobserved)) * result.second_moment;

  // The optimizer applies the mean multiplier, so that 16-bit weights are rounded at about the right size.
  double weighted = 0;
  double size = 0;
  for (const std::uint32_t key : keys) {
    double& scale = result.residuals.emplace_back(0);
    const auto found = tensors_.find(key);
    if (found == tensors_.end()) continue;
    const Tensor& tensor = found->second;
    // A sample may miss all weights that have gradients, as in a table of which few rows are used.
    const double ratio = tensor.ratio > 0 ? tensor.ratio : usual_ratio;
    scale = tensor.limit(ratio, n);
    if (normalization.adam) {
      // Adam corrects its bias as if it had always had the new beta2.
      const double weight = (1 - gained) * tensor.local.weight + gained;
      scale *= std::sqrt(weight / bias_correction(result.second_moment, tensor.steps + unobserved + 1));
    }
    weighted += static_cast<double>(tensor.size) * scale;
    size += static_cast<double>(tensor.size);
  }
  if (size > 0) result.lr_scale = weighted / size;
  for (double& scale : result.residuals) scale = scale > 0 ? scale / result.lr_scale : 1;
  return result;
}

void ShadowOptimizer::observe(const TensorSample& sample, const Normalization& normalization,
                              const Multipliers& used, bool averaged) {
  Tensor& tensor = tensors_[sample.key];
  if (sample.steps > 0 && sample.steps == tensor.steps) return;  // a fused optimizer has skipped an overflow
  const std::uint64_t steps = sample.steps > 0 ? sample.steps : tensor.steps + 1;
  // The optimizer's state may be older than the shadow, or may have been replaced.
  if (tensor.steps == 0 || steps < tensor.steps || tensor.sample.size() != sample.gradient.size()) {
    tensor.restart(sample.gradient.size(), steps - 1, used.second_moment);
    tensor.inherits = sample.steps > 1;
  }
  tensor.steps = steps;
  tensor.size = sample.size;
  tensor.normalization = normalization;
  const bool shared = normalization.factored && sample.is_matrix;
  tensor.normalization.factored = shared;

  const double momentum = normalization.momentum;
  for (std::size_t i = 0; i < tensor.sample.size(); ++i)
    tensor.sample[i] =
        static_cast<float>(momentum * tensor.sample[i] + (1 - momentum) * finite_or_zero(sample.gradient[i]));
  tensor.local.add(tensor.sample, used.second_moment, shared);
  for (std::size_t i = 0; i < sample.squares.size(); ++i)
    tensor.local.squares[i] = finite_or_zero(sample.squares[i]);
  if (averaged && tensor.inherits) return tensor.inherit_second_moment(1);
  if (averaged) return tensor.global.add(tensor.sample, normalization.second_moment, shared);
  publishes_ = true;
  if (!sample.is_used) return;  // DDP makes an update only if another peer has a gradient

  double epsilon = used.lr_scale * normalization.epsilon;
  if (normalization.adam)
    epsilon *= std::sqrt(bias_correction(used.second_moment, tensor.steps) / tensor.local.weight);
  tensor.share_factor = used.share_factor;
  Sum& own = latest_.sums[sample.key];
  own = {tensor.sample, std::vector<float>(tensor.sample.size())};
  for (std::size_t i = 0; i < tensor.sample.size(); ++i) {
    own.normalized[i] =
        static_cast<float>(used.share_factor * tensor.local.normalize(i, tensor.sample[i], epsilon));
    own.power += own.normalized[i] * own.normalized[i];
  }
}

void ShadowOptimizer::replace_squares(std::uint32_t key, std::span<const float> squares) {
  const auto found = tensors_.find(key);
  if (found == tensors_.end() || found->second.sample.size() != squares.size()) return;
  std::ranges::transform(squares, found->second.local.squares.begin(), finite_or_zero);
}

void ShadowOptimizer::Message::add(const Message& other) {
  is_skewed = is_skewed || other.is_skewed;
  peers += other.peers;
  for (const auto& [key, theirs] : other.sums) {
    const auto [entry, is_new] = sums.try_emplace(key, theirs);
    Sum& sum = entry->second;
    if (is_new || sum.gradient.size() != theirs.gradient.size()) continue;
    for (std::size_t i = 0; i < sum.gradient.size(); ++i) {
      sum.gradient[i] = finite_or_zero(sum.gradient[i] + theirs.gradient[i]);
      sum.normalized[i] = finite_or_zero(sum.normalized[i] + theirs.normalized[i]);
    }
    sum.power = finite_or_zero(sum.power + theirs.power);
  }
}

std::string ShadowOptimizer::Message::encode() const {
  wire::GradientSamples encoded;
  encoded.set_peers(peers);
  encoded.set_is_skewed(is_skewed);
  for (const auto& [key, sum] : sums) {
    encoded.add_keys(key);
    encoded.add_counts(static_cast<std::uint32_t>(sum.gradient.size()));
    append_bf16({&sum.power, 1}, *encoded.mutable_powers());
    append_bf16(sum.gradient, *encoded.mutable_gradients());
    append_bf16(sum.normalized, *encoded.mutable_normalized());
  }
  return encoded.SerializeAsString();
}

ShadowOptimizer::Message ShadowOptimizer::Message::decode(std::string_view bytes) {
  const auto encoded = parse_message<wire::GradientSamples>(bytes);
  if (!encoded || !has_consistent_sizes(*encoded)) return {};
  std::string_view powers = encoded->powers();
  std::string_view gradients = encoded->gradients();
  std::string_view normalized = encoded->normalized();
  Message message{.peers = encoded->peers(), .is_skewed = encoded->is_skewed()};
  for (int i = 0; i < encoded->keys_size(); ++i) {
    Sum& sum = message.sums[encoded->keys(i)];
    sum.gradient.resize(encoded->counts(i));
    sum.normalized.resize(encoded->counts(i));
    take_bf16(powers, {&sum.power, 1});
    take_bf16(gradients, sum.gradient);
    take_bf16(normalized, sum.normalized);
  }
  return message;
}

ShadowOptimizer::Sum ShadowOptimizer::Sum::thinned(std::size_t count) const {
  if (count == gradient.size()) return *this;
  Sum part;
  for (std::size_t i = 0; i < count; ++i) {
    const std::size_t index = index_in_sample(i, count, gradient.size());
    part.gradient.push_back(gradient[index]);
    part.normalized.push_back(normalized[index]);
    part.power += normalized[index] * normalized[index];
  }
  return part;
}

// Returns how many of a tensor's `sampled` elements a message carries.
std::size_t ShadowOptimizer::sent_count(std::size_t sampled) const {
  const auto count = static_cast<std::size_t>(thinning_.share * static_cast<double>(sampled));
  return std::min(std::max(count, thinning_.min_count), sampled);
}

// Returns the probability that the message of `step` includes such a tensor.
double ShadowOptimizer::sending_rate(std::size_t sampled, std::uint64_t step) const {
  constexpr double kUnskippedSteps = 16;    // the multipliers change fastest at the start
  if (!aligned_ || sampled == 0) return 1;  // without common steps, the peers would skip different tensors
  const double affordable =
      thinning_.share * static_cast<double>(sampled) / static_cast<double>(sent_count(sampled));
  return std::min(std::max(affordable, kUnskippedSteps / static_cast<double>(step + 1)), 1.);
}

// A peer has a message in every step from its first on. Its missing gradients count as zeros, as under DDP.
void ShadowOptimizer::publish(std::uint64_t step, bool aligned) {
  aligned_ = aligned;
  if (!publishes_) return;
  Message message{.peers = 1};
  // The peers round their sums differently, so they could not decide this on their own.
  message.is_skewed = aligned && (is_skewed_ || sees_skew());
  for (const auto& [key, sum] : latest_.sums) {
    // All peers draw the same number from [0, 1). Regular turns could always miss a tensor that is used
    // periodically.
    const double draw = static_cast<double>(mix_seed(step, key) >> 11) * 0x1p-53;
    const std::size_t sampled = sum.gradient.size();
    if (draw < sending_rate(sampled, step)) message.sums[key] = sum.thinned(sent_count(sampled));
  }
  latest_ = {};
  pending_[step] = message.encode();
}

std::string ShadowOptimizer::add(std::string_view first, std::string_view second) {
  if (first.empty()) return std::string(second);
  if (second.empty()) return std::string(first);
  // The peers have usually updated the same tensors, whose samples then need no decoding.
  auto samples = parse_message<wire::GradientSamples>(first);
  const auto terms = parse_message<wire::GradientSamples>(second);
  if (samples && terms && have_same_tensors(*samples, *terms)) {
    samples->set_peers(samples->peers() + terms->peers());
    samples->set_is_skewed(samples->is_skewed() || terms->is_skewed());
    add_bf16(terms->powers(), *samples->mutable_powers());
    add_bf16(terms->gradients(), *samples->mutable_gradients());
    add_bf16(terms->normalized(), *samples->mutable_normalized());
    return samples->SerializeAsString();
  }
  Message sum = Message::decode(first);
  sum.add(Message::decode(second));
  return sum.encode();
}

void ShadowOptimizer::complete(std::string_view others, std::size_t, std::size_t) {
  // Samples that repeat, as those of finished peers do, would look like steady gradients.
  const Message theirs = Message::decode(others);
  if (!aligned_) {
    const bool repeats = others == last_others_ && !theirs.sums.empty();
    last_others_ = others;
    if (repeats) return abandon();
  }
  const std::uint64_t step = pending_.begin()->first;
  std::uint64_t elapsed = 1;
  if (compared_step_ > 0 && step > compared_step_) elapsed = step - compared_step_;
  compared_step_ = step;
  const Message own = Message::decode(pending_.begin()->second);
  Message all = own;
  abandon();
  all.add(theirs);
  if (all.peers < 2) return;
  if (all.is_skewed) heard_of_skew_ = true;
  for (const auto& [key, sum] : all.sums) {
    const auto found = tensors_.find(key);
    if (found == tensors_.end()) continue;
    if (own.sums.contains(key)) found->second.track_deviation(own.sums.at(key), sum, all.peers);
    const std::size_t sampled = found->second.sample.size();
    if (sum.gradient.size() == sent_count(sampled))
      found->second.compare(sum, all.peers, static_cast<double>(elapsed) / sending_rate(sampled, step));
  }
  if (agrees_poorly_)
    ++poor_comparisons_;
  else
    poor_comparisons_ = 0;
}

void ShadowOptimizer::Tensor::track_deviation(const Sum& own, const Sum& all, double peers) {
  if (normalization.momentum > 0) return;  // samples of a momentum would make noise last too
  deviation.resize(own.normalized.size());
  deviation_power *= kAgreementDecay;
  lasting_power *= kAgreementDecay;
  for (std::size_t i = 0; i < deviation.size(); ++i) {
    const double now = own.normalized[i] - share_factor * share_factor * all.normalized[i] / peers;
    deviation_power += now * now;
    lasting_power += now * deviation[i];
    deviation[i] = kAgreementDecay * deviation[i] + (1 - kAgreementDecay) * now;
  }
}

bool ShadowOptimizer::sees_skew() const {
  if (poor_comparisons_ >= kPoorComparisons) return true;
  double total = 0;
  double lasting = 0;
  for (const auto& [key, tensor] : tensors_) {
    total += tensor.deviation_power;
    lasting += tensor.lasting_power;
  }
  return agreement_.value_or(1) < kReducedAgreement && lasting > kLastingShare * total;
}

// The optimizer's first moment is left out of both updates. They then come from the same samples, even if
// some steps are missing or repeated, as in an asynchronous run.
void ShadowOptimizer::Tensor::compare(const Sum& sum, double peers, double elapsed) {
  const std::size_t count = sum.gradient.size();
  if (compared != 0 && compared != count) inherits = true;  // the job has resumed with other fragments
  compared = count;
  if (inherits && sum.power > 0) {
    const double joint =
        std::inner_product(sum.normalized.begin(), sum.normalized.end(), sum.normalized.begin(), 0.);
    inherit_second_moment(std::clamp(joint / sum.power, 1., peers) / peers);
  }
  // Each element stands in for the unsent ones that follow it, which a factored second moment also averages.
  std::vector<float> mean(sample.size());
  for (std::size_t sent = 0; sent < count; ++sent) {
    const std::size_t end = index_in_sample(sent + 1, count, mean.size());
    for (std::size_t i = index_in_sample(sent, count, mean.size()); i < end; ++i)
      mean[i] = static_cast<float>(sum.gradient[sent] / peers);
  }
  const double beta2 = normalization.second_moment;
  global.add(mean, std::max(std::pow(beta2, elapsed), std::min(beta2, kMinSkippedDecay)),
             normalization.factored);

  Powers now{.independent = sum.power / (peers * peers), .single = sum.power / peers};
  for (std::size_t sent = 0; sent < count; ++sent) {
    const std::size_t i = index_in_sample(sent, count, mean.size());
    const double wanted = global.normalize(i, mean[i], normalization.epsilon);
    const double made = sum.normalized[sent] / peers;
    now.ideal += wanted * wanted;
    now.actual += made * made;
    ideal[i] = kUpdateDecay * ideal[i] + wanted;
    actual[i] = kUpdateDecay * actual[i] + made;
    now.smooth_ideal += ideal[i] * ideal[i];
    now.smooth_actual += actual[i] * actual[i];
    now.smooth_product += ideal[i] * actual[i];
  }
  for (double* power : {&powers.ideal, &powers.actual, &powers.independent, &powers.single})
    *power *= kMultiplierDecay;
  for (double* power : {&powers.smooth_ideal, &powers.smooth_actual, &powers.smooth_product})
    *power *= kAgreementDecay;
  powers.add(now);
}

void ShadowOptimizer::Powers::add(const Powers& other) {
  ideal += other.ideal;
  actual += other.actual;
  independent += other.independent;
  single += other.single;
  smooth_ideal += other.smooth_ideal;
  smooth_actual += other.smooth_actual;
  smooth_product += other.smooth_product;
}

std::string ShadowOptimizer::statistics() const {
  wire::ShadowStatistics encoded;
  encoded.set_is_skewed(heard_of_skew_);
  for (const auto& [key, tensor] : tensors_) {
    wire::ShadowStatistics::Tensor& entry = *encoded.add_tensors();
    entry.set_key(key);
    entry.set_ideal(tensor.powers.ideal);
    entry.set_actual(tensor.powers.actual);
    entry.set_independent(tensor.powers.independent);
    entry.set_single(tensor.powers.single);
    entry.set_smooth_ideal(tensor.powers.smooth_ideal);
    entry.set_smooth_actual(tensor.powers.smooth_actual);
    entry.set_smooth_product(tensor.powers.smooth_product);
  }
  return encoded.SerializeAsString();
}

void ShadowOptimizer::update(std::span<const std::string> statistics) {
  // Updates are about 1. Smaller sums are only the fading remains of earlier steps.
  constexpr double kNegligible = 1e-30;
  std::map<std::uint32_t, Powers> totals;
  for (const std::string& process : statistics) {
    const auto encoded = parse_message<wire::ShadowStatistics>(process);
    if (!encoded) continue;
    if (encoded->is_skewed()) is_skewed_ = true;
    for (const wire::ShadowStatistics::Tensor& entry : encoded->tensors()) {
      totals[entry.key()].add({.ideal = entry.ideal(),
                               .actual = entry.actual(),
                               .independent = entry.independent(),
                               .single = entry.single(),
                               .smooth_ideal = entry.smooth_ideal(),
                               .smooth_actual = entry.smooth_actual(),
                               .smooth_product = entry.smooth_product()});
    }
  }

  double agreeing = 0;
  double attainable = 0;
  double all = 0;
  double log_overshoot = 0;
  for (auto& [key, tensor] : tensors_) {
    const Powers& total = totals[key];
    if (std::min(total.ideal, total.independent) < kNegligible) continue;
    const double actual =
        std::max(std::sqrt(total.actual), std::sqrt(total.independent) / kCancellationLimit);
    const double used = std::exchange(tensor.ratio, std::sqrt(total.ideal) / actual);
    // Until DDP's optimizer begins to forget, a longer memory cannot be the cause of a difference.
    if (static_cast<double>(tensor.steps) * (1 - tensor.normalization.second_moment) > 1)
      tensor.staleness = std::sqrt(total.ideal / total.single);
    const auto size = static_cast<double>(tensor.size);
    agreeing +=
        size * total.smooth_product / (std::sqrt(total.smooth_ideal * total.smooth_actual) + kNegligible);
    const double best_agreement = tensor.normalization.second_moment > 0 ? 1 : kSignAgreement;
    attainable += size * best_agreement;
    all += size;
    if (used > 0 && tensor.normalization.adam) log_overshoot += size * std::log(used / tensor.ratio);
  }
  if (all == 0) return;
  if (aligned_ && all >= kMinOvershootSize) overshoot_ = std::max(overshoot_, std::exp(log_overshoot / all));
  agreement_ = agreeing / all;
  agrees_poorly_ = agreeing < kPoorAgreement * attainable;
}

std::optional<std::string> ShadowOptimizer::take_spike_warning() {
  if (!(overshoot_ > kReportedOvershoot) || std::exchange(warned_of_overshoot_, true)) return std::nullopt;
  return fmt::format(
      "after a gradient spike that the peers shared, a few updates were {:.1f} times as large as DDP's; if "
      "the loss suffers, call Gossamer's clip_grad_norm_() with any finite max_norm, which measures a "
      "spike before its update, or lower the learning rate",
      overshoot_);
}

std::optional<std::string> ShadowOptimizer::take_agreement_warning(bool has_remedy) {
  const std::uint64_t patience = has_remedy ? kPoorComparisonsWithRemedy : kPoorComparisons;
  if (poor_comparisons_ < patience || std::exchange(warned_, true)) return std::nullopt;
  return fmt::format(
      "the peers' mean update has an agreement of only {:.2f} with DDP's, so the model will differ from "
      "DDP's; each optimizer normalizes its own gradients, which undoes per-peer loss weights and distorts "
      "skewed shards",
      agreement_.value_or(0));
}

void ShadowOptimizer::Tensor::save(stored::ShadowTensorState& to) const {
  to.set_size(size);
  to.set_steps(steps);
  to.set_inherits(inherits);
  to.set_compared(compared);
  to.set_ratio(ratio);
  to.set_staleness(staleness);
  to.set_share_factor(share_factor);
  to.set_deviation_power(deviation_power);
  to.set_lasting_power(lasting_power);
  save_normalization(normalization, *to.mutable_normalization());

  save_list<float>(sample, *to.mutable_sample());
  save_list<double>(ideal, *to.mutable_ideal());
  save_list<double>(actual, *to.mutable_actual());
  save_list<double>(deviation, *to.mutable_deviation());
  save_list<double>(local.squares, *to.mutable_local_moment()->mutable_squares());
  to.mutable_local_moment()->set_weight(local.weight);
  save_list<double>(global.squares, *to.mutable_global_moment()->mutable_squares());
  to.mutable_global_moment()->set_weight(global.weight);

  stored::ShadowTensorState::Powers& saved = *to.mutable_powers();
  saved.set_ideal(powers.ideal);
  saved.set_actual(powers.actual);
  saved.set_independent(powers.independent);
  saved.set_single(powers.single);
  saved.set_smooth_ideal(powers.smooth_ideal);
  saved.set_smooth_actual(powers.smooth_actual);
  saved.set_smooth_product(powers.smooth_product);
}

bool ShadowOptimizer::Tensor::load(const stored::ShadowTensorState& from) {
  size = from.size();
  steps = from.steps();
  inherits = from.inherits();
  compared = from.compared();
  ratio = from.ratio();
  staleness = from.staleness();
  share_factor = from.share_factor();
  deviation_power = from.deviation_power();
  lasting_power = from.lasting_power();
  normalization = load_normalization(from.normalization());

  sample = load_list(from.sample());
  ideal = load_list(from.ideal());
  actual = load_list(from.actual());
  deviation = load_list(from.deviation());
  local = {load_list(from.local_moment().squares()), from.local_moment().weight()};
  global = {load_list(from.global_moment().squares()), from.global_moment().weight()};

  powers.ideal = from.powers().ideal();
  powers.actual = from.powers().actual();
  powers.independent = from.powers().independent();
  powers.single = from.powers().single();
  powers.smooth_ideal = from.powers().smooth_ideal();
  powers.smooth_actual = from.powers().smooth_actual();
  powers.smooth_product = from.powers().smooth_product();

  for (const std::vector<double>* values : {&local.squares, &global.squares, &ideal, &actual})
    if (values->size() != sample.size()) return false;
  return true;
}

void ShadowOptimizer::save(stored::ShadowState& to) const {
  for (const auto& [key, tensor] : tensors_) {
    stored::ShadowTensorState& saved = *to.add_tensors();
    saved.set_key(key);
    tensor.save(saved);
  }
  save_pending(pending_, *to.mutable_pending());
  to.set_latest(latest_.encode());
  if (agreement_) to.set_agreement(*agreement_);
  to.set_publishes(publishes_);
  to.set_compared_step(compared_step_);
  to.set_poor_comparisons(poor_comparisons_);
  to.set_agrees_poorly(agrees_poorly_);
  to.set_heard_of_skew(heard_of_skew_);
  to.set_is_skewed(is_skewed_);
}

std::optional<ShadowOptimizer> ShadowOptimizer::load(const stored::ShadowState& from, bool own) {
  ShadowOptimizer loaded;
  for (const stored::ShadowTensorState& saved : from.tensors())
    if (!loaded.tensors_[saved.key()].load(saved)) return std::nullopt;
  if (from.has_agreement() && !std::isnan(from.agreement())) loaded.agreement_ = from.agreement();
  loaded.compared_step_ = from.compared_step();
  loaded.poor_comparisons_ = from.poor_comparisons();
  loaded.agrees_poorly_ = from.agrees_poorly();
  loaded.heard_of_skew_ = from.heard_of_skew();
  loaded.is_skewed_ = from.is_skewed();
  if (!own) return loaded;
  loaded.pending_ = load_pending(from.pending());
  loaded.latest_ = Message::decode(from.latest());
  loaded.publishes_ = from.publishes();
  return loaded;
}

}  // namespace gossamer
