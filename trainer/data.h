// Data sets: samples and labels in memory, and the options for their files and for dividing them.
//
// A Dataset is immutable once loaded and may be shared between threads. Loading is a pure function of the
// files and the seed. So all peers get the same samples in the same order, and the same training and test
// halves.
//
// docs/tasks-and-data.md describes the formats and every option.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "base/result.h"

namespace gossamer {

struct Dataset {
  std::string name;
  std::size_t samples = 0;
  std::size_t features = 0;
  std::uint32_t classes = 0;  // 0: regression

  // Dense samples, row-major, samples * features; empty when the set is sparse.
  std::vector<float> x;

  // Sparse samples (compressed rows): the entries of row i are row_begin[i] .. row_begin[i+1]-1, columns
  // ascending from 0.  Empty when the set is dense.
  std::vector<std::uint64_t> row_begin;
  std::vector<std::uint32_t> column;
  std::vector<float> value;

  std::vector<std::int32_t> labels;  // 0 .. classes-1; empty for regression
  std::vector<double> label_values;  // the file's label of each class, ascending; for example -1 and +1
  std::vector<float> targets;        // regression; empty for classes

  bool sparse() const { return !row_begin.empty(); }

  // Writes sample i to `to`, as `features` floats.
  void gather(std::size_t i, float* to) const;
};

struct DataOptions {
  std::string format;  // idx | csv | libsvm; empty: no data, the task makes its own (quadratic)

  // Every file may be gzipped (name.gz).
  std::string file;            // csv, libsvm
  std::string images, labels;  // idx: the samples and their labels
  // A separate test set. Without one, `test_fraction` of every class is split off.
  std::string test_file;
  std::string test_images, test_labels;
  double test_fraction = 0.2;  // in (0, 1)
  // To choose settings without looking at the test set: this part of every class of the training set is split
  // off and takes the place of the test set. In [0, 1); 0: nothing.
  double validation_fraction = 0;

  // Every feature is multiplied by `scale`. If it is 0, idx and csv features are divided by the largest
  // absolute value of both halves (16 for digits, 255 for MNIST), so that they lie in [-1, 1]. libsvm
  // features then keep the file's values.
  double scale = 0;
  bool regression = false;  // labels are numbers to predict, not classes

  std::string label_column = "last";  // csv: first | last
  bool header = false;                // csv: the first line names the columns
  std::string separator = ",";        // csv: one character; "tab" for a tabulator

  std::size_t features = 0;  // libsvm: columns; 0 takes the largest index of the training and test files

  friend bool operator==(const DataOptions&, const DataOptions&) = default;
};

// Checks the options; reads no file.
Result<> validate(const DataOptions& options);

// The halves are shared pointers, so that all tasks of one process (the simulator's peers) use the same
// memory.
struct Split {
  std::shared_ptr<const Dataset> train;
  std::shared_ptr<const Dataset> test;
};

// Equal for equal samples, labels and halves, wherever their files lie.
std::uint64_t hash_of(const Split& data);

// Reads the files. If there is no separate test set, split() makes one.
Result<Split> load_data(const DataOptions& options, std::uint64_t seed);

// Shuffles with `seed` and moves `test_fraction` of every class, rounded to whole samples, to the test half.
// A class of two or more samples is in both halves.
Result<Split> split(const Dataset& all, double test_fraction, std::uint64_t seed);

// How the training samples are divided among the peers (trainer/partition.h).
struct PartitionOptions {
  std::string scheme = "iid";   // iid | by-label | dirichlet
  double alpha = 0.5;           // dirichlet: concentration; large is near iid, small is skewed
  std::size_t shards = 2;       // by-label: pieces of the label-sorted set that each peer gets
  std::size_t min_samples = 1;  // the fewest samples of a peer
};

}  // namespace gossamer
