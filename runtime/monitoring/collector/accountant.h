// Keeps the account of this process (see metrics/accounts.h), and collects those of the others.
//
// Accounts travel with the status reports. The aggregator thus knows those of all processes, including the
// ones that have failed since, and passes them on to the peer that would succeed it. Both keep them in
// their output directories, where a job that resumes finds them. They are not part of checkpoints, because
// those lack the time and traffic after the last one, and may be written by a framework.
//
// Not thread-safe.
#pragma once

#include <map>
#include <optional>
#include <string>
#include <utility>

#include "base/clock.h"
#include "base/result.h"
#include "runtime/monitoring/metrics/accounts.h"

namespace gossamer {

inline constexpr const char* kAccountsFile = "accounts.pb";

// The contents of that file.
struct SavedAccounts {
  Accounts accounts;
  Time saved_at;  // see Clock::calendar()
};

// Returns nullopt if `directory` has no such file. Errors: io; corrupt.
Result<std::optional<SavedAccounts>> read_accounts(const std::string& directory);

class Accountant {
 public:
  struct Bytes {
    std::uint64_t sent = 0;
    std::uint64_t received = 0;
  };

  // The account begins now, with TimeUse::start. `clock` must outlive this object.
  explicit Accountant(const Clock& clock);

  // ---- This process.

  void set_rank(PeerId rank) { own_.peer = rank; }
  // Charges the time from now on to `use`. While training, pass TimeUse::waiting.
  void spend_on(TimeUse use);
  // Counts the job's step `step`, and declares `computed` of the waiting so far as computing. A GPU's steps
  // are counted late, and sometimes several at once.
  void count_step(std::uint64_t step, std::uint64_t micro_batches, Duration computed);
  // Sets the traffic so far of the current session, and of the other processes of this node.
  void set_session_traffic(Bytes traffic) { session_ = traffic; }
  void set_node_traffic(Bytes traffic) { node_ = traffic; }
  // The traffic of the sessions that this process has lost.
  Bytes earlier_traffic() const { return {own_.bytes_sent, own_.bytes_received}; }
  // Call when the session is lost. A process notices only afterwards that it was suspended or cut off, so
  // this declares the waiting since its last step as absence.
  void lose_session();

  // ---- The job.

  // Returns the current account of this process alone, or those of all known processes.
  Accounts own() const;
  Accounts all() const;
  // Adds accounts that another peer has just sent, and keeps the newer one of each process.
  void merge(const Accounts& received);
  // Like merge(), for the file of an aggregator that this peer replaces. Ignores a file that names none of
  // the known processes, because an earlier job has left it on this host.
  void take_over(const SavedAccounts& saved);
  // Adds the accounts of the job's earlier attempts, from which it has resumed at `step`.
  void continue_job(SavedAccounts saved, std::uint64_t step);
  // Declares that a process has sent its `last` account, and from now on only waits for the end of the job.
  void close(const Accounts& last);

  // Writes all() to kAccountsFile in `directory`, without waiting for the disk. Does nothing before the job
  // has any steps, because the file may then describe an attempt that it is about to continue. Errors: io.
  Result<> save(const std::string& directory) const;

 private:
  struct Known {
    Account account;
    Time received;
    bool is_closed = false;
  };

  void settle();
  void merge_saved(const SavedAccounts& saved);
  Account own_account() const;
  double age_s() const;

  const Clock& clock_;
  Account own_;  // the time up to `settled_`, and the traffic of earlier sessions
  TimeUse use_ = TimeUse::start;
  Time settled_;
  double step_waiting_s_ = 0;  // since the last step; not yet in `own_`
  Bytes session_;
  Bytes node_;

  // The job's age at the calendar time `dated_`. Ages, unlike dates, need no agreement between hosts' clocks.
  double known_age_s_ = 0;
  Time dated_;
  std::map<std::pair<PeerId, std::uint64_t>, Known> others_;  // by rank and process
};

}  // namespace gossamer
