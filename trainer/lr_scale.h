// Measures the learning-rate multiplier for optimizers that normalize their updates, such as Adam or Muon.
//
// Such an optimizer divides by the size of its gradients. A local gradient has more noise than the mean over
// n peers, so the averaged model moves up to sqrt(n) times less than it would with averaged gradients.
//
// The gradients of two peers share the signal but not the noise. For each element, s = g_i g_j therefore
// estimates the signal's power, p = (g_i^2 + g_j^2) / 2 the power of a local gradient, and s + (p - s) / n
// that of the mean. The estimator keeps moving averages of the last two, like the optimizer's second moment,
// for a fixed sample of the elements. The multiplier is 1 / sqrt(r), where r is the mean of their ratios.
// Elements that share their divisor in the optimizer have a common ratio, namely that of their sums.
//
// The estimator does no I/O; peer/sample_exchange.h delivers the samples. Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/memory.h"
#include "base/serial.h"
#include "base/vector_view.h"
#include "trainer/parameter_usage.h"

namespace gossamer {

// How an optimizer normalizes its updates. The decay rates are per step, in [0, 1].
struct Normalization {
  double momentum = 0;       // of the average of gradients that it normalizes, as Lion and Muon do
  double second_moment = 0;  // of the average of squares that it divides by, as Adam does
  // Empty, or one byte per sampled element: nonzero if it shares that average with the previous element, as
  // those of one matrix do in Adafactor.
  std::span<const std::uint8_t> shared = {};
};

// Copies a fixed sample of `gradient` to `sample`. Both are in the stream's memory.
void sample_gradient(Stream& stream, VectorView gradient, std::span<float> sample);

class LrScaleEstimator {
 public:
  // The number of elements to sample from a parameter group. Except in tiny models and groups, the samples of
  // all groups take at most 8 KiB, and at most 1/16 byte per parameter.
  static std::size_t sample_size(std::size_t group_elements, std::size_t model_elements);

  // Records the sample of a parameter group's gradient in one step. `averaged` is true if that is the mean
  // over all peers. A non-finite sample is ignored, and one of a different size restarts the group's
  // averages.
  void observe(const std::string& group, std::span<const float> gradient, Normalization normalization,
               bool averaged);
  void forget(const std::string& group) { groups_.erase(group); }
  bool empty() const { return groups_.empty(); }

  // Encodes the latest sample of each group that has a new local one, if any, as a message in pending().
  void publish(std::uint64_t number);
  // The messages that have not been compared yet, by number.
  const std::map<std::uint64_t, std::string>& pending() const { return pending_; }
  // Compares the first pending message with that of another peer, and removes it. Groups that are missing or
  // malformed in `other` are skipped. REQUIRES: pending() is not empty.
  void compare(std::string_view other, std::size_t peers);

  // The results change only in update(), which takes the statistics() of all processes of this peer.
  std::string statistics() const;
  void update(std::span<const std::string> statistics);
  // The multiplier of each group, between 1 and `limit`.
  std::map<std::string, double> scales(double limit) const;

  // Its messages and statistics are part of this object's.
  ParameterUsage& usage() { return usage_; }

  void save(Writer& to) const;
  // `own` is false for the state of another peer or run, whose pending messages are dropped. The result is
  // valid only if from.ok() afterwards.
  static LrScaleEstimator load(Reader& from, bool own);

 private:
  struct Group {
    std::vector<float> sample;   // of what the optimizer normalizes
    std::vector<double> local;   // the power of what this peer's optimizer has seen
    std::vector<double> global;  // the power that it would have seen with averaged gradients
    std::uint64_t steps = 0;     // local gradients since the last publish()
    double decay = 0;
    double ratio = 1;
    std::vector<std::uint8_t> shared = {};  // as in Normalization

    void add(std::span<const float> own, std::span<const float> other, std::uint64_t elapsed, double peers);
  };

  std::map<std::string, Group> groups_;
  std::map<std::uint64_t, std::string> pending_;
  ParameterUsage usage_;
};

}  // namespace gossamer
