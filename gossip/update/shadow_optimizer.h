// Computes the learning-rate multiplier of each tensor (docs/concepts/how-the-default-works.md). For a small
// sample of the weights, this "shadow" simulates the optimizer that DistributedDataParallel (DDP) would run
// on the mean gradient of all peers.
//
// An optimizer such as Adam divides by the size of its gradients. A local gradient has more noise than the
// mean over n peers, so the averaged model moves less than it would with averaged gradients.
//
// For a fixed sample of each tensor, the peers add up their gradients, and the same gradients after their own
// optimizers have normalized them. The shadow normalizes the first sum as DDP's optimizer would. A tensor's
// multiplier is the norm of that ideal update over the norm of the second sum, and their cosine is the
// agreement with DDP. For that, both are averaged over some steps first, because a lasting difference matters
// most.
//
// With n peers, the square of one peer's gradient also has n times more weight in that peer's second moment
// than in DDP's. This shortens the updates of rare gradients, but not of steady ones. Adam therefore gets a
// beta2 with which it remembers n times as many steps. While that memory is out of date, because the
// gradients have shrunk, it keeps the script's beta2.
//
// Call multipliers() before each update, observe() for each of its tensors, and update() when sums have
// arrived. This class does no I/O; an AsyncAllReduce sums its messages (reducible.h). Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "gossip/update/reducible.h"

namespace gossamer {

namespace stored {
class ShadowState;
class ShadowTensorState;
}  // namespace stored

// The elements first, first + stride, ... of a tensor, in the order of its memory.
struct SamplePositions {
  std::size_t first = 0;
  std::size_t stride = 1;
  std::size_t count = 0;
};

// Chooses the sample of a tensor with `size` elements, in a model of `tensors` tensors and `model_size`
// elements. The `processes` of a peer each take a share. Except in tiny models, a message has at most 1/128
// byte per parameter.
SamplePositions choose_sample(std::size_t size, std::size_t tensors, std::size_t model_size,
                              std::size_t process = 0, std::size_t processes = 1);

// Fragments divide the traffic of the model, so the messages of the shadow have to shrink with it. They then
// carry only a part of each tensor's sample. If that part would be too small, the tensor also skips steps.
struct SampleThinning {
  double share = 1;           // of the sampled elements that an average message carries
  std::size_t min_count = 1;  // the smallest part, in elements
};

// For a model of `model_size` elements, in a run whose peers have this many `processes`. With several
// `fragments`, a message has 3 % of the size of a fragment's signs, but is no smaller than that of a tiny
// model.
SampleThinning choose_thinning(std::size_t model_size, std::size_t fragments, std::size_t processes);

// How an optimizer normalizes its updates, with the script's settings. Decay rates are per step, in [0, 1].
struct Normalization {
  double momentum = 0;       // of the average of gradients that it normalizes, as Lion and Muon do
  double second_moment = 0;  // of the average of squares that it divides by: Adam's beta2. 1 is a plain sum.
  double epsilon = 0;        // is added to the divisor
  bool factored = false;     // the elements of a matrix share that average, as in Adafactor
  bool adam = false;         // it has Adam's bias correction, and accepts another beta2
};

// What the optimizer uses for one update of a parameter group.
struct Multipliers {
  double lr_scale = 1;       // for the learning rate and epsilon, but not for the weight decay
  double second_moment = 0;  // replaces Normalization::second_moment
  // For each tensor, the further factor of its update (TensorUpdate::scale).
  std::vector<double> residuals = {};
  double usual_second_moment = 0;  // what `second_moment` would be if the gradient were no spike
  double share_factor = 1;         // the part of `lr_scale` that is due to the peer's share (moment_weight.h)
};

// One tensor in one update.
struct TensorSample {
  std::uint32_t key = 0;   // identifies the pair of the tensor and its optimizer on all peers
  std::uint64_t size = 0;  // of the whole tensor
  bool is_matrix = false;
  std::span<const float> gradient = {};
  bool is_used = true;  // false if zeros stand in for a missing gradient (parameter_usage.h)
  // Adam's count of updates and its second moments, after the update. With a count of 0, the shadow derives
  // both from the samples, and so cannot notice that the optimizer's state was replaced.
  std::uint64_t steps = 0;
  std::span<const float> squares = {};
};

class ShadowOptimizer final : public Reducible {
 public:
  // Returns the settings for an update of the tensors `keys` with local gradients, in a run with `peers`
  // members. `unobserved` is the number of earlier updates that have not reached observe() yet. If clipping
  // has measured a spike, `spike_share` is the squared norm of the mean gradient over that of this peer's.
  // Adam's second moment remembers `memory` times as many steps as DDP's, by default `peers` times.
  Multipliers multipliers(std::span<const std::uint32_t> keys, const Normalization& normalization,
                          std::size_t peers, std::uint64_t unobserved, double spike_share = 0,
                          std::optional<double> memory = {}) const;
  // Records an update that had the settings `used`. `averaged` is true if its gradient was the mean over all
  // peers. Values that are not finite count as zeros.
  void observe(const TensorSample& sample, const Normalization& normalization, const Multipliers& used,
               bool averaged);
  // Takes the samples of a tensor's second moments after something other than an update has changed them.
  // Only a caller that omits TensorSample::squares needs it.
  void replace_squares(std::uint32_t key, std::span<const float> squares);
  // Discards what is known about a tensor, for example because its optimizer's state was reset.
  void forget(std::uint32_t key) { tensors_.erase(key); }

  // Applies to publish() and complete(). It must be equal on all peers, and is not saved.
  void set_thinning(const SampleThinning& thinning) { thinning_ = thinning; }

