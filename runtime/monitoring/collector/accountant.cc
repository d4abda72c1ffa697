#include "runtime/monitoring/collector/accountant.h"

#include <fcntl.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>

#include "base/file.h"
#include "base/file_descriptor.h"
#include "runtime/monitoring/metrics/messages.h"

namespace gossamer {

Result<std::optional<SavedAccounts>> read_accounts(const std::string& directory) {
  constexpr std::size_t kMaxBytes = std::size_t{16} << 20;
  const std::string path = directory + "/" + kAccountsFile;
  const Result<std::string> bytes = read_file(path, kMaxBytes);
  if (!bytes && bytes.error().code == Errc::not_found) return std::optional<SavedAccounts>();
  if (!bytes) return Failure(bytes.error());
  if (bytes->empty()) return std::optional<SavedAccounts>();  // its writer was killed, or the disk was full
  SavedAccounts saved;
  Result<Accounts> accounts = messages::unpack_saved_accounts(*bytes, saved.saved_at);
  if (!accounts) return fail(Errc::corrupt, path + " is damaged");
  saved.accounts = std::move(*accounts);
  return std::optional(std::move(saved));
}

// The processes of a rank start at different times, and a random number would make simulations differ.
Accountant::Accountant(const Clock& clock)
    : clock_(clock),
      own_{.process = static_cast<std::uint64_t>(clock.calendar().ns) | 1},
      settled_(clock.now()),
      dated_(clock.calendar()) {}

// ---- This process.

void Accountant::settle() {
  const Time now = clock_.now();
  const double passed = seconds(now - std::exchange(settled_, now));
  if (use_ == TimeUse::waiting)
    step_waiting_s_ += passed;
  else
    own_.seconds_of(use_) += passed;
}

void Accountant::spend_on(TimeUse use) {
  settle();
  use_ = use;
}

void Accountant::count_step(std::uint64_t step, std::uint64_t micro_batches, Duration computed) {
  settle();
  double& waiting_s = own_.seconds_of(TimeUse::waiting);
  waiting_s += std::exchange(step_waiting_s_, 0);
  const double computing_s = std::clamp(seconds(computed), 0.0, waiting_s);
  own_.seconds_of(TimeUse::computing) += computing_s;
  waiting_s -= computing_s;
  if (own_.micro_batches == 0) own_.first_step = std::max<std::uint64_t>(step, 1) - 1;
  own_.last_step = step;
  own_.micro_batches += micro_batches;
}

void Accountant::lose_session() {
  settle();
  own_.seconds_of(TimeUse::absence) += std::exchange(step_waiting_s_, 0);
  own_.bytes_sent += session_.sent;
  own_.bytes_received += session_.received;
  session_ = {};
}

Account Accountant::own_account() const {
  Account account = own_;
  account.seconds_of(TimeUse::waiting) += step_waiting_s_;
  account.seconds_of(use_) += seconds(clock_.now() - settled_);
  account.bytes_sent += session_.sent + node_.sent;
  account.bytes_received += session_.received + node_.received;
  return account;
}

// ---- The job.

// Unlike Clock::now(), the calendar keeps running while the machine sleeps.
double Accountant::age_s() const { return std::max(0.0, known_age_s_ + seconds(clock_.calendar() - dated_)); }

Accounts Accountant::own() const { return {age_s(), {own_account()}}; }

Accounts Accountant::all() const {
  Accounts accounts = own();
  for (const auto& [key, known] : others_) {
    Account& account = accounts.processes.emplace_back(known.account);
    if (known.is_closed) account.seconds_of(TimeUse::finish) += seconds(clock_.now() - known.received);
  }
  return accounts;
}

void Accountant::merge(const Accounts& received) {
  known_age_s_ = std::max(age_s(), received.age_s);
  dated_ = clock_.calendar();
  for (const Account& account : received.processes) {
    const std::pair key(account.peer, account.process);
    if (key == std::pair(own_.peer, own_.process)) continue;
    const bool has_room = others_.size() + 1 < messages::kMaxAccounts;
    if (!has_room && !others_.contains(key)) continue;
    Known& known = others_[key];
    if (account.total_seconds() < known.account.total_seconds()) continue;
    known.account = account;
    known.received = clock_.now();
  }
}

void Accountant::take_over(const SavedAccounts& saved) {
  const auto is_known = [this](const Account& account) {
    const std::pair key(account.peer, account.process);
    return key == std::pair(own_.peer, own_.process) || (account.process != 0 && others_.contains(key));
  };
  if (std::ranges::any_of(saved.accounts.processes, is_known)) merge_saved(saved);
}

void Accountant::merge_saved(const SavedAccounts& saved) {
  Accounts accounts = saved.accounts;
  accounts.age_s += std::max(0.0, seconds(clock_.calendar() - saved.saved_at));
  merge(accounts);
}

// Those processes have all ended, so their sums suffice, however often the job resumes.
void Accountant::continue_job(SavedAccounts saved, std::uint64_t step) {
  for (Account& account : saved.accounts.processes) discard_steps_after(step, account);
  saved.accounts.processes = sum_by_peer(saved.accounts.processes);
  merge_saved(saved);
}

void Accountant::close(const Accounts& last) {
  merge(last);
  for (const Account& account : last.processes) {
    const auto known = others_.find({account.peer, account.process});
    if (known != others_.end()) known->second.is_closed = true;
  }
}

// One write in place leaves a complete file if the process is killed. write_file_atomically() would also
// survive a power failure, but would make the training thread wait behind the writes of a checkpoint.
Result<> Accountant::save(const std::string& directory) const {
  const Accounts accounts = all();
  const auto has_steps = [](const Account& account) { return account.micro_batches > 0; };
  if (std::ranges::none_of(accounts.processes, has_steps)) return {};
  const std::string path = directory + "/" + kAccountsFile;
  const std::string bytes = messages::pack_saved_accounts(accounts, clock_.calendar());
  const FileDescriptor file(::open(path.c_str(), O_WRONLY | O_CREAT | O_CLOEXEC, 0666));
  if (!file) return system_failure("cannot write", path, errno);
  GOSSAMER_TRY(write_all(file.number(), bytes, path));
  if (::ftruncate(file.number(), static_cast<off_t>(bytes.size())) != 0)
    return system_failure("cannot write", path, errno);
  return {};
}

}  // namespace gossamer
