// Estimates how many steps the peers of an asynchronous run have taken, so that they can share a loop's work.
//
// Each peer keeps a table with the count of every rank. After each step, it sends the whole table over the
// control plane to one of its O(log n) "partners", which keeps the newer entries. Counts therefore spread
// along many paths, and no single peer is needed to pass them on. Spreading takes a few steps, so an entry
// also has its age and its peer's time per step, from which mean() extrapolates. Ages count only the time in
// which the peers compute, so a pause of the whole job does not look like progress.
//
// Normally nobody waits. Only if steps are faster than messages does a peer wait for recent counts near the
// end of a loop; see step_window.h.
//
// Call reset() first. After each step, call count_step(), receive(), send() and wait_until_recent(). Not
// thread-safe.
#pragma once

#include <algorithm>
#include <cstdint>
#include <limits>
#include <map>
#include <optional>
#include <vector>

#include "runtime/coordination/progress/step_window.h"
#include "runtime/group/group.h"

namespace gossamer {

namespace wire {
class StepCountTable;
}

class StepCounts {
 public:
  static constexpr float kMaxStepTime = 1e6;  // seconds; keeps multiples of it within a Duration
  static constexpr float kStoppedStepTime = std::numeric_limits<float>::infinity();

  // `clock` must outlive this object. `spare_ranks` is the number of ranks that are kept for later machines.
  explicit StepCounts(const Clock& clock, std::size_t spare_ranks = 0)
      : clock_(clock), spare_ranks_(spare_ranks) {}

  // Sets the count of each rank.
  void reset(const std::vector<std::uint64_t>& steps);

  std::uint64_t steps_of(PeerId peer) const { return entries_.at(peer).steps; }
  // Estimates the mean over all ranks, including absent ones. A spare rank has no share of the work, so its
  // steps only add to those of the others.
  double mean(const Group& group) const;
  // How many steps mean() may lack, because it does not know for how long the counts have travelled. That is
  // 0 unless messages take longer than steps.
  double steps_in_transit(const Group& group) const;
  // A lower bound of the number of steps by which the slowest member is behind mean(). It may be negative.
  double largest_lag(const Group& group) const;

  // For each step number of the job below this one, some peer has run an iteration that made no collective
  // call. The number spreads with the tables.
  std::uint64_t tried_until() const { return tried_until_; }
  void set_tried(std::uint64_t step) { tried_until_ = std::max(tried_until_, step + 1); }

  // Counts a step of this peer, which has computed for `compute_time`.
  void count_step(const Group& group, Duration compute_time);
  // Sends the table to the next partner.
  Result<> send(Group& group);
  // Blocks until the table is recent enough for another step of a loop that ends at the mean `total`.
  Result<> wait_until_recent(Group& group, std::uint64_t total);
  // Tells all partners that this peer takes no steps for now. `reached` is a lower bound of the mean.
  Result<> stop(Group& group, std::uint64_t reached);
  // Merges the tables that have arrived, and answers queries. A peer that has stopped passes new entries on.
  // Errors: corrupt.
  Result<> receive(Group& group);

  // These copy the table to a peer that joins an elastic run. worker_messages::parse() must have accepted the
  // argument of load() for this number of ranks.
  void save(wire::StepCountTable& table) const;
  void load(const wire::StepCountTable& table);

 private:
  struct Entry {
    std::uint64_t steps = 0;
    float age = 0;                        // seconds since the last of those steps
    float step_time = 0;                  // seconds; 0 if unknown, and infinite if the peer has stopped
    std::optional<Time> arrived_at = {};  // set if that was after this peer's last step

    bool has_stopped() const { return step_time == kStoppedStepTime; }
    bool is_newer_than(const Entry& other) const;
    void age_by_step(float own_step_time, Time step_ended);
  };
  // How many tables a partner has been sent since its count last changed, to `steps`.
  struct Backlog {
    std::uint64_t steps = 0;
    std::uint32_t tables = 0;
  };

  static Entry entry_of(const wire::StepCountTable& table, PeerId peer);
  float horizon() const;
  bool merge(const wire::StepCountTable& table, Time arrived_at);
  Duration time_to_wait(const Group& group, std::uint64_t total);
  Result<> send_to_all_partners(Group& group) const;
  // The partner answers a query with its own table at once.
  Result<> send_to(Group& group, PeerId partner, bool is_query = false) const;

  const Clock& clock_;
  const std::size_t spare_ranks_;
  std::vector<Entry> entries_;  // by rank
  std::uint64_t reached_ = 0;   // the largest lower bound that a peer has announced
  std::uint64_t tried_until_ = 0;
  std::uint64_t echoed_ = 0;  // the largest count of this peer that has come back in a table
  float step_time_ = 0;       // of this peer
  Time step_ended_;           // the last one of this peer
  std::size_t turn_ = 0;      // selects the next partner
  std::map<PeerId, Backlog> backlogs_;
  StepWindow window_;
};

}  // namespace gossamer
