// How many steps each peer of an asynchronous run has taken, as far as one peer knows.
//
// After each step, a peer sends its whole table over the control plane to one of O(log n) partners, which
// keeps the newer entries. Nobody waits, and no peer is needed to pass on the count of another. News takes a
// few steps to spread, so an entry also has its age and its peer's speed, from which mean() extrapolates.
//
// Ages count only the time in which the peers compute, so a pause of the whole job does not look like
// progress. If steps are faster than messages, a StepWindow keeps the table recent. Not thread-safe.
#pragma once

#include <cstdint>
#include <limits>
#include <map>
#include <vector>

#include "base/serial.h"
#include "runtime/session/group/group.h"
#include "runtime/worker/step_window.h"

namespace gossamer {

class StepCounts {
 public:
  static constexpr float kMaxStepTime = 1e6;  // seconds; keeps multiples of it within a Duration
  static constexpr float kStoppedStepTime = std::numeric_limits<float>::infinity();

  // `clock` must outlive this object.
  explicit StepCounts(const Clock& clock) : clock_(clock) {}

  // Sets the count of each rank.
  void reset(const std::vector<std::uint64_t>& steps);

  std::uint64_t steps_of(PeerId peer) const { return entries_.at(peer).steps; }
  // Estimates the mean over all ranks, including absent ones.
  double mean(const Group& group) const;

  // Counts a step of this peer, which has computed for `compute_time`.
  void count_step(const Group& group, Duration compute_time);
  // Sends the table to the next partner.
  Result<> send(Group& group);
  // Blocks until the table is recent enough for another step of a loop that ends at the mean `total`.
  Result<> wait_for_news(Group& group, std::uint64_t total);
  // Tells all partners that this peer takes no steps for now. `reached` is a lower bound of the mean.
  Result<> stop(Group& group, std::uint64_t reached);
  // Merges the tables that have arrived, and answers queries. A peer that has stopped passes on their news.
  Result<> receive(Group& group);

  // For a peer that joins an elastic run. load() fails `from` if it is malformed.
  void save(Writer& to) const;
  void load(Reader& from);

 private:
  struct Entry {
    std::uint64_t steps = 0;
    float age = 0;        // seconds since the last of those steps
    float step_time = 0;  // seconds; 0 if unknown, and infinite if the peer has stopped

    bool is_newer_than(const Entry& other) const;
  };
  // The tables that a partner has been sent since its count was `steps`.
  struct Backlog {
    std::uint64_t steps = 0;
    std::uint32_t tables = 0;
  };

  bool merge(const StepCounts& other, bool stopped);
  Duration time_to_wait(const Group& group, std::uint64_t total);
  Result<> send_to_all_partners(Group& group) const;
  // The partner answers a query with its own table at once.
  Result<> send_to(Group& group, PeerId partner, bool is_query = false) const;

  const Clock& clock_;
  std::vector<Entry> entries_;  // by rank
  std::uint64_t reached_ = 0;   // the largest lower bound that a peer has announced
  float step_time_ = 0;         // of this peer
  std::size_t turn_ = 0;        // selects the next partner
  std::map<PeerId, Backlog> backlogs_;
  StepWindow window_;
};

}  // namespace gossamer
