#include "gossip/update/batch_statistics.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <numbers>
#include <numeric>

#include "base/message.h"
#include "gossip/update/stored_values.h"
#include "gossip/update/update.pb.h"

namespace gossamer {
namespace {

// A spike exceeds the median of the last norms by some standard deviations, within a range of factors.
constexpr std::size_t kMinSpikeSteps = 3;
constexpr std::size_t kSpikeSteps = 20;
constexpr double kSpikeDeviations = 3;
constexpr double kMinSpikeFactor = 1.5;
constexpr double kMaxSpikeFactor = 4;

constexpr std::size_t kValuesPerMessage = 8;  // of one quantity; earlier local steps are left out
constexpr std::size_t kLevelSteps = 4;
constexpr double kSketchLevels = 127;
constexpr double kOtherSubsetWeight = 1e-4;

double sketch_power(std::span<const double> sketch) {
  return std::inner_product(sketch.begin(), sketch.end(), sketch.begin(), 0.);
}

// Like std::lround(), but a loop over it can be vectorized.
char nearest_multiple(double value) {
  constexpr double kJustBelowHalf = 0.49999999999999994;
  return static_cast<char>(static_cast<int>(value + std::copysign(kJustBelowHalf, value)));
}

// The rounding error of 8 bits is far below the sampling error of the sketch.
void encode_sketch(std::span<const double> sketch, wire::BatchSum& to) {
  double largest = 0;
  for (const double element : sketch) largest = std::max(largest, std::abs(element));
  const double unit = largest / kSketchLevels;
  to.set_sketch_unit(unit);
  std::string& multiples = *to.mutable_sketch();
  multiples.assign(sketch.size(), '\0');
  if (unit > 0 && std::isfinite(unit))
    std::ranges::transform(sketch, multiples.data(),
                           [unit](double element) { return nearest_multiple(element / unit); });
}

bool is_finite_sum(const wire::BatchSum& sum) {
  const double max_element = sum.sketch_unit() * (kSketchLevels + 1);
  return std::isfinite(sum.value() + sum.level() +
                       max_element * max_element * static_cast<double>(sum.sketch().size()));
}

// Whether both are valid sums of the same gradient's norm.
bool are_matching_norms(const wire::BatchSum& first, const wire::BatchSum& second) {
  const auto is_norm = [](const wire::BatchSum& sum) {
    return sum.sketch().size() == BatchStatistics::kSketchSize && is_finite_sum(sum);
  };
  return first.name() == second.name() && first.age() == second.age() && is_norm(first) && is_norm(second);
}

// Has the result of Sum::add(). REQUIRES: are_matching_norms().
void add_norm(const wire::BatchSum& term, wire::BatchSum& sum) {
  std::array<double, BatchStatistics::kSketchSize> sketch;
  std::ranges::transform(sum.sketch(), term.sketch(), sketch.begin(),
                         [unit = sum.sketch_unit(), term_unit = term.sketch_unit()](char own, char other) {
                           return unit * static_cast<std::int8_t>(own) +
                                  term_unit * static_cast<std::int8_t>(other);
                         });
  encode_sketch(sketch, sum);
  sum.set_value(sum.value() + term.value());
  sum.set_peers(sum.peers() + term.peers());
}

double median_of_last(std::span<const double> values, std::size_t count) {
  values = values.last(std::min(count, values.size()));
  std::vector<double> sorted(values.begin(), values.end());
  std::ranges::sort(sorted);
  if (sorted.empty()) return 0;
  return (sorted[(sorted.size() - 1) / 2] + sorted[sorted.size() / 2]) / 2;
}

// Returns 1 for equal values, 0.3 if one is 1.5 times the other, and 0.02 if it is twice as large.
double similarity_of(double a, double b) {
  if (a == b) return 1;
  const double distance = (a - b) / (std::abs(a) + std::abs(b));
  double result = 1 - distance * distance;
  for (int i = 0; i < 5; ++i) result *= result;
  return result;
}

// Returns the geometric mean if it exists, and otherwise the arithmetic one.
double boundary_between(double lower, double upper) {
  if (lower > 0) return std::sqrt(lower * upper);
  return (lower + upper) / 2;
}

// Returns how far the logarithm of the squared norms has moved from `level` to `now`, since a step that had
// the value `own`. The level lags, so a step just after a rise already includes a part of that change.
double change_since(double level, double own, double now) {
  if (own <= 0 || now <= level) return now - level;
  const double reached = std::log(own) - 2 * std::log(kMinSpikeFactor);  // the rest may be noise
  return now - std::clamp(reached, level, now);
}

}  // namespace

double BatchStatistics::Estimate::at(double own) const {
  const Piece& piece = std::ranges::upper_bound(pieces, own, {}, &Piece::start)[-1];
  return piece.weight * own + piece.offset;
}

void BatchStatistics::Estimate::stretch(double factor) {
  for (Piece& piece : pieces) {
    piece.start *= factor;
    piece.weight /= factor;
  }
}

std::optional<BatchStatistics::Sum> BatchStatistics::Sum::of(double value, std::span<const float> sketch) {
  Sum sum{value, {sketch.begin(), sketch.end()}, 1};
  const double power = sketch_power(sum.sketch);
  if (!std::isfinite(value + power)) return {};
  // Gives the sketch exactly the norm of its gradient.
  double factor = 0;
  if (power > 0) factor = std::sqrt(std::abs(value) / power);
  for (double& element : sum.sketch) element *= factor;
  return sum;
}

void BatchStatistics::Sum::add(const Sum& other) {
  value += other.value;
  peers += other.peers;
  sketch.resize(std::max(sketch.size(), other.sketch.size()));
  for (std::size_t i = 0; i < other.sketch.size(); ++i) sketch[i] += other.sketch[i];
}

void BatchStatistics::Sum::encode(wire::BatchSum& to) const {
  encode_sketch(sketch, to);
  to.set_value(value);
  to.set_peers(peers);
  to.set_subset(subset);
  to.set_level(level);
}

std::optional<BatchStatistics::Sum> BatchStatistics::Sum::decode(const wire::BatchSum& from) {
  Sum sum{.value = from.value(), .peers = from.peers(), .subset = from.subset(), .level = from.level()};
  if (!is_finite_sum(from)) return std::nullopt;
  const double unit = from.sketch_unit();
  sum.sketch.resize(from.sketch().size());
  std::ranges::transform(from.sketch(), sum.sketch.begin(),
                         [unit](char multiple) { return unit * static_cast<std::int8_t>(multiple); });
  return sum;
}

void BatchStatistics::observe(const std::string& name, double value, std::span<const float> sketch,
                              std::uint32_t subset) {
  Quantity& quantity = quantities_[name];
  ++quantity.count;
  std::optional<Sum> own = Sum::of(value, sketch);
  if (!own) return;
  own->subset = subset;
  own->level = quantity.level();

  if (value > 0) quantity.recent.push_back({std::log(value), subset});
  if (quantity.recent.size() > kHistory) quantity.recent.erase(quantity.recent.begin());
  if (quantity.recent.size() == 1) own->level = quantity.level();
  if (std::exchange(quantity.idle, 0) > 0) quantity.latest.clear();
  if (quantity.latest.size() >= kValuesPerMessage) quantity.latest.erase(quantity.latest.begin());
  quantity.latest.push_back(std::move(*own));
}

void BatchStatistics::observe_averaged(const std::string& name, double value) {
  if (std::isfinite(value)) quantities_[name].averaged = value;
}

// Returns the typical logarithm of this peer's latest values. The median ignores a single spike.
double BatchStatistics::Quantity::level() const {
  std::vector<double> logarithms;
  for (const Size& size : recent) logarithms.push_back(size.logarithm);
  return median_of_last(logarithms, kLevelSteps);
}

// A ridge regression of the others' logarithms on this peer's level. It gives about 1 while all gradients
// shrink or grow together, and 0 if the level is only noise.
double BatchStatistics::Quantity::trend_exponent() const {
  double steps = 0;
  double x = 0;
  double y = 0;
  double xx = 0;
  double xy = 0;
  for (const Record& record : history) {
    if (record.others <= 0) continue;
    const double logarithm = std::log(record.others);
    ++steps;
    x += record.level;
    y += logarithm;
    xx += record.level * record.level;
    xy += record.level * logarithm;
  }
  if (steps == 0) return 0;
  const double covariance = xy - x * y / steps;
  const double variance = xx - x * x / steps;
  return std::clamp(covariance / (variance + 1), 0., 1.);
}

// Draws a past step in which this peer's value was similar to `own`. Recent steps are more likely,
// especially while the history is short, because gradients change fastest at the start.
const BatchStatistics::Record& BatchStatistics::Quantity::draw(double own, std::uint32_t subset) const {
  const auto size = static_cast<double>(history.size());
  std::array<double, kHistory> cumulative;
  double total = 0;
  double recency = 1;
  for (std::size_t age = 0; age < history.size(); ++age) {
    const Record& record = history[history.size() - 1 - age];
    double weight = recency * similarity_of(own, record.own);
    if (record.subset != subset) weight *= kOtherSubsetWeight;
    total += weight;
    cumulative[age] = total;
    recency *= size / (size + 12);
  }
  // This sequence is uniform over the steps of any period, and peers tend to draw the same step.
  const double target = total * std::fmod(static_cast<double>(count) * std::numbers::phi, 1);
  const auto drawn = std::upper_bound(cumulative.begin(), cumulative.begin() + history.size() - 1, target);
  return history.rbegin()[drawn - cumulative.begin()];
}

// The result has one piece for each recorded value of this peer, which covers the values closest to it.
BatchStatistics::Estimate BatchStatistics::Quantity::estimate(std::size_t peers, bool is_norm,
                                                              std::uint32_t subset) const {
  const auto n = static_cast<double>(peers);
  if (history.empty() || peers == 1) {
    if (averaged == 0 || peers == 1) return {};
    // A peer that accounts for the whole mean has n times its norm. Twice that is unlikely to cancel.
    return {{{.weight = 0, .offset = averaged}, {.start = 4 * n * n * averaged, .weight = 1 / (n * n)}}};
  }
  std::vector<double> values;
  for (const Record& record : history)
    if (record.subset == subset) values.push_back(record.own);
  // A few steps would not cover the range of the values.
  if (values.size() < kStepsPerSubset)
    for (const Record& record : history)
      if (record.subset != subset) values.push_back(record.own);
  std::ranges::sort(values);
  double exponent = 0;
  if (is_norm && training > 0) exponent = trend_exponent();
  const double now = level();
  Estimate result{{}};
  for (std::size_t i = 0; i < values.size(); ++i) {
    const Record& record = draw(values[i], subset);
    Estimate::Piece& piece = result.pieces.emplace_back();
    if (i > 0) piece.start = boundary_between(values[i - 1], values[i]);
    piece.weight = is_norm ? record.coherence / (n * n) : 1 / n;
    const double trend = std::exp(exponent * change_since(record.level, record.own, now));
    piece.offset = piece.weight * (n - 1) * record.others * trend;
  }
  return result;
}

bool BatchStatistics::has_history(const std::string& name, std::uint32_t subset) const {
  const auto found = quantities_.find(name);
  return found != quantities_.end() && std::ranges::count(found->second.history, subset, &Record::subset) > 0;
}

BatchStatistics::Estimate BatchStatistics::mean(const std::string& name, std::size_t peers,
                                                std::uint32_t subset) const {
  const auto found = quantities_.find(name);
  if (found == quantities_.end()) return {};
  return found->second.estimate(peers, false, subset);
}

BatchStatistics::Estimate BatchStatistics::squared_norm(const std::string& name, std::size_t peers,
                                                        std::uint32_t subset) const {
  const auto found = quantities_.find(name);
  if (found == quantities_.end()) return {};
  return found->second.estimate(peers, true, subset);
}

std::vector<std::pair<double, double>> BatchStatistics::past_squared_norms(const std::string& name,
                                                                           std::size_t peers,
                                                                           std::uint32_t subset) const {
  const auto found = quantities_.find(name);
  if (found == quantities_.end() || found->second.idle > kHistory) return {};
  const auto n = static_cast<double>(peers);
  std::vector<std::pair<double, double>> norms;
  for (const Record& record : found->second.history) {
    // These are the values that complete() assumes if no other peer has made the call.
    const bool was_alone = record.coherence == n && std::abs(record.others - record.own) <= 1e-9 * record.own;
    if (record.subset == subset && !was_alone)
      norms.emplace_back(record.own, record.coherence * (record.own + (n - 1) * record.others) / (n * n));
  }
  return norms;
}

double BatchStatistics::spike_limit(const std::string& name, double max_norm, std::uint32_t subset) const {
  const auto found = quantities_.find(name);
  // Without an exact start, the first norms have nothing to be compared with.
  if (found == quantities_.end() || (found->second.averaged == 0 && found->second.count < kMinSpikeSteps))
    return std::numeric_limits<double>::infinity();
  // Until the usual norm is known, any gradient that might need clipping counts. Later, a spike below
  // `max_norm` does too, because the multipliers depend on whether it is shared.
  if (found->second.recent.size() < kMinSpikeSteps) return max_norm * max_norm;
  const std::vector<Size>& recent = found->second.recent;
  const bool recurs =
      static_cast<std::size_t>(std::ranges::count(recent, subset, &Size::subset)) >= kStepsPerSubset;
  std::vector<double> logarithms;  // of the norms
  std::vector<double> changes;     // between successive logarithms
  for (const Size& size : recent)
    if (!recurs || size.subset == subset) logarithms.push_back(size.logarithm / 2);
  for (std::size_t i = 1; i < logarithms.size(); ++i)
    changes.push_back(std::abs(logarithms[i] - logarithms[i - 1]));
  // The median change is about one standard deviation of the noise, and ignores trends and earlier spikes.
  double noise = 0;
  if (changes.size() >= kSpikeSteps) noise = median_of_last(changes, kHistory);
  const double factor = std::clamp(std::exp(kSpikeDeviations * noise), kMinSpikeFactor, kMaxSpikeFactor);
  const double limit = factor * std::exp(median_of_last(logarithms, kSpikeSteps));
  return limit * limit;
}

std::string BatchStatistics::summarize(double squared_norm, std::span<const float> sketch) {
  const std::optional<Sum> sum = Sum::of(squared_norm, sketch);
  if (!sum) return {};
  wire::BatchSum encoded;
  sum->encode(encoded);
  return encoded.SerializeAsString();
}

std::optional<double> BatchStatistics::combine(std::string_view own, std::span<const std::string> others,
                                               std::size_t training, std::size_t peers) {
  const auto read = [](std::string_view summary) {
    const auto encoded = parse_message<wire::BatchSum>(summary);
    if (!encoded) return Sum();
    return Sum::decode(*encoded).value_or(Sum());
  };
  const Sum mine = read(own);
  Sum theirs;
  Sum all = mine;
  for (const std::string& summary : others) theirs.add(read(summary));
  all.add(theirs);
  double total = sketch_power(all.sketch);
  const double known = theirs.peers;
  const auto expected = static_cast<double>(training - 1);
  if (known < expected) {
    if (known == 0) return {};
    // Each missing gradient gets the mean inner products of the known ones: with this peer's gradient, and
    // with each other. This peer's own is unusually large, so it is no model for the missing ones.
    const double power = sketch_power(theirs.sketch);
    const double with_own = std::max(total - power - sketch_power(mine.sketch), 0.) / (2 * known);
    double mutual = 0;
    if (known > 1)
      mutual = std::max(power - theirs.value, 0.) / (known * (known - 1));
    else if (mine.value > 0)
      mutual = with_own * std::sqrt(theirs.value / mine.value);
    total += (expected - known) * (theirs.value / known + 2 * with_own + (expected + known - 1) * mutual);
  }
  return total / static_cast<double>(peers * peers);
}

std::string BatchStatistics::encode(const Message& message) {
  wire::BatchSums encoded;
  for (const auto& [key, sum] : message) {
    wire::BatchSum& entry = *encoded.add_sums();
    entry.set_name(key.first);
    entry.set_age(key.second);
    sum.encode(entry);
  }
  return encoded.SerializeAsString();
}

BatchStatistics::Message BatchStatistics::decode(std::string_view bytes) {
  const auto encoded = parse_message<wire::BatchSums>(bytes);
  if (!encoded) return {};
  Message message;
  for (const wire::BatchSum& entry : encoded->sums()) {
    std::optional<Sum> sum = Sum::decode(entry);
    if (!sum || entry.age() > std::numeric_limits<std::uint8_t>::max()) continue;
    message.emplace(std::pair(entry.name(), static_cast<std::uint8_t>(entry.age())), std::move(*sum));
  }
  return message;
}

std::string BatchStatistics::add(std::string_view first, std::string_view second) {
  if (first.empty()) return std::string(second);
  if (second.empty()) return std::string(first);
  // The peers have usually made the same clipping calls, whose sums then need no Message.
  auto sums = parse_message<wire::BatchSums>(first);
  const auto terms = parse_message<wire::BatchSums>(second);
  if (sums && terms && std::ranges::equal(sums->sums(), terms->sums(), are_matching_norms)) {
    for (int i = 0; i < sums->sums_size(); ++i) add_norm(terms->sums(i), *sums->mutable_sums(i));
    return sums->SerializeAsString();
  }
  Message message = decode(first);
  for (const auto& [key, sum] : decode(second)) message[key].add(sum);
  return encode(message);
}

void BatchStatistics::publish(std::uint64_t step, bool aligned) {
  const auto is_due = [&](const auto& entry) {
    const Quantity& quantity = entry.second;
    if (aligned) return quantity.count > 0;
    return quantity.idle == 0;
  };
  if (std::ranges::none_of(quantities_, is_due)) return;
  const std::uint64_t max_repeats = aligned ? 1 : kHistory;
  Message message;
  for (auto& [name, quantity] : quantities_) {
    ++quantity.idle;
    if (quantity.idle > max_repeats) continue;
    for (std::uint8_t later = 0; later < quantity.latest.size(); ++later)
      message[{name, later}] = quantity.latest.rbegin()[later];
  }
  pending_[step] = encode(message);
}

void BatchStatistics::complete(std::string_view others, std::size_t training, std::size_t peers) {
  const Message mine = decode(pending_.begin()->second);
  abandon();
  if (peers == 1) return;
  Message theirs = decode(others);
  for (auto entry = mine.rbegin(); entry != mine.rend(); ++entry) {
    const auto& [key, own] = *entry;
    Sum& sum = theirs[key];
    const double known = sum.peers;
    const double expected = static_cast<double>(training - 1);
    const double mean = known > 0 ? sum.value / known : own.value;
    Record record{.own = own.value,
                  .others = mean * expected / static_cast<double>(peers - 1),
                  .coherence = 1 + expected,
                  .subset = own.subset,
                  .level = own.level};
    sum.add(own);
    if (known > 0 && sum.value > 0) {
      const double measured = sketch_power(sum.sketch) / sum.value;
      record.coherence =
          std::min(measured + std::max(measured - 1, 0.) * (expected / known - 1), 1 + expected);
    }

    Quantity& quantity = quantities_[key.first];
    if (std::exchange(quantity.training, training) != training) quantity.history.clear();
    if (quantity.history.size() >= kHistory) quantity.history.erase(quantity.history.begin());
    quantity.history.push_back(record);
  }
}

void BatchStatistics::Quantity::save(stored::BatchQuantityState& to) const {
  for (const Sum& own : latest) {
    stored::BatchQuantityState::Value& saved = *to.add_latest();
    saved.set_value(own.value);
    saved.set_subset(own.subset);
    saved.set_level(own.level);
    save_list<double>(own.sketch, *saved.mutable_sketch());
  }
  for (const Record& record : history) {
    stored::BatchQuantityState::Record& saved = *to.add_history();
    saved.set_own(record.own);
    saved.set_others(record.others);
    saved.set_coherence(record.coherence);
    saved.set_subset(record.subset);
    saved.set_level(record.level);
  }
  for (const Size& size : recent) {
    stored::BatchQuantityState::Size& saved = *to.add_recent();
    saved.set_logarithm(size.logarithm);
    saved.set_subset(size.subset);
  }
  to.set_averaged(averaged);
  to.set_count(count);
  to.set_idle(idle);
  to.set_training(training);
}

BatchStatistics::Quantity BatchStatistics::Quantity::load(const stored::BatchQuantityState& from) {
  Quantity loaded;
  for (const auto& own : from.latest())
    loaded.latest.push_back({own.value(), load_list(own.sketch()), /*peers=*/1, own.subset(), own.level()});
  for (const auto& record : from.history())
    loaded.history.push_back(
        {record.own(), record.others(), record.coherence(), record.subset(), record.level()});
  for (const auto& size : from.recent()) loaded.recent.push_back({size.logarithm(), size.subset()});
  loaded.averaged = from.averaged();
  loaded.count = from.count();
  loaded.idle = from.idle();
  loaded.training = from.training();
  return loaded;
}

void BatchStatistics::save(stored::BatchState& to) const {
  for (const auto& [name, quantity] : quantities_) {
    stored::BatchQuantityState& saved = *to.add_quantities();
    saved.set_name(name);
    quantity.save(saved);
  }
  save_pending(pending_, *to.mutable_pending());
}

std::optional<BatchStatistics> BatchStatistics::load(const stored::BatchState& from, bool own) {
  BatchStatistics loaded;
  for (const stored::BatchQuantityState& saved : from.quantities()) {
    Quantity quantity = Quantity::load(saved);
    if (quantity.latest.size() > kValuesPerMessage || quantity.history.size() > kHistory) return std::nullopt;
    if (!own) quantity = {.history = std::move(quantity.history), .averaged = quantity.averaged};
    loaded.quantities_[saved.name()] = std::move(quantity);
  }
  if (own) loaded.pending_ = load_pending(from.pending());
  return loaded;
}

}  // namespace gossamer
