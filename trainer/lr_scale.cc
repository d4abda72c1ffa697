#include "trainer/lr_scale.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <utility>

#include "kernels/convert.h"

namespace gossamer {
namespace {

// A ratio needs several samples, even if the optimizer's own memory is shorter.
constexpr double kMinSampleDecay = 0.9;
// Adagrad's sum never decays, but a moving average must.
constexpr double kMaxSampleDecay = 0.9999;

bool is_finite_sample(std::span<const float> values) {
  return std::ranges::all_of(values, [](float value) { return std::isfinite(value); });
}

template <class T>
std::vector<T> read_values(Reader& from) {
  const auto size = Reader(from).get<std::uint64_t>();
  std::vector<T> values(std::min<std::uint64_t>(size, from.left() / sizeof(T)));
  from.array(std::span(values));
  return values;
}

// Samples travel as bfloat16, which has the range of any gradient.
void write_sample(std::span<const float> values, Writer& to) {
  std::vector<std::uint16_t> rounded;
  for (const float value : values)
    rounded.push_back(static_cast<std::uint16_t>((std::bit_cast<std::uint32_t>(value) + 0x8000) >> 16));
  to.array<std::uint16_t>(rounded);
}

struct DecodedSample {
  std::uint64_t steps = 0;
  std::vector<float> values;
};

std::map<std::string, DecodedSample> decode_samples(Reader& from) {
  std::map<std::string, DecodedSample> samples;
  while (from.left() > 0) {
    const std::string group = from.text();
    DecodedSample sample{from.get<std::uint64_t>(), {}};
    for (const std::uint32_t bits : read_values<std::uint16_t>(from))
      sample.values.push_back(std::bit_cast<float>(bits << 16));
    if (from.ok() && is_finite_sample(sample.values)) samples[group] = std::move(sample);
  }
  return samples;
}

}  // namespace

// Takes evenly spaced blocks, because each copy is a kernel launch on a GPU.
void sample_gradient(Stream& stream, VectorView gradient, std::span<float> sample) {
  constexpr std::size_t kBlocks = 64;
  for (std::size_t block = 0; block < kBlocks; ++block) {
    const std::size_t begin = sample.size() * block / kBlocks,
                      count = sample.size() * (block + 1) / kBlocks - begin;
    if (count > 0)
      read_view(stream, gradient.subspan(begin * gradient.size() / sample.size(), count),
                sample.subspan(begin, count));
  }
}

std::size_t LrScaleEstimator::sample_size(std::size_t group_elements, std::size_t model_elements) {
  constexpr std::size_t kElementsPerValue = 32, kMinTotal = 512, kMaxTotal = 4096, kMinPerGroup = 128;
  const std::size_t total = std::clamp(model_elements / kElementsPerValue, kMinTotal, kMaxTotal);
  const std::size_t share = total * group_elements / std::max<std::size_t>(model_elements, 1);
  return std::min(std::max(share, kMinPerGroup), group_elements);
}

// One pair of samples stands for `elapsed` steps.
void LrScaleEstimator::Group::add(std::span<const float> own, std::span<const float> other,
                                  std::uint64_t elapsed, double peers) {
  const double kept = std::max(std::pow(decay, static_cast<double>(elapsed)), kMinSampleDecay);
  for (std::size_t i = 0; i < own.size(); ++i) {
    const double a = own[i], b = other[i], signal = a * b, power = (a * a + b * b) / 2;
    local[i] = kept * local[i] + (1 - kept) * power;
    global[i] = kept * global[i] + (1 - kept) * (signal + (power - signal) / peers);
  }
}

void LrScaleEstimator::observe(const std::string& name, std::span<const float> gradient,
                               Normalization normalization, bool averaged) {
  Group& group = groups_[name];
  if (!is_finite_sample(gradient)) return;
  if (const std::size_t size = gradient.size(); group.sample.size() != size)
    group = {
        std::vector<float>(size), std::vector<double>(size), std::vector<double>(size), 0, 0, group.ratio};
  const double momentum = normalization.momentum;
  for (std::size_t i = 0; i < gradient.size(); ++i)
    group.sample[i] = static_cast<float>(momentum * group.sample[i] + (1 - momentum) * gradient[i]);
  group.decay = std::min(normalization.second_moment, kMaxSampleDecay);
  group.shared.assign(normalization.shared.begin(), normalization.shared.end());
  if (averaged)
    group.add(group.sample, group.sample, 1, 1);
  else
    ++group.steps;
}

void LrScaleEstimator::publish(std::uint64_t number) {
  Writer message;
  for (auto& [name, group] : groups_) {
    if (group.steps == 0) continue;
    if (message.view().empty()) message.text(usage_.message());
    message.text(name);
    message.put(std::exchange(group.steps, 0));
    write_sample(group.sample, message);
  }
  if (!message.view().empty()) pending_[number] = message.string();
}

void LrScaleEstimator::compare(std::string_view other, std::size_t peers) {
  Reader from_own(pending_.begin()->second), from_other(other);
  usage_.compare(from_own.text(), from_other.text());
  const auto theirs = decode_samples(from_other);
  for (const auto& [name, own] : decode_samples(from_own)) {
    const auto group = groups_.find(name);
    const auto match = theirs.find(name);
    if (group != groups_.end() && match != theirs.end() && match->second.values.size() == own.values.size() &&
        group->second.sample.size() == own.values.size())
      group->second.add(own.values, match->second.values, own.steps, static_cast<double>(peers));
  }
  pending_.erase(pending_.begin());
}

std::string LrScaleEstimator::statistics() const {
  Writer to;
  to.text(usage_.statistics());
  for (const auto& [name, group] : groups_) {
    double sum = 0, count = 0;
    for (std::size_t i = 0; i < group.local.size();) {
      double local = 0, global = 0, elements = 0;
      do {
        local += group.local[i];
        global += group.global[i];
        elements += group.local[i] > 0;  // otherwise it has never had a gradient
      } while (++i < std::min(group.local.size(), group.shared.size()) && group.shared[i] != 0);
      if (elements > 0) sum += elements * (global / local);
      count += elements;
    }
    to.text(name);
    to.put(sum);
    to.put(count);
  }
  return to.string();
}

void LrScaleEstimator::update(std::span<const std::string> statistics) {
  std::map<std::string, std::pair<double, double>> totals;
  for (const std::string& process : statistics) {
    Reader from(process);
    usage_.update(from.text());  // all processes use the same parameters, so any one of them will do
    while (from.left() > 0) {
      auto& [sum, count] = totals[from.text()];
      sum += from.get<double>();
      count += from.get<double>();
    }
  }
  for (auto& [name, group] : groups_)
    if (const auto [sum, count] = totals[name]; count > 0) group.ratio = sum / count;
}

std::map<std::string, double> LrScaleEstimator::scales(double limit) const {
  std::map<std::string, double> scales;
  for (const auto& [name, group] : groups_)
    scales[name] = group.ratio > 0 ? std::clamp(1 / std::sqrt(group.ratio), 1., limit) : limit;
  return scales;
}

void LrScaleEstimator::save(Writer& to) const {
  to.put<std::uint64_t>(groups_.size());
  for (const auto& [name, group] : groups_) {
    to.text(name);
    to.array<float>(group.sample);
    to.array<double>(group.local);
    to.array<double>(group.global);
    to.put(group.steps);
    to.put(group.decay);
    to.put(group.ratio);
    to.array<std::uint8_t>(group.shared);
  }
  to.put<std::uint64_t>(pending_.size());
  for (const auto& [number, message] : pending_) {
    to.put(number);
    to.text(message);
  }
  usage_.save(to);
}

LrScaleEstimator LrScaleEstimator::load(Reader& from, bool own) {
  LrScaleEstimator loaded;
  for (auto left = from.get<std::uint64_t>(); left > 0 && from.ok(); --left) {
    Group& group = loaded.groups_[from.text()];
    group = {read_values<float>(from),       read_values<double>(from), read_values<double>(from),
             from.get<std::uint64_t>(),      from.get<double>(),        from.get<double>(),
             read_values<std::uint8_t>(from)};
    if (group.local.size() != group.sample.size() || group.global.size() != group.sample.size()) from.fail();
  }
  for (auto left = from.get<std::uint64_t>(); left > 0 && from.ok(); --left) {
    const auto number = from.get<std::uint64_t>();
    loaded.pending_[number] = from.text();
  }
  loaded.usage_ = ParameterUsage::load(from);
  if (!own) loaded.pending_.clear();
  return loaded;
}

}  // namespace gossamer
