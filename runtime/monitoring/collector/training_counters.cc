#include "runtime/monitoring/collector/training_counters.h"

#include <algorithm>
#include <utility>

#include "runtime/storage/worker_state.pb.h"

namespace gossamer {

void TrainingCounters::attach(std::function<SessionStats()> read_session) {
  read_session_ = std::move(read_session);
  started_ = clock_.now();
  earlier_device_wait_ = device_.waited();
  if (detached_) earlier_ = *detached_;
}

void TrainingCounters::start() {
  started_ = clock_.now();
  excluded_.waited = read_session_().waited;
  device_.start();
  earlier_device_wait_ = device_.waited();
  detached_.reset();
}

void TrainingCounters::detach(bool is_member) {
  device_.stop();
  if (read_session_ && (is_member || !detached_)) detached_ = totals();
  excluded_ = {};
  read_session_ = nullptr;
}

std::optional<double> TrainingCounters::detached_at() const {
  if (!detached_) return std::nullopt;
  return detached_->seconds;
}

double TrainingCounters::elapsed() const {
  const Time until = evaluation_ ? evaluation_->since : clock_.now();
  return earlier_.seconds + seconds(until - started_);
}

Time TrainingCounters::compute_clock(Duration session_wait) const {
  if (evaluation_) return evaluation_->compute_clock;
  return clock_.now() + -(session_wait + evaluation_time_);
}

SessionStats TrainingCounters::session_stats() const {
  SessionStats stats = host_stats();
  if (read_session_ && device_.enabled()) stats.waited = device_.waited() - earlier_device_wait_;
  return stats;
}

SessionStats TrainingCounters::host_stats() const {
  if (!read_session_) return {};
  SessionStats stats = read_session_();
  stats.bytes_sent -= excluded_.bytes_sent;
  stats.bytes_received -= excluded_.bytes_received;
  stats.waited = evaluation_ ? evaluation_->frozen.waited : stats.waited - excluded_.waited;
  if (evaluation_ && evaluation_->has_traffic) {
    stats.bytes_sent = evaluation_->frozen.bytes_sent;
    stats.bytes_received = evaluation_->frozen.bytes_received;
  }
  return stats;
}

SessionStats TrainingCounters::total_stats() const {
  SessionStats stats = session_stats();
  stats.rounds += earlier_.rounds;
  stats.bytes_sent += earlier_.bytes_sent;
  stats.bytes_received += earlier_.bytes_received;
  stats.waited += earlier_.waited;
  return stats;
}

TrainingCounters::Totals TrainingCounters::totals() const {
  const SessionStats stats = total_stats();
  return {elapsed(), stats.rounds, stats.bytes_sent, stats.bytes_received, stats.waited};
}

void TrainingCounters::add_compute_time(Duration time) {
  last_compute_time_ = std::max(Duration(), time);
  compute_time_ += last_compute_time_;
}

void TrainingCounters::begin_evaluation() {
  if (!evaluating()) device_.suspend();
  const Duration session_wait = read_session_ ? read_session_().waited : Duration();
  evaluation_ = OpenEvaluation{clock_.now(), compute_clock(session_wait), host_stats()};
}

void TrainingCounters::begin_evaluation_traffic() {
  evaluation_->frozen = host_stats();
  evaluation_->has_traffic = true;
}

TrainingCounters::EvaluationCost TrainingCounters::end_evaluation() {
  const SessionStats all = read_session_();
  const SessionStats training = host_stats();
  const Totals excluded{.bytes_sent = all.bytes_sent - training.bytes_sent,
                        .bytes_received = all.bytes_received - training.bytes_received,
                        .waited = all.waited - training.waited};
  const EvaluationCost cost{.time = clock_.now() - evaluation_->since,
                            .bytes_sent = excluded.bytes_sent - excluded_.bytes_sent};
  excluded_ = excluded;
  started_ = started_ + cost.time;
  const Time stopped_at = evaluation_->compute_clock;
  evaluation_.reset();
  evaluation_time_ += compute_clock(all.waited) - stopped_at;
  device_.resume();
  return cost;
}

Result<> TrainingCounters::untimed(const std::function<Result<>()>& work) {
  device_.suspend();
  const Totals before = totals();
  const Result<> status = work();
  const Totals after = totals();
  device_.resume();
  earlier_.seconds -= after.seconds - before.seconds;
  earlier_.waited -= after.waited - before.waited;
  return status;
}

// It moves the origins, so a later start(), as after a resume, does not leave out that time again.
void TrainingCounters::leave_out(double elapsed_s, Duration waited) {
  started_ = started_ + from_seconds(elapsed_s);
  (device_.enabled() ? earlier_device_wait_ : excluded_.waited) += waited;
}

void TrainingCounters::save(const StateWriter& to) const {
  const Totals until_now = totals();
  stored::TrainingTotals saved;
  saved.set_seconds(until_now.seconds);
  saved.set_rounds(until_now.rounds);
  saved.set_bytes_sent(until_now.bytes_sent);
  saved.set_bytes_received(until_now.bytes_received);
  saved.set_waited_ns(until_now.waited.count());
  saved.set_compute_ns(compute_time_.count());
  saved.set_counted_from(counted_from_);
  to.message("totals", saved);
}

Result<> TrainingCounters::load(const StateReader& from) {
  GOSSAMER_TRY_ASSIGN(const auto saved, from.message<stored::TrainingTotals>("totals"));
  earlier_.seconds = saved.seconds();
  earlier_.rounds = saved.rounds();
  earlier_.bytes_sent = saved.bytes_sent();
  earlier_.bytes_received = saved.bytes_received();
  earlier_.waited = Duration(saved.waited_ns());
  compute_time_ = Duration(saved.compute_ns());
  counted_from_ = saved.counted_from();
  return {};
}

}  // namespace gossamer
