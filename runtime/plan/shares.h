// How the micro-batches of each step are divided among the peers (docs/guides/unequal-machines.md).
//
// A training loop divides its loss by the *nominal* count, which is the number of micro-batches that every
// peer takes without the setting `balance`. With it, each rank has a count of its own, and the *history* says
// which counts apply to which steps. Steps are counted from 0.
//
// Nothing here does I/O. Constant objects are thread-safe.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "base/ids.h"
#include "base/result.h"
#include "runtime/config/options.h"

namespace gossamer {

// Every peer knows the counts of this many steps after its current one, because data loaders prefetch.
inline constexpr std::uint64_t kAnnouncedSteps = 4;

// Sets the counts from a given step on.
struct ShareChange {
  // The values are part of the protocol.
  enum class Cause : std::uint8_t { equal = 0, configured = 1, speed = 2, membership = 3 };

  std::uint64_t step = 0;
  std::uint32_t nominal = 1;
  std::vector<std::uint32_t> counts = {};  // by rank; 0 for one that is absent
  Cause cause = Cause::equal;
  // If this change takes the share of a lost peer away: the first step whose micro-batches that peer may not
  // have contributed. A loop that deals out a common dataset should deal those again.
  std::optional<std::uint64_t> missed_since = {};

  std::uint64_t total() const;
  // The count of a peer that takes part although it may still be listed as absent. It is at least 1.
  std::uint32_t count_of(PeerId rank) const;
  // count_of() over the mean count of the present ranks.
  double weight_of(PeerId rank) const;

  friend bool operator==(const ShareChange&, const ShareChange&) = default;
};

class ShareHistory {
 public:
  // REQUIRES: the first change is that of step 0, and the steps increase.
  explicit ShareHistory(std::vector<ShareChange> changes);

  const std::vector<ShareChange>& changes() const { return changes_; }
  // The change that applies to `step`. An earlier job of a resumed run may have had other ranks.
  const ShareChange& at(std::uint64_t step) const { return changes_[index_at(step)]; }
  // The sum of the counts in all steps before `step`: of all ranks, or of one.
  std::uint64_t total_before(std::uint64_t step) const;
  std::uint64_t count_before(std::uint64_t step, PeerId rank) const;

 private:
  std::size_t index_at(std::uint64_t step) const;

  std::vector<ShareChange> changes_;
  std::vector<std::uint64_t> totals_before_;  // each change
};

// Returns the counts with which peers of these `speeds`, in any unit, compute the most micro-batches per
// second if each step lasts as long as its slowest peer needs. A rank with a speed of 0 is absent and gets 0,
// and every other gets at least 1. The mean count of those is within 5 % of `nominal`: insisting on the exact
// total could force one more micro-batch on a peer, for which all others would wait.
// REQUIRES: nominal > 0, and a speed is positive.
std::vector<std::uint32_t> divide_batch(std::span<const double> speeds, std::uint32_t nominal);

// Returns the micro-batches per unit of time. REQUIRES: the ranks with a positive count have a positive
// speed.
double throughput_of(std::span<const std::uint32_t> counts, std::span<const double> speeds);

// Fails with invalid_argument if `balance` cannot divide steps of `nominal` micro-batches per peer as it
// says.
Result<> check_nominal_count(const BalanceOptions& balance, std::uint64_t nominal);

// The shares of the jobs before this one.
struct EarlierShares {
  std::uint64_t resumed_step = 0;
  std::vector<ShareChange> changes = {};  // empty if the shares were equal
};

// The ranks with which a job begins.
struct InitialRanks {
  std::size_t size = 1;              // including the absent ones
  std::size_t spare = 0;             // the last ones, which an invited job keeps for later machines
  std::vector<PeerId> present = {};  // in increasing order, and below `size`; empty if they are unknown
};

// Returns the history that is known when a job begins. The steps before `resumed_step` keep their counts. The
// later ones follow `balance`, except that `auto` continues with the earlier counts if they suit this job.
// With `auto`, exactly the present ranks have a share. If those are unknown, all but the spare ones have.
std::vector<ShareChange> initial_shares(const BalanceOptions& balance, const InitialRanks& ranks,
                                        std::uint32_t nominal, const EarlierShares& earlier = {});

// Says why the run has made `change`.
std::string explain_change(const ShareChange& change);

}  // namespace gossamer
