// What a whole job has cost and yielded, across failures, returns and resumes.
//
// The records and the summary of a peer describe training alone. An account also covers the start,
// evaluations, absences, the finish, and work that a failure has undone. Each process keeps an account of its
// own life, and a machine's account is the sum over the processes that have had its rank.
//
// All functions are pure.
#pragma once

#include <array>
#include <cstdint>
#include <limits>
#include <string>
#include <string_view>
#include <vector>

#include "base/ids.h"

namespace gossamer {

// Every second of a machine has exactly one use. docs/reference/monitoring.md defines them.
enum class TimeUse : std::uint8_t { computing, waiting, start, evaluation, absence, finish };

inline constexpr std::array<std::string_view, 6> kTimeUseNames = {"computing",  "waiting", "start",
                                                                  "evaluation", "absence", "finish"};

// All values are finite and not negative, and those of a running process only grow.
struct Account {
  PeerId peer = 0;
  std::uint64_t process = 0;  // tells apart the processes of a rank; 0 for a sum of several
  std::array<double, kTimeUseNames.size()> seconds = {};  // by TimeUse
  std::uint64_t bytes_sent = 0;                           // models and control messages
  std::uint64_t bytes_received = 0;
  std::uint64_t micro_batches = 0;
  std::uint64_t discarded_micro_batches = 0;  // those after the checkpoint from which the job has resumed
  std::uint64_t first_step = 0;               // the micro-batches belong to the steps after this one,
  std::uint64_t last_step = 0;                // up to and including this one

  double& seconds_of(TimeUse use) { return seconds[static_cast<std::size_t>(use)]; }
  double seconds_of(TimeUse use) const { return seconds[static_cast<std::size_t>(use)]; }
  double total_seconds() const;
};

// The accounts of some or all processes of a job, as one peer knows them.
struct Accounts {
  double age_s = 0;  // the time since the first process of the job began
  std::vector<Account> processes = {};
};

struct JobSummary {
  double wall_s = 0;  // from the first start to the end, including the time between attempts
  // The micro-batches that the model was trained on, relative to what all machines could have computed in
  // `wall_s`, and relative to what the fastest one could have. NaN if no computation has been timed.
  double utilization = std::numeric_limits<double>::quiet_NaN();
  double speed_vs_fastest = std::numeric_limits<double>::quiet_NaN();
  PeerId fastest_peer = 0;
  std::string advice = {};             // see describe_imbalance()
  std::vector<Account> machines = {};  // ordered by rank; the seconds of each add up to `wall_s`

  double bytes_sent_per_machine() const;  // NaN without machines
};

// Returns the sum of each rank's accounts, ordered by rank.
std::vector<Account> sum_by_peer(const std::vector<Account>& processes);

// Marks the micro-batches after `step` as discarded, assuming that all steps of `account` had equally many.
void discard_steps_after(std::uint64_t step, Account& account);

// A machine counts as absent for as long as it has had no process.
JobSummary summarize_job(const Accounts& accounts);

// Returns the results of `job` in words, with one fact per line and the most important one first. Returns
// nothing for a job that has trained for only a few seconds, or for less time than it took to start and
// finish.
std::vector<std::string> describe_job(const JobSummary& job);

}  // namespace gossamer
