#include "runtime/monitoring/collector/status_receiver.h"

#include <fmt/format.h>

#include "base/text.h"

namespace gossamer {

StatusReceiver::StatusReceiver(const RunConfig& run, const AttachedSession& session, Accountant& accountant,
                               const IntervalMetrics& intervals, AggregatorRole& aggregator,
                               StatusPublisher& status, IncidentReporter& incidents, Log& log)
    : run_(run),
      session_(session),
      accountant_(accountant),
      intervals_(intervals),
      aggregator_(aggregator),
      status_(status),
      incidents_(incidents),
      log_(log) {}

Result<> StatusReceiver::poll(PeerId aggregator, bool has_published) {
  GOSSAMER_TRY_ASSIGN(const auto received, status_.reports().receive());
  for (const auto& [peer, report] : received) {
    accountant_.merge(report.accounts);
    if (peer == aggregator && !aggregator_.active()) aggregator_.back_up_accounts();
    // A simulation has no status lines.
    if (aggregator_.active() && !run_.simulated) status_.reports().explain_wait(peer, report);
  }
  if (!aggregator_.active()) {
    if (!received.empty()) report_stall(aggregator);
    return {};
  }
  if (received.empty() && !has_published) return {};
  for (const auto& [peer, report] : received) aggregator_.show_status_report(peer, report);
  report_stall(aggregator);
  return check_for_deadlock();
}

// Does nothing unless a stall has begun or ended.
void StatusReceiver::report_stall(PeerId aggregator) {
  const auto stall = status_.reports().stalls(aggregator);
  if (!stall) return;
  if (stall->over) {
    log_.info("{}", stall->text);
    incidents_.add_incident({Incident::Kind::stall_end, session_.rank(), stall->text, intervals_.step()});
  } else {
    log_.warn("{}", stall->text);
    incidents_.add_incident({Incident::Kind::stall, session_.rank(), stall->text, intervals_.step()});
  }
}

Result<> StatusReceiver::check_for_deadlock() const {
  const Duration deadlock_time = status_.reports().deadlock_time(run_.membership.min_peers);
  if (deadlock_time < run_.timeouts.hang) return {};
  return fail(Errc::timed_out,
              fmt::format("all peers have been waiting for each other for {}; check the data network and the "
                          "checkpoint storage, or increase timeouts.hang",
                          format_duration(seconds(deadlock_time))));
}

}  // namespace gossamer
