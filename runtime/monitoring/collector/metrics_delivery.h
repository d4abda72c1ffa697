// Delivers one peer's records, summary and incidents to the metrics aggregator, even if that changes.
//
// The aggregator is the peer that writes the results: rank 0 or, after a failure in an elastic run, its
// successor. It acknowledges nothing, and may fail before it has written what it received. This class
// therefore keeps the recent records and the summary, and resends them to each new aggregator, which ignores
// duplicates. Incidents are held back while there is no aggregator, and are sent only once.
//
// The owner watches the membership. When the aggregator changes, it calls set_aggregator() and resend().
//
// No method blocks. Not thread-safe.
#pragma once

#include <deque>
#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "base/clock.h"
#include "base/log.h"
#include "runtime/monitoring/metrics/messages.h"

namespace gossamer {

class MetricsDelivery {
 public:
  // Sends a control message. The receiver may be this peer. Methods that return a Result pass on its errors.
  using Send = std::function<Result<>(PeerId to, std::string_view topic, std::string bytes)>;

  // The number of recent record batches that a new aggregator receives.
  static constexpr std::size_t kBatchesKept = 1000;

  // Records are kept only if the run is `elastic`. `clock` must outlive this object.
  MetricsDelivery(bool elastic, const Clock& clock) : elastic_(elastic), clock_(clock) {}

  // Call before anything is sent. `send` must stay callable until disconnect().
  void connect(Send send) { send_ = std::move(send); }
  // Forgets the aggregator and the summary. Records and incidents are kept for the next connection.
  void disconnect();

  // The receiver of all messages: initially rank 0, and no value while it is unknown.
  std::optional<PeerId> aggregator() const { return aggregator_; }
  void set_aggregator(std::optional<PeerId> aggregator) { aggregator_ = aggregator; }
  // Sends a new aggregator what its predecessor may have lost. `now` is this process's training time in
  // seconds. REQUIRES: aggregator().
  Result<> resend(double now);

  // Tells this aggregator and all later ones that the process has joined a run in progress, so that they can
  // convert its counters to totals of the run. `is_new_process` is false if it has trained before.
  // `joined_at` and `now` are its training times in seconds.
  void announce_join(bool is_new_process, double joined_at, double now);
  // Sends the records, if there are any. Ignores errors, because metrics are no reason to fail a step.
  void send_records(std::vector<messages::Record> records);
  Result<> send_summary(const PeerSummary& summary);

  // ---- Incidents that only this peer has observed.

  void queue_incident(Incident incident);
  // Empties the queue by sending it. REQUIRES: aggregator().
  Result<> send_incidents();
  // Empties the queue by returning it, for a peer that has become the aggregator itself.
  std::vector<messages::IncidentReport> take_incidents();

  // ---- Membership changes. All peers observe them, so they are never sent. But from the failure of an
  // aggregator until resend(), nobody records them, so each peer keeps them in case it is the successor.

  // Keeps `change` if it falls into such a gap, or begins one.
  void observe_change(Incident change);
  std::vector<messages::IncidentReport> unrecorded_changes() const;
  // Logs a warning for each kept change that has not been logged yet.
  void log_unrecorded_changes(Log& log);

 private:
  struct HeldIncident {
    Incident incident;
    Time observed_at;
    bool logged = false;
  };

  void send_clock_reading(double now);
  std::vector<messages::IncidentReport> with_ages(const std::vector<HeldIncident>& incidents) const;

  const bool elastic_;
  const Clock& clock_;
  Send send_;
  std::optional<PeerId> aggregator_ = 0;

  // What resend() sends.
  std::optional<messages::ClockReading> clock_reading_;
  std::deque<std::string> packed_batches_;
  std::optional<std::string> packed_summary_;

  std::vector<HeldIncident> queued_incidents_;
  std::vector<HeldIncident> unrecorded_changes_;
};

}  // namespace gossamer
