#include "runtime/monitoring/collector/output_location.h"

#include <fmt/format.h>

#include <filesystem>
#include <utility>

#include "base/input_limits.h"
#include "runtime/monitoring/collector/output_dir.h"
#include "runtime/monitoring/metrics/messages.h"

namespace gossamer {
namespace {

// Returns the modification time of the summary in `directory`, or 0 if there is none.
std::int64_t summary_time(const std::string& directory) {
  if (directory.empty()) return 0;
  std::error_code error;
  const auto time = std::filesystem::last_write_time(directory + "/" + kSummaryFile, error);
  return error ? 0 : time.time_since_epoch().count();
}

}  // namespace

Result<> OutputLocation::share(ExchangeSession& session, const std::function<Result<std::string>()>& choose) {
  Group& group = session.group();
  if (group.rank() == group.root() && !group.joining()) {
    GOSSAMER_TRY_ASSIGN(const std::string directory, choose());
    setup_.out = std::filesystem::absolute(directory).string();
    for (PeerId other = group.rank() + 1; other < group.size(); ++other)
      GOSSAMER_TRY(group.send(other, messages::kDirectory, messages::pack_directory(setup_.out)));
    return {};
  }
  const std::string given = setup_.own_out.value_or(setup_.out);
  GOSSAMER_TRY(receive_directory(session));
  if (has_foreign_members()) {  // even the last part of the received path could name another job here
    setup_.out = given;
    if (given.empty()) {
      GOSSAMER_TRY_ASSIGN(setup_.out, choose());
    }
    setup_.out = std::filesystem::absolute(setup_.out).string();
  } else if (setup_.own_out) {
    std::filesystem::path own = given;
    if (own.empty()) own = "out" / std::filesystem::path(setup_.out).filename();
    setup_.out = std::filesystem::absolute(own).string();
  }
  return make_output_directory(setup_.out);  // the file system may not be shared
}

Result<> OutputLocation::receive_directory(ExchangeSession& session) {
  // The aggregator sends the directory to each rejoining peer, but may exit before it does.
  const Time deadline = clock_.now() + run_.timeouts.join;
  std::optional<std::string> message;
  GOSSAMER_TRY(session.group().wait([&] {
    for (auto& [peer, bytes] : session.group().receive(messages::kDirectory)) message = std::move(bytes);
    return message || !setup_.out.empty() || (session.group().joining() && clock_.now() > deadline);
  }));
  if (message) {
    GOSSAMER_TRY_ASSIGN(setup_.out, messages::unpack_directory(*message));
  }
  if (setup_.out.empty())
    return fail(Errc::timed_out, fmt::format("did not receive the output directory from the running peers "
                                             "within {:g} s (timeouts.join); increase that timeout or, with "
                                             "`gossamer peer`, pass it with --out",
                                             seconds(run_.timeouts.join)));
  return {};
}

void OutputLocation::remember_summary() {
  if (!initial_summary_time_) initial_summary_time_ = summary_time(setup_.out);
}

bool OutputLocation::run_finished() const {
  const std::int64_t time = summary_time(setup_.out);
  return initial_summary_time_ && time != 0 && time != *initial_summary_time_;
}

}  // namespace gossamer
