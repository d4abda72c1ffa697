#include "runtime/monitoring/metrics/accounts.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <map>
#include <numeric>

#include "base/text.h"

namespace gossamer {
namespace {

void add_account(const Account& part, Account& sum) {
  for (std::size_t use = 0; use < sum.seconds.size(); ++use) sum.seconds[use] += part.seconds[use];
  sum.bytes_sent += part.bytes_sent;
  sum.bytes_received += part.bytes_received;
  if (part.micro_batches == 0) return;
  sum.first_step = sum.micro_batches == 0 ? part.first_step : std::min(sum.first_step, part.first_step);
  sum.last_step = std::max(sum.last_step, part.last_step);
  sum.micro_batches += part.micro_batches;
  sum.discarded_micro_batches += part.discarded_micro_batches;
}

// A machine's speed is that of its own steps, so one that has never computed adds no capacity.
void rate_job(JobSummary& job) {
  double trained = 0;
  double combined_speed = 0;  // in micro-batches per second
  double highest_speed = 0;
  for (const Account& machine : job.machines) {
    const double computing_s = machine.seconds_of(TimeUse::computing);
    if (computing_s <= 0) continue;
    trained += static_cast<double>(machine.micro_batches - machine.discarded_micro_batches);
    const double speed = static_cast<double>(machine.micro_batches) / computing_s;
    combined_speed += speed;
    if (speed <= highest_speed) continue;
    highest_speed = speed;
    job.fastest_peer = machine.peer;
  }
  if (highest_speed == 0) return;
  job.utilization = trained / (combined_speed * job.wall_s);
  job.speed_vs_fastest = trained / (highest_speed * job.wall_s);
}

// The speed of a shorter job says more about its fixed costs and the host's load than about training.
bool is_long_enough_to_judge(const JobSummary& job) {
  static constexpr double kShortestTrainingSeconds = 5;
  return std::ranges::any_of(job.machines, [](const Account& machine) {
    const double training_s = machine.seconds_of(TimeUse::computing) + machine.seconds_of(TimeUse::waiting);
    const double fixed_s = machine.seconds_of(TimeUse::start) + machine.seconds_of(TimeUse::finish);
    return training_s >= std::max(kShortestTrainingSeconds, fixed_s);
  });
}

}  // namespace

double Account::total_seconds() const { return std::accumulate(seconds.begin(), seconds.end(), 0.0); }

double JobSummary::bytes_sent_per_machine() const {
  if (machines.empty()) return std::numeric_limits<double>::quiet_NaN();
  double sum = 0;
  for (const Account& machine : machines) sum += static_cast<double>(machine.bytes_sent);
  return sum / static_cast<double>(machines.size());
}

std::vector<Account> sum_by_peer(const std::vector<Account>& processes) {
  std::map<PeerId, Account> sums;
  for (const Account& process : processes)
    add_account(process, sums.try_emplace(process.peer, Account{.peer = process.peer}).first->second);
  std::vector<Account> machines;
  for (const auto& [peer, sum] : sums) machines.push_back(sum);
  return machines;
}

void discard_steps_after(std::uint64_t step, Account& account) {
  const std::uint64_t last_kept = std::max(step, account.first_step);
  if (last_kept >= account.last_step) return;
  const double share = static_cast<double>(account.last_step - last_kept) /
                       static_cast<double>(account.last_step - account.first_step);
  const std::uint64_t kept = account.micro_batches - account.discarded_micro_batches;
  const auto discarded = static_cast<std::uint64_t>(std::llround(share * static_cast<double>(kept)));
  account.discarded_micro_batches += std::min(discarded, kept);
  account.last_step = last_kept;
}

JobSummary summarize_job(const Accounts& accounts) {
  JobSummary job{.wall_s = accounts.age_s, .machines = sum_by_peer(accounts.processes)};
  // The age is too low if the clock has been set back between two attempts.
  for (const Account& machine : job.machines) job.wall_s = std::max(job.wall_s, machine.total_seconds());
  for (Account& machine : job.machines)
    machine.seconds_of(TimeUse::absence) += job.wall_s - machine.total_seconds();
  rate_job(job);
  return job;
}

std::vector<std::string> describe_job(const JobSummary& job) {
  if (std::isnan(job.utilization) || !is_long_enough_to_judge(job)) return {};
  std::vector<std::string> lines;
  if (job.machines.size() > 1) {
    // Two decimals would round a job that mostly waits to zero.
    const std::string speed = job.speed_vs_fastest < 0.1 ? format_number(job.speed_vs_fastest, 2)
                                                         : fmt::format("{:.2f}", job.speed_vs_fastest);
    lines.push_back(
        fmt::format("the job was an estimated {} times as fast as its fastest machine (peer {}) alone", speed,
                    job.fastest_peer));
  }
  lines.push_back(fmt::format("utilization: {:.0f} % of what the machines could compute in the job's {}",
                              100 * job.utilization, format_duration(job.wall_s)));
  if (!job.advice.empty()) lines.push_back(job.advice);
  return lines;
}

}  // namespace gossamer
