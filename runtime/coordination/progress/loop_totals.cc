#include "runtime/coordination/progress/loop_totals.h"

#include <fmt/format.h>

#include <algorithm>

namespace gossamer {

bool LoopTotals::continues(std::uint64_t completed, std::uint64_t total, std::string_view unit,
                           bool has_stepped) {
  const std::string key(unit);
  latest_loop_ = {total, key};
  repeats_finished_loop_ = !has_stepped && is_finished_loop(completed);
  std::uint64_t& unreached = unreached_[key];
  if (completed >= total) {
    if (total >= unreached) unreached = 0;
    return false;
  }
  if (!has_stepped && total <= early_ends_[key]) return false;
  // An unlimited total could not be raised to extend the run, so leaving such a loop is not an early end.
  if (total < INT64_MAX) unreached = std::max(unreached, total);
  repeats_finished_loop_ = false;
  in_loop_ = true;
  return true;
}

// Earlier loops of the script have reached their totals. The total of one that was left early may have been
// lowered since.
bool LoopTotals::is_finished_loop(std::uint64_t completed) const {
  if (!finished_loop_ || finished_loop_->unit != latest_loop_.unit) return false;
  if (latest_loop_.total == finished_loop_->total) return true;
  return completed < latest_loop_.total && latest_loop_.total < finished_loop_->total;
}

void LoopTotals::end(std::uint64_t completed, std::uint64_t total, std::string_view unit,
                     std::uint64_t own_step, std::uint64_t job_step) {
  in_loop_ = false;
  end_step_ = own_step;
  total_check_ = {};
  if (completed > total && checks_total_)
    total_check_ = fail(
        Errc::invalid_argument,
        fmt::format("the checkpoint at step {} is beyond the {} {} of the loop; raise the total to continue "
                    "that run, or use start_from and another directory to begin a new run from its weights",
                    job_step, total, unit));
}

std::string LoopTotals::describe_early_ends() const {
  std::string text;
  for (const auto& [unit, total] : early_ends_)
    if (total > 0) text += fmt::format(" (the script had left its loop of {} {} early)", total, unit);
  return text;
}

std::string LoopTotals::early_end_record(std::string_view run_id) const {
  std::string record;
  for (const auto& [unit, total] : unreached_)
    if (total > 0) record += fmt::format("{} {} {}\n", run_id, total, unit);
  return record;
}

}  // namespace gossamer
