// In-memory datasets, and functions that load and split them.
//
// A loaded Dataset is immutable and may be shared between threads. Loading depends only on the files and the
// seed, so all peers get the same sample order and the same train/test split.
//
// See docs/reference/configuration.md for the file formats and options.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "base/result.h"
#include "runtime/config/trainer_options.h"

namespace gossamer {

struct Dataset {
  std::string name;
  std::size_t samples = 0;
  std::size_t features = 0;
  std::uint32_t classes = 0;  // 0 for regression

  // Dense data with shape [samples, features], row-major. Empty for a sparse dataset.
  std::vector<float> x;

  // Sparse data in CSR format: row i has entries [row_begin[i], row_begin[i+1]), sorted by zero-based column.
  // Empty for a dense dataset.
  std::vector<std::uint64_t> row_begin;
  std::vector<std::uint32_t> column;
  std::vector<float> value;

  std::vector<std::int32_t> labels;  // 0 .. classes-1; empty for regression
  std::vector<double> label_values;  // original label of each class, sorted; for example -1 and +1
  std::vector<float> targets;        // empty for classification

  // Only if the samples are stored elsewhere, as those of a PyTorch task: the index of each of them there.
  std::vector<std::uint32_t> rows;
  // Only if the user has divided the samples among the peers: the rank that has each of them.
  std::vector<std::uint32_t> owners;

  bool sparse() const { return !row_begin.empty(); }

  // Writes sample i to `to`, as `features` floats.
  void gather(std::size_t i, float* to) const;
};

// A train/test split. The datasets are shared so that simulated peers in one process need only one copy.
struct Split {
  std::shared_ptr<const Dataset> train;
  std::shared_ptr<const Dataset> test;
};

// Hashes the samples, labels and split, independently of file paths.
std::uint64_t hash_of(const Split& data);

// Loads the dataset. Calls split() if no test set is specified.
Result<Split> load_data(const DataOptions& options, std::uint64_t seed);

// Stratified random split: moves `test_fraction` of each class, rounded to the nearest sample, to the test
// set. Every class with at least two samples appears in both sets. Owners take the place of the classes.
Result<Split> split(const Dataset& all, double test_fraction, std::uint64_t seed);

}  // namespace gossamer
