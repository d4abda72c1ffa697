// Estimates statistics of the combined batch of all peers, such as its number of tokens or the norm of its
// gradient, without waiting for a collective.
//
// A peer that divides by a statistic of its own batch changes the objective: local clipping suppresses the
// batches that contain a rare class, and a local token count favours short sequences. The objective is DDP's
// if, for any batch of this peer, the divisor has the distribution that it has under DDP. A running mean of
// the other peers does not give that, because division is not linear, and because their batches may be
// correlated with this one, as when a sampler groups by length.
//
// The peers therefore add up their values in the background. A few steps later, each knows what the others
// had in the same step. The estimate combines this peer's current value with theirs from one recent step,
// which is drawn from those in which its own value was similar. For gradients, they also add up sketches,
// which are random projections, and so learn how much the gradients have reinforced or cancelled each other.
// The peer's own latest norms tell how far the others' have risen or fallen since that step.
//
// Earlier steps cannot tell whether the others share a spike. A peer whose gradient exceeds spike_limit()
// therefore waits for their sketches of the current step (runtime/coordination/statistics/norm_exchange.h).
//
// In each step, a caller gets an Estimate from mean() or squared_norm(), evaluates it at its own value, and
// passes that value to observe(). Each quantity has a name, which must be the same on all peers.
//
// This class does no I/O; an AsyncAllReduce sums its messages (reducible.h). Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <limits>
#include <map>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "gossip/update/reducible.h"

namespace gossamer {

namespace stored {
class BatchState;
class BatchQuantityState;
}  // namespace stored

namespace wire {
class BatchSum;
}

class BatchStatistics final : public Reducible {
 public:
  static constexpr std::size_t kSketchSize = 512;
  static constexpr std::size_t kHistory = 64;        // steps
  static constexpr std::size_t kStepsPerSubset = 4;  // so many suffice to know the usual values of a subset

  // The statistic as a piecewise linear function of this peer's value in the current step. A caller whose
  // value is on a GPU can evaluate the function there, and so need not wait for the value.
  struct Estimate {
    struct Piece {
      double start = -std::numeric_limits<double>::infinity();  // it applies from here to the next piece
      double weight = 1;                                        // the result is weight * own + offset
      double offset = 0;
    };
    std::vector<Piece> pieces = {Piece()};  // at most kHistory, in ascending order

    double at(double own) const;
    // Adapts the function to values of this peer that are `factor` times as large for the same result.
    void stretch(double factor);
  };

  // Records this peer's value of a quantity in one step. For a gradient, that is its squared norm, and
  // `sketch` is a projection of any scale that is the same on all peers. `subset` identifies the parameters
  // and the shares of the micro-batches, which may differ between steps. A non-finite value counts as
  // missing.
  void observe(const std::string& name, double value, std::span<const float> sketch = {},
               std::uint32_t subset = 0);
  // Records the squared norm of an averaged gradient, which serves as the estimate until the first sum
  // arrives.
  void observe_averaged(const std::string& name, double value);

  // The estimates prefer steps with the same `subset`. This says whether the sum of one has arrived.
  bool has_history(const std::string& name, std::uint32_t subset) const;
  // The mean of a quantity over all `peers`.
  Estimate mean(const std::string& name, std::size_t peers, std::uint32_t subset = 0) const;
  // The squared norm of the mean of their gradients.
  Estimate squared_norm(const std::string& name, std::size_t peers, std::uint32_t subset = 0) const;

  // For the recent steps with this `subset`, oldest first: the squared norm of this peer's gradient, and that
  // of the mean. It is empty if the quantity is no longer observed.
  std::vector<std::pair<double, double>> past_squared_norms(const std::string& name, std::size_t peers,
                                                            std::uint32_t subset) const;

  // The squared norm above which this peer's gradient is too unusual to clip it by that estimate.
  double spike_limit(const std::string& name, double max_norm, std::uint32_t subset = 0) const;
  // Encodes one gradient for combine(). The result is empty if it is not finite.
  static std::string summarize(double squared_norm, std::span<const float> sketch);
  // Returns the squared norm of the mean gradient, from the summaries of one step. The run has `peers`
  // members, of which `training` have not finished. If `others` covers only some of them, the result is
  // extrapolated from those. Returns nothing if other peers are training, but none has a valid summary.
  static std::optional<double> combine(std::string_view own, std::span<const std::string> others,
                                       std::size_t training, std::size_t peers);

  // Encodes the new values as a message in pending(). If the peers' steps are `aligned`, every step from the
  // first value on has a message, so that all peers wait for the same sums. Otherwise, only steps with new
  // values do, and they repeat the latest values of the other quantities.
  void publish(std::uint64_t step, bool aligned) override;
  const PendingMessages& pending() const override { return pending_; }
  // Returns the sum of two messages. An empty or malformed one is neutral.
  static std::string add(std::string_view first, std::string_view second);
  // Removes the first pending message, and records the sum of those of the other peers. `training` of all
  // `peers` had not finished. If that number changes, the earlier steps are forgotten. Finished peers count
  // as 0, as under DDP's join(), and missing values of the others as the mean of the known ones. REQUIRES:
  // pending() is not empty.
  void complete(std::string_view others, std::size_t training, std::size_t peers) override;
  void abandon() override { pending_.erase(pending_.begin()); }

  void save(stored::BatchState& to) const;
  // Returns nullopt if the state is invalid. `own` is false for the state of another peer or run,
  // whose history is then used only until the first sum arrives.
  static std::optional<BatchStatistics> load(const stored::BatchState& from, bool own);

 private:
  // The values of one or more peers in one step.
  struct Sum {
    double value = 0;
    std::vector<double> sketch = {};  // each peer's has the norm of its gradient
    std::uint32_t peers = 0;
    // These describe only one peer.
    std::uint32_t subset = 0;
    double level = 0;

    static std::optional<Sum> of(double value, std::span<const float> sketch);  // empty unless finite
    void add(const Sum& other);
    void encode(wire::BatchSum& to) const;
    static std::optional<Sum> decode(const wire::BatchSum& from);  // empty unless finite
  };
  // By name and, with local steps, by the number of later values in the same message.
  using Message = std::map<std::pair<std::string, std::uint8_t>, Sum>;

  // One past step whose sum has arrived.
  struct Record {
    double own = 0;
    double others = 0;     // the mean of the other peers' values
    double coherence = 1;  // the squared norm of the gradients' sum, divided by the sum of theirs
    std::uint64_t subset = 0;
    double level = 0;  // Quantity::level() before that step
  };

  // One of this peer's recent values.
  struct Size {
    double logarithm = 0;
    std::uint64_t subset = 0;
  };

  // Everything that is known under one name.
  struct Quantity {
    std::vector<Sum> latest = {};      // the values of one message, oldest first
    std::vector<Record> history = {};  // oldest first
    std::vector<Size> recent = {};     // of the last kHistory positive values
    double averaged = 0;               // see observe_averaged()
    std::uint64_t count = 0;           // of local values
    std::uint64_t idle = 1;            // messages since `latest` has changed
    std::uint64_t training = 0;        // peers during `history`, or 0 if another peer has recorded that

    double level() const;
    double trend_exponent() const;
    const Record& draw(double own, std::uint32_t subset) const;
    Estimate estimate(std::size_t peers, bool is_norm, std::uint32_t subset) const;
    void save(stored::BatchQuantityState& to) const;
    static Quantity load(const stored::BatchQuantityState& from);
  };

  static std::string encode(const Message& message);
  static Message decode(std::string_view bytes);

  std::map<std::string, Quantity> quantities_;
  PendingMessages pending_;
};

}  // namespace gossamer
