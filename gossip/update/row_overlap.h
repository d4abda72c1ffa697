// Measures whether the peers use the rows of a sparse gradient in the same steps.
//
// A peer's own history cannot tell: a rare row looks the same if each peer draws its own rows, and if all
// peers draw the same negatives or take turns through sorted data. Each peer therefore sends the rows with
// the smallest hashes. The receiver counts how many of them it has used in the same step, and how many in its
// previous gradient, which is what chance accounts for.
//
// This class does no I/O; its messages travel with those of ParameterUsage. Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

namespace gossamer {

namespace stored {
class RowOverlapState;
}

class RowOverlap {
 public:
  // One sorted entry per row: a hash of its number in the upper half, and the signs of 32 of its elements in
  // the lower one. If there are more than kSampleSize rows, it has the smallest entries.
  using Sample = std::vector<std::uint64_t>;
  static constexpr std::size_t kSampleSize = 64;

  // The defaults lengthen no update, so they are safe until there is evidence.
  struct Estimate {
    double shared = 1;       // the probability, beyond chance, that another peer's gradient has the same row
    double correlation = 1;  // of two peers' gradients for one row
  };

  // Records the rows that the sparse gradient of the parameter `table` has in a step.
  // A step that is not later than the previous one replaces the history from there on.
  void observe(std::uint32_t table, std::uint64_t step, Sample sample);

  // Encodes the latest sample of each table for another peer's compare(). Empty if there is no table.
  std::string message() const;
  // Samples of steps that this peer has not reached yet are compared once it has. Ignores malformed ones.
  void compare(std::string_view other);

  // Comparisons reach estimates() only through update(), so that all processes of a peer can use the same
  // statistics().
  std::string statistics() const;
  void update(std::string_view statistics);
  std::map<std::uint32_t, Estimate> estimates() const;

  void save(stored::RowOverlapState& to) const;
  // Returns nullopt if the state is invalid.
  static std::optional<RowOverlap> load(const stored::RowOverlapState& from);

 private:
  struct Table {
    std::map<std::uint64_t, Sample> own;      // by step
    std::map<std::uint64_t, Sample> waiting;  // other peers' samples of steps that this one has not reached
    // Moving sums over the other peers' rows. Each ratio starts with one row that agrees with its default.
    double shared = 1;
    double rows = 1;
    double different_signs = 0;
    double signs = 32;
    Estimate estimate;

    void add(const Sample& theirs, const Sample& same_step, const Sample& previous);
  };

  std::map<std::uint32_t, Table> tables_;
};

}  // namespace gossamer
