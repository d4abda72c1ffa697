#include "runtime/monitoring/collector/metrics_delivery.h"

#include <utility>

namespace gossamer {

void MetricsDelivery::disconnect() {
  send_ = nullptr;
  aggregator_.reset();
  packed_summary_.reset();
}

Result<> MetricsDelivery::resend(double now) {
  unrecorded_changes_.clear();  // the new aggregator records its own copies
  send_clock_reading(now);
  for (const std::string& batch : packed_batches_)
    GOSSAMER_TRY(send_(*aggregator_, messages::kRecord, batch));
  if (packed_summary_) GOSSAMER_TRY(send_(*aggregator_, messages::kSummary, *packed_summary_));
  return {};
}

void MetricsDelivery::announce_join(bool is_new_process, double joined_at, double now) {
  using Origin = messages::ClockReading::Origin;
  if (!clock_reading_) clock_reading_ = {.origin = is_new_process ? Origin::this_join : Origin::run};
  clock_reading_->joined_at = joined_at;
  send_clock_reading(now);
}

void MetricsDelivery::send_clock_reading(double now) {
  using Origin = messages::ClockReading::Origin;
  if (!clock_reading_ || !aggregator_) return;
  clock_reading_->now = now;
  const messages::RecordBatch batch{.clock_reading = clock_reading_};
  (void)send_(*aggregator_, messages::kRecord, messages::pack(batch)).has_value();
  if (clock_reading_->origin == Origin::this_join) clock_reading_->origin = Origin::earlier_join;
}

// The records share one message, so that logging more values does not change the events of a simulation.
void MetricsDelivery::send_records(std::vector<messages::Record> records) {
  if (records.empty()) return;
  std::string batch = messages::pack(messages::RecordBatch{.records = std::move(records)});
  if (elastic_) {
    packed_batches_.push_back(batch);
    if (packed_batches_.size() > kBatchesKept) packed_batches_.pop_front();
  }
  if (aggregator_) (void)send_(*aggregator_, messages::kRecord, std::move(batch)).has_value();
}

Result<> MetricsDelivery::send_summary(const PeerSummary& summary) {
  packed_summary_ = messages::pack(summary);
  if (!aggregator_) return {};
  return send_(*aggregator_, messages::kSummary, *packed_summary_);
}

void MetricsDelivery::queue_incident(Incident incident) {
  queued_incidents_.push_back({std::move(incident), clock_.now()});
}

Result<> MetricsDelivery::send_incidents() {
  for (const messages::IncidentReport& report : take_incidents())
    GOSSAMER_TRY(send_(*aggregator_, messages::kIncident, messages::pack(report)));
  return {};
}

std::vector<messages::IncidentReport> MetricsDelivery::take_incidents() {
  return with_ages(std::exchange(queued_incidents_, {}));
}

void MetricsDelivery::observe_change(Incident change) {
  const bool aggregator_is_gone = change.peer == aggregator_ || !unrecorded_changes_.empty();
  if (aggregator_is_gone) unrecorded_changes_.push_back({std::move(change), clock_.now()});
}

std::vector<messages::IncidentReport> MetricsDelivery::unrecorded_changes() const {
  return with_ages(unrecorded_changes_);
}

void MetricsDelivery::log_unrecorded_changes(Log& log) {
  for (HeldIncident& change : unrecorded_changes_) {
    if (!change.logged) log.warn("{}", change.incident.text);
    change.logged = true;
  }
}

std::vector<messages::IncidentReport> MetricsDelivery::with_ages(
    const std::vector<HeldIncident>& incidents) const {
  std::vector<messages::IncidentReport> reports;
  for (const HeldIncident& held : incidents)
    reports.push_back({held.incident, clock_.now() - held.observed_at});
  return reports;
}

}  // namespace gossamer
