// Decides when a run changes its number of fragments.
//
// The peers time some steps of each *block* of FragmentSchedule::kRoundsPerDoubling rounds. The number rises
// if the exchange has lengthened the steps of two blocks in a row, and falls if fewer fragments would have
// been hidden with room to spare. Whatever the times, it stays low while the models are far apart.
//
// Nothing here does I/O or is thread-safe.
#pragma once

#include <array>
#include <cstdint>
#include <optional>
#include <span>

#include "gossip/fragment_schedule.h"
#include "runtime/config/options.h"

namespace gossamer {

// What one peer has measured in a block. Times are in seconds per step.
struct BlockReport {
  static constexpr std::size_t kSteps = 8;
  using Times = std::array<double, kSteps>;

  Times computing = {};
  Times waiting = {};
  Times sending = {};       // a payload was on its way to a neighbour
  double latency = 0;       // the part of an exchange that fragments do not shorten
  double distance = 0;      // the DivergenceMonitor::relative_distance() that is expected at the block's end
  bool sent_state = false;  // a joining peer's download has shared the link with the exchange
};

class FragmentPolicy {
 public:
  // `settings` must outlive this object.
  explicit FragmentPolicy(const ExchangeOptions& settings) : settings_(settings) {}

  // Takes the reports of all members on the block of `round`. Returns a change for the next block, unless
  // `schedule` already has the right number there. REQUIRES: `schedule` has a history.
  std::optional<FragmentChange> decide(const FragmentSchedule& schedule, Round round,
                                       std::span<const BlockReport> reports);

 private:
  const ExchangeOptions& settings_;
  std::optional<std::uint32_t> last_needed_;  // the number that the times of the previous block called for
  std::uint64_t spare_blocks_ = 0;            // in a row, in which fewer fragments would have sufficed
  std::uint64_t patience_ = 2;                // so many of those lower the number
  bool has_lowered_ = false;                  // because of the times, and nothing has raised it since
};

}  // namespace gossamer
