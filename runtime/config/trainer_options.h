// The settings of the built-in trainer (trainer/). docs/reference/configuration.md describes each of them.
#pragma once

#include <cstddef>
#include <cstdint>
#include <string>
#include <vector>

#include "base/result.h"

namespace gossamer {

struct TaskOptions {
  // quadratic  f_i(x) = 1/2 (x - c_i)^T A (x - c_i): synthetic, with a known optimum
  // linear     least squares on a regression set
  // logistic   logistic regression: one row of weights for two classes, one per class for more
  // mlp        dense layers with ReLU, softmax cross-entropy
  std::string kind = "mlp";

  std::vector<std::size_t> hidden = {128, 64};  // mlp: widths of the hidden layers

  std::size_t dimension = 100;  // quadratic: length of x
  std::size_t tensors = 1;      // quadratic: number of roughly equal tensors that x is split into
  double condition = 10;        // quadratic: A's eigenvalues are log-spaced in [1/condition, 1]
  double heterogeneity = 1;     // quadratic: standard deviation of c_i between peers; 0 for IID data
  double noise = 0;             // quadratic: standard deviation of one sample's gradient, per coordinate
};

// Validates the options that do not depend on the data.
Result<> validate(const TaskOptions& options);

// Returns whether the task requires a dataset.
bool needs_data(const TaskOptions& options);

struct DataOptions {
  std::string format;  // idx | csv | libsvm; empty for a synthetic task (quadratic)

  // Every file may be gzipped (name.gz).
  std::string file;    // csv, libsvm
  std::string images;  // idx
  std::string labels;  // idx
  // Optional test set. If absent, `test_fraction` of each class is held out.
  std::string test_file;
  std::string test_images;
  std::string test_labels;
  double test_fraction = 0.2;  // in (0, 1)
  // Fraction of each training class, in [0, 1), that is held out and replaces the test set, for tuning.
  double validation_fraction = 0;

  // Multiplier for all features. If 0, idx and csv features are normalized to [-1, 1] by the largest
  // magnitude in the training and test sets (16 for digits, 255 for MNIST), and libsvm features are left
  // unchanged.
  double scale = 0;
  bool regression = false;  // labels are regression targets instead of classes

  std::string label_column = "last";  // csv: first | last
  bool header = false;                // csv: the first line is a header
  std::string separator = ",";        // csv: a single character, or "tab"

  std::size_t features = 0;  // libsvm: number of features; 0 uses the largest index in any file

  friend bool operator==(const DataOptions&, const DataOptions&) = default;
};

// Validates the options without reading any file.
Result<> validate(const DataOptions& options);

// How the training samples are divided among the peers (trainer/partition.h).
struct PartitionOptions {
  std::string scheme = "iid";   // see trainer/partition.h
  double alpha = 0.5;           // dirichlet: concentration; large is near iid, small is skewed
  std::size_t shards = 2;       // by-label: number of label-sorted shards per peer
  std::size_t min_samples = 1;  // minimum number of samples per peer
};

// Validates the options that do not depend on the data.
Result<> validate(const PartitionOptions& options);

struct OptimizerOptions {
  std::string name = "sgd";    // sgd | adamw
  double learning_rate = 0.1;  // the peak of the schedule
  double momentum = 0;         // sgd: heavy ball; 0 is plain SGD
  bool nesterov = false;
  double clip = 0;          // maximum gradient norm, enforced by the caller; 0 disables clipping
  double weight_decay = 0;  // sgd: added to the gradient (L2); adamw: decoupled (Loshchilov and Hutter 2019)
  bool decay_vectors = true;  // if false, the decay skips tensors with fewer than two dimensions
  // adamw: the defaults of torch.optim.AdamW.
  double beta1 = 0.9;
  double beta2 = 0.999;
  double epsilon = 1e-8;
  // adamw: multiplies the learning rate and epsilon to compensate for small local batches. 0 means automatic.
  // The caller applies it with Optimizer::set_lr_scale().
  double lr_scale = 0;
};

// Validates the options. make_optimizer() does this automatically.
Result<> validate(const OptimizerOptions& options);

// Learning rate as a function of the step: constant, step decay, or a line or cosine that ends at zero.
struct ScheduleOptions {
  std::string kind = "constant";   // constant | step | linear | cosine
  std::vector<double> milestones;  // step: epochs at which the learning rate is multiplied by `factor`
  double factor = 0.1;
  // The learning rate rises linearly during one of these. A line or cosine begins afterwards.
  double warmup_epochs = 0;
  std::uint64_t warmup_steps = 0;
};

Result<> validate(const ScheduleOptions& schedule);

}  // namespace gossamer
