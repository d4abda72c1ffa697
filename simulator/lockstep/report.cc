#include "simulator/lockstep/report.h"

#include <algorithm>
#include <functional>
#include <utility>

#include "gossip/algorithms.h"
#include "runtime/config/check_run.h"
#include "runtime/monitoring/collector/speed_advisor.h"
#include "runtime/monitoring/metrics/bottleneck.h"

namespace gossamer::sim {
namespace {

constexpr const char* kSimulatedHost = "simulated";

}  // namespace

LockstepReport::LockstepReport(const Setup& setup)
    : setup_(setup),
      peers_(setup.topology.peer_count()),
      report_({setup.run, setup.topology, setup.log, setup.out, setup.parameters, kLockstepTransport,
               kSimulatedHost}) {
  if (find_algorithm(setup.run.algorithm)->exchanges != Exchanges::model) return;
  estimate_.emplace(0, [&costs = setup.clock.costs(0)] {
    return SpeedupEstimate::Counters{static_cast<double>(costs.bytes_sent), seconds(costs.waited)};
  });
}

void LockstepReport::add_records(std::vector<messages::Record> records) {
  const std::uint64_t step = records.front().record.step;
  const auto& scalars = records.front().record.scalars;
  if (estimate_ && scalars.contains("agreement")) estimate_->set_agreement(scalars.at("agreement"));
  PendingRecords pending{std::move(records), std::vector<PeerCosts>(peers_),
                         step - std::exchange(last_record_step_, step), peers_};
  if (step == 0) return write(std::move(pending));
  records_[step] = std::move(pending);
}

void LockstepReport::add_point(const CurvePoint& point) {
  if (point.step == 0) return curve_.push_back(point);
  points_[point.step] = {point, peers_};
}

void LockstepReport::time_step(PeerId peer, std::uint64_t steps) {
  time_record(peer, steps);
  time_point(peer, steps);
  if (peer != 0 || !estimate_) return;
  const PeerCosts& costs = setup_.clock.costs(peer);
  const Duration computed = costs.computed - std::exchange(estimated_compute_, costs.computed);
  estimate_->count_step(steps, seconds(costs.elapsed()), seconds(computed), peers_,
                        timing_period(setup_.run.synchronization));
}

void LockstepReport::time_record(PeerId peer, std::uint64_t step) {
  const auto found = records_.find(step);
  if (found == records_.end()) return;
  PendingRecords& pending = found->second;
  pending.costs[peer] = setup_.clock.costs(peer);
  if (--pending.untimed > 0) return;
  // A peer's last payloads may leave after its last step, and count towards it.
  if (step == setup_.steps) {
    for (PeerId each = 0; each < peers_; ++each) {
      pending.costs[each].bytes_sent = setup_.clock.costs(each).bytes_sent;
      pending.costs[each].bytes_received = setup_.clock.costs(each).bytes_received;
    }
  }
  write(std::move(records_.extract(found).mapped()));
}

void LockstepReport::time_point(PeerId peer, std::uint64_t step) {
  const auto found = points_.find(step);
  if (found == points_.end()) return;
  CurvePoint& point = found->second.point;
  const PeerCosts& costs = setup_.clock.costs(peer);
  point.seconds = std::max(point.seconds, seconds(costs.elapsed()));
  point.bytes_per_peer += static_cast<double>(costs.bytes_sent) / static_cast<double>(peers_);
  point.bytes_received_per_peer += static_cast<double>(costs.bytes_received) / static_cast<double>(peers_);
  if (--found->second.untimed == 0) curve_.push_back(std::move(points_.extract(found).mapped().point));
}

void LockstepReport::write(PendingRecords complete) {
  std::vector<double> samples;
  for (const std::size_t per_step : setup_.samples_per_step)
    samples.push_back(static_cast<double>(complete.steps_since_last * per_step));
  if (status_) status_ = report_.add(std::move(complete.records), complete.costs, samples);
  for (const Status& interval : report_.take_intervals()) {
    loss_trend_.add(interval.loss);
    latest_ = interval;
  }
}

void LockstepReport::warn_about_drift(const std::string& warning) {
  setup_.log.warn("{}", warning);
  report_.add_incident({Incident::Kind::drift, 0, warning, latest_.step, latest_.elapsed_s});
}

void LockstepReport::add_costs(PeerSummary& summary) const {
  report_.complete(summary, setup_.clock.costs(summary.peer));
}

// Returns the reports from which a real run finds its bottleneck, with means over all steps.
std::map<PeerId, StatusReport> LockstepReport::describe_speeds() const {
  std::map<PeerId, StatusReport> reports;
  const auto steps = static_cast<double>(setup_.steps);
  for (PeerId peer = 0; peer < peers_; ++peer) {
    const PeerCosts& costs = setup_.clock.costs(peer);
    const double elapsed = seconds(costs.elapsed());
    reports[peer] = {.step_s = elapsed / steps,
                     .compute_s = seconds(costs.computed) / steps,
                     .waiting_share = seconds(costs.waited) / elapsed,
                     .sending_share = seconds(costs.sending) / elapsed,
                     .busiest_share = seconds(costs.busiest_sending) / elapsed,
                     .busiest_link = costs.busiest_link};
  }
  return reports;
}

std::vector<PeerCosts> LockstepReport::current_costs() const {
  std::vector<PeerCosts> costs;
  for (PeerId peer = 0; peer < peers_; ++peer) costs.push_back(setup_.clock.costs(peer));
  return costs;
}

Result<RunSummary> LockstepReport::finish(std::vector<PeerSummary> peers, const Evaluation& average,
                                          std::optional<PeerId> server) {
  const std::string warning = loss_trend_.divergence_warning(setup_.run.external_loop);
  if (!warning.empty()) setup_.log.warn("{}", warning);

  const std::map<PeerId, StatusReport> speeds = describe_speeds();
  const std::string imbalance = describe_imbalance(speeds, setup_.run.trainer.gradient_accumulation_steps,
                                                   std::bind_front(recommend, std::cref(setup_.run)));
  std::string verdict = estimate_ ? estimate_->summary() : "";
  if (!verdict.empty()) {
    const auto hosts = [](PeerId) { return kSimulatedHost; };
    verdict += "\n" + describe_bottleneck(speeds, {}, hosts, /*is_asynchronous=*/false, imbalance.empty());
    verdict += "\n" + estimate_->details();
  }
  return report_.finish(std::move(peers), current_costs(),
                        {.average = average,
                         .server = server,
                         .micro_batches = setup_.steps * setup_.run.trainer.gradient_accumulation_steps,
                         .samples_per_step = setup_.samples_per_step.front(),
                         .verdict = verdict,
                         .plan = setup_.plan,
                         .imbalance = imbalance});
}

}  // namespace gossamer::sim
