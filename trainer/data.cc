#include "trainer/data.h"

#include <fmt/format.h>
#include <xxhash.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <limits>
#include <map>
#include <new>
#include <set>

#include "base/random.h"
#include "trainer/data_files.h"

namespace gossamer {
namespace {

Result<RawDataset> read_files(const DataOptions& o, bool test) {
  if (o.format == "idx") return read_idx(test ? o.test_images : o.images, test ? o.test_labels : o.labels, o);
  const std::string& file = test ? o.test_file : o.file;
  return o.format == "csv" ? read_csv(file, o) : read_libsvm(file, o);
}

// Converts raw labels to regression targets, or to class indices that are consistent across both sets.
Result<> finish(RawDataset& train, RawDataset* test, bool regression) {
  std::map<double, std::int32_t> classes;
  for (RawDataset* raw : {&train, test}) {
    if (raw == nullptr) continue;
    if (raw->data.samples > std::numeric_limits<std::uint32_t>::max())
      return fail(Errc::unsupported, raw->data.name + ": more than 2^32-1 samples");
    if (regression)
      raw->data.targets.assign(raw->labels.begin(), raw->labels.end());
    else
      for (const double label : raw->labels) classes.emplace(label, 0);
  }
  if (regression) return {};
  if (classes.size() < 2)
    return fail(Errc::corrupt,
                fmt::format("{}: every label is {}; classification requires at least two classes",
                            train.data.name, classes.begin()->first));
  constexpr std::size_t kClassesMax = 65536;
  if (classes.size() > kClassesMax)
    return fail(
        Errc::corrupt,
        fmt::format(
            "{}: found {} distinct labels, too many for classification; for regression, set regression: true",
            train.data.name, classes.size()));
  std::int32_t next = 0;
  std::vector<double> values;
  for (auto& [value, index] : classes) {
    index = next++;
    values.push_back(value);
  }
  for (RawDataset* raw : {&train, test}) {
    if (raw == nullptr) continue;
    raw->data.classes = static_cast<std::uint32_t>(classes.size());
    raw->data.label_values = values;
    raw->data.labels.reserve(raw->labels.size());
    for (const double label : raw->labels) raw->data.labels.push_back(classes.at(label));
  }
  return {};
}

// Divides all features by the largest magnitude in either set.
void scale_by_largest(Dataset& train, Dataset* test) {
  double largest = 0;
  for (Dataset* dataset : {&train, test})
    if (dataset != nullptr)
      for (const float value : dataset->x) largest = std::max(largest, std::abs(static_cast<double>(value)));
  if (largest == 0) return;
  for (Dataset* dataset : {&train, test})
    if (dataset != nullptr)
      for (float& value : dataset->x) value = static_cast<float>(value / largest);
}

Dataset subset(const Dataset& all, const std::vector<std::uint32_t>& rows) {
  Dataset part;
  part.name = all.name;
  part.samples = rows.size();
  part.features = all.features;
  part.classes = all.classes;
  part.label_values = all.label_values;
  if (all.sparse()) part.row_begin.push_back(0);
  for (const std::uint32_t row : rows) {
    if (all.sparse()) {
      const auto begin = static_cast<std::ptrdiff_t>(all.row_begin[row]);
      const auto end = static_cast<std::ptrdiff_t>(all.row_begin[row + 1]);
      part.column.insert(part.column.end(), all.column.begin() + begin, all.column.begin() + end);
      part.value.insert(part.value.end(), all.value.begin() + begin, all.value.begin() + end);
      part.row_begin.push_back(part.column.size());
    } else {
      const auto begin = all.x.begin() + static_cast<std::ptrdiff_t>(row * all.features);
      part.x.insert(part.x.end(), begin, begin + static_cast<std::ptrdiff_t>(all.features));
    }
    if (!all.rows.empty()) part.rows.push_back(all.rows[row]);
    if (!all.owners.empty()) part.owners.push_back(all.owners[row]);
    if (!all.labels.empty()) part.labels.push_back(all.labels[row]);
    if (!all.targets.empty()) part.targets.push_back(all.targets[row]);
  }
  return part;
}

Failure invalid(std::string message) { return fail(Errc::invalid_argument, std::move(message)); }

// Gives the columns of the two files the same meaning.
Result<> match_columns(RawDataset& train, RawDataset& test, const DataOptions& options) {
  if (train.is_zero_based || test.is_zero_based)
    for (RawDataset* raw : {&train, &test}) GOSSAMER_TRY(count_from_zero(*raw, options));
  if (options.format == "libsvm")
    train.data.features = test.data.features = std::max(train.data.features, test.data.features);
  if (train.data.features != test.data.features)
    return fail(Errc::corrupt,
                fmt::format("{} has {} features but {} has {}; the training and test sets must match",
                            train.data.name, train.data.features, test.data.name, test.data.features));
  const auto unordered = [](const RawDataset& raw) {
    return std::multiset<std::string_view>(raw.headings.begin(), raw.headings.end());
  };
  if (train.headings != test.headings && unordered(train) == unordered(test))
    return fail(Errc::corrupt,
                fmt::format("the headers of {} and {} list the columns in different orders; save "
                            "both files in the same order",
                            train.data.name, test.data.name));
  return {};
}

// Loads the training and test sets.
Result<Split> load_train_test(const DataOptions& options, std::uint64_t seed) {
  if (options.format.empty())
    return invalid("no dataset specified; set data.format (idx, csv or libsvm) and the data files");
  const bool automatic = options.scale == 0 && options.format != "libsvm";
  GOSSAMER_TRY_ASSIGN(RawDataset train, read_files(options, false));
  if (options.test_file.empty() && options.test_images.empty()) {
    GOSSAMER_TRY(finish(train, nullptr, options.regression));
    if (automatic) scale_by_largest(train.data, nullptr);
    return split(train.data, options.test_fraction, seed);
  }
  GOSSAMER_TRY_ASSIGN(RawDataset test, read_files(options, true));
  GOSSAMER_TRY(match_columns(train, test, options));
  GOSSAMER_TRY(finish(train, &test, options.regression));
  if (automatic) scale_by_largest(train.data, &test.data);
  return Split{std::make_shared<const Dataset>(std::move(train.data)),
               std::make_shared<const Dataset>(std::move(test.data))};
}

}  // namespace

void Dataset::gather(std::size_t i, float* to) const {
  if (!sparse()) {
    std::copy_n(x.data() + i * features, features, to);
    return;
  }
  std::fill_n(to, features, 0.0f);
  for (std::uint64_t e = row_begin[i]; e < row_begin[i + 1]; ++e) to[column[e]] = value[e];
}

Result<Split> load_data(const DataOptions& options, std::uint64_t seed) {
  GOSSAMER_TRY(validate(options));
  try {
    GOSSAMER_TRY_ASSIGN(Split data, load_train_test(options, seed));
    if (options.validation_fraction > 0) return split(*data.train, options.validation_fraction, seed);
    return data;
  } catch (const std::bad_alloc&) {
    return invalid(
        fmt::format("{}: the dataset exceeds the memory limit of this process; use fewer samples, "
                    "or raise the limit",
                    options.format == "idx" ? options.images : options.file));
  }
}

Result<Split> split(const Dataset& all, double test_fraction, std::uint64_t seed) {
  if (!(test_fraction > 0 && test_fraction < 1))
    return invalid(fmt::format("test_fraction is {}; it must be between 0 and 1", test_fraction));
  std::vector<std::vector<std::uint32_t>> by_class;
  for (std::uint32_t i = 0; i < all.samples; ++i) {
    std::size_t group = all.classes == 0 ? 0 : static_cast<std::size_t>(all.labels[i]);
    if (!all.owners.empty()) group = all.owners[i];
    by_class.resize(std::max(by_class.size(), group + 1));
    by_class[group].push_back(i);
  }
  std::vector<std::uint32_t> train, test;
  for (std::size_t c = 0; c < by_class.size(); ++c) {
    auto& rows = by_class[c];
    Random(seed, Purpose::split, 0, c).shuffle(rows);
    auto off = static_cast<std::size_t>(std::llround(test_fraction * static_cast<double>(rows.size())));
    // Keep every class with at least two samples in both sets.
    if (rows.size() >= 2) off = std::clamp<std::size_t>(off, 1, rows.size() - 1);
    test.insert(test.end(), rows.begin(), rows.begin() + static_cast<std::ptrdiff_t>(off));
    train.insert(train.end(), rows.begin() + static_cast<std::ptrdiff_t>(off), rows.end());
  }
  if (train.empty() || test.empty())
    return fail(
        Errc::invalid_argument,
        fmt::format("{}: {} samples cannot be split into training and test sets with test_fraction {}; "
                    "specify test files or use more samples",
                    all.name, all.samples, test_fraction));
  Random order(seed, Purpose::split, 1);
  order.shuffle(train);
  order.shuffle(test);
  return Split{std::make_shared<const Dataset>(subset(all, train)),
               std::make_shared<const Dataset>(subset(all, test))};
}

std::uint64_t hash_of(const Split& data) {
  std::uint64_t hash = 0;
  const auto add = [&hash](const auto& values) {
    hash = XXH3_64bits_withSeed(values.data(), values.size() * sizeof(values[0]), hash + values.size());
  };
  for (const Dataset* dataset : {data.train.get(), data.test.get()}) {
    add(std::array{dataset->samples, dataset->features});
    add(dataset->x);
    add(dataset->row_begin);
    add(dataset->column);
    add(dataset->value);
    add(dataset->labels);
    add(dataset->label_values);
    add(dataset->targets);
  }
  return hash;
}

}  // namespace gossamer