  // See Reducible.
  void publish(std::uint64_t step, bool aligned) override;
  const PendingMessages& pending() const override { return pending_; }
  // Returns the sum of two messages. An empty or malformed one is neutral.
  static std::string add(std::string_view first, std::string_view second);
  void complete(std::string_view others, std::size_t training, std::size_t peers) override;
  void abandon() override { pending_.erase(pending_.begin()); }

  // The processes of a node sample different elements, but need the same multipliers. These therefore change
  // only in update(), which takes the statistics() of all processes of this peer.
  std::string statistics() const;
  void update(std::span<const std::string> statistics);
  // The cosine between the peers' mean update and DDP's, as a mean over recent steps and all parameters.
  std::optional<double> agreement() const { return agreement_; }
  // Whether the agreement has stayed poor on any peer of a synchronous run. A smaller shortfall, which rare
  // gradients can cause too, counts if that peer's gradients keep deviating from the mean in one direction.
  // It becomes true in the same step on all peers, and stays true, because the remedy (moment_sharing.h)
  // raises the agreement.
  bool is_skewed() const { return is_skewed_; }
  // Each of these returns its warning at most once. The first, which includes a remedy, says that the
  // multipliers were far too large for a spike.
  std::optional<std::string> take_spike_warning();
  // Says that the agreement has stayed poor, and why. With `has_remedy`, it gets more time to recover.
  std::optional<std::string> take_agreement_warning(bool has_remedy = false);

  void save(stored::ShadowState& to) const;
  // `own` is false for the state of another peer or run, whose pending messages are dropped. Returns nullopt
  // if the state is invalid.
  static std::optional<ShadowOptimizer> load(const stored::ShadowState& from, bool own);

 private:
  // The samples of one tensor, summed over some peers.
  struct Sum {
    std::vector<float> gradient;
    std::vector<float> normalized;
    float power = 0;  // the sum of the peers' squared norms of `normalized`

    // Returns `count` evenly spaced elements of one peer's samples.
    Sum thinned(std::size_t count) const;
  };
  struct Message {
    std::uint32_t peers = 0;
    std::map<std::uint32_t, Sum> sums = {};
    bool is_skewed = false;

    void add(const Message& other);
    std::string encode() const;
    static Message decode(std::string_view bytes);
  };

  // A moving average of squares.
  struct SecondMoment {
    std::vector<double> squares;
    double weight = 0;  // of all steps together; the bias correction

    void add(std::span<const float> values, double decay, bool shared);
    double normalize(std::size_t i, double value, double epsilon) const;
  };

  // Moving sums of squared norms and inner products, over the sample.
  struct Powers {
    double ideal = 0;        // of DDP's normalized gradient
    double actual = 0;       // of the mean of the peers' normalized gradients
    double independent = 0;  // what `actual` would be if the peers were independent
    double single = 0;       // of one peer's, on average
    // The squared norms of Tensor::ideal and Tensor::actual, and their inner product.
    double smooth_ideal = 0;
    double smooth_actual = 0;
    double smooth_product = 0;

    void add(const Powers& other);
  };

  struct Tensor {
    std::uint64_t size = 0;
    std::uint64_t steps = 0;
    Normalization normalization = {};
    std::vector<float> sample = {};   // of what the optimizer normalizes
    SecondMoment local = {};          // of this peer's optimizer
    SecondMoment global = {};         // of DDP's optimizer
    bool inherits = false;            // `local` has earlier steps, which `global` still lacks
    std::vector<double> ideal = {};   // moving average of DDP's normalized gradient
    std::vector<double> actual = {};  // likewise of the mean of the peers'
    std::uint64_t compared = 0;       // elements in the latest sum; `global` is out of date for the others
    Powers powers = {};
    double ratio = 0;      // the multiplier before its limit; 0 until it is measured
    double staleness = 1;  // how many times smaller a peer's normalized gradient is than DDP's

    // The deviation is this peer's normalized gradient minus the mean of all peers', at this peer's weight.
    double share_factor = 1;             // of the latest update
    std::vector<double> deviation = {};  // its moving average
    double deviation_power = 0;          // moving sum of its squared norm
    double lasting_power = 0;            // likewise of its inner product with the average of earlier steps

    double limit(double value, double peers) const;
    void restart(std::size_t count, std::uint64_t earlier_steps, double beta2);
    void inherit_second_moment(double share);
    void compare(const Sum& sum, double peers, double elapsed);
    void track_deviation(const Sum& own, const Sum& all, double peers);
    void save(stored::ShadowTensorState& to) const;
    bool load(const stored::ShadowTensorState& from);  // false if the state is invalid
  };

  bool sees_skew() const;
  bool is_stale(std::span<const std::uint32_t> keys) const;
  double mean_ratio(double peers) const;
  std::size_t sent_count(std::size_t sampled) const;
  double sending_rate(std::size_t sampled, std::uint64_t step) const;

  std::map<std::uint32_t, Tensor> tensors_;
  SampleThinning thinning_;
  Message latest_;           // since the last publish()
  bool publishes_ = false;   // an update has had local gradients
  bool aligned_ = true;      // see Reducible::publish()
  std::string last_others_;  // the previous sum, unless aligned
  PendingMessages pending_;
  std::uint64_t compared_step_ = 0;
  std::optional<double> agreement_;
  bool agrees_poorly_ = false;
  std::uint64_t poor_comparisons_ = 0;  // in a row
  double overshoot_ = 1;                // the largest sudden fall of the multipliers
  bool heard_of_skew_ = false;          // in this process; update() tells the others of its node
  bool is_skewed_ = false;
  bool warned_ = false;
  bool warned_of_overshoot_ = false;
};

}  // namespace gossamer
