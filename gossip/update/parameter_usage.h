// Estimates how often DDP would update a parameter that does not have a gradient in every step.
//
// DDP updates a parameter whenever any peer has a gradient for it. A peer's own history cannot tell how often
// that is: all peers may follow one schedule, or each may choose for itself. Peers therefore compare which of
// their last 64 steps lacked the gradient. Parameters that had it in all of them cost nothing.
//
// This class does no I/O; its messages travel with those of LrScaleEstimator. Not thread-safe.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <span>
#include <string>
#include <string_view>

#include "gossip/update/row_overlap.h"

namespace gossamer {

namespace stored {
class UsageState;
}

class ParameterUsage {
 public:
  struct Estimate {
    double overlap = 1;  // the probability that another peer uses the parameter when this one does
    double updates = 1;  // the updates that DDP makes for each use by this peer
    double owed = 0;     // DDP's updates that this peer has not made yet

    // Whether the next step should update the parameter even if that takes a gradient of zeros.
    bool due() const { return owed >= 1; }
  };

  // Records the parameters that have no gradient in a step, and those among them that got a due update. Steps
  // may be skipped, and one that is not later than the previous one restarts the history.
  void observe(std::uint64_t step, std::span<const std::uint32_t> unused,
               std::span<const std::uint32_t> updated, double peers);

  // Encodes this peer's recent steps for another peer's compare().
  std::string message() const;
  // Compares the steps that two messages have in common. Ignores malformed ones.
  void compare(std::string_view own, std::string_view other);

  // Comparisons take effect only in update(), so that all processes of a peer can use the same statistics().
  std::string statistics() const;
  void update(std::string_view statistics);
  // Omits the parameters that other peers have never been seen to skip.
  const std::map<std::uint32_t, Estimate>& estimates() const { return estimates_; }

  // The same for the rows of sparse gradients. message() and statistics() include theirs.
  RowOverlap& rows() { return rows_; }

  void save(stored::UsageState& to) const;
  // Returns nullopt if the state is invalid.
  static std::optional<ParameterUsage> load(const stored::UsageState& from);

 private:
  // Bit i of a mask stands for `step - i`.
  struct History {
    std::uint64_t step = 0;
    std::uint64_t observed = 0;
    std::map<std::uint32_t, std::uint64_t> unused;  // without empty masks
    std::string rows = {};                          // of a decoded message

    static History decode(std::string_view message);
    // The steps in which the parameter was used, as a mask that ends at `last`.
    std::uint64_t uses(std::uint32_t parameter, std::uint64_t last) const;
  };

  // Moving sums of the steps in which this peer, and both peers, have used a parameter.
  struct Counts {
    double own = 1;
    double both = 1;
  };

  History history_;
  std::map<std::uint32_t, Counts> counts_;
  std::map<std::uint32_t, Estimate> estimates_;
  RowOverlap rows_;
};

}  // namespace gossamer
