#include "runtime/monitoring/metrics/messages.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>

#include "base/message.h"
#include "base/text.h"
#include "runtime/monitoring/metrics/metrics.pb.h"

namespace gossamer::messages {
namespace {

using WireCounts = google::protobuf::RepeatedPtrField<wire::PeerCount>;
using WireValues = google::protobuf::RepeatedPtrField<wire::LoggedValues>;

Failure invalid_metrics(const std::string& problem) {
  return fail(Errc::corrupt, "received a malformed metrics message: " + problem);
}

template <class Message>
Result<Message> parse_metrics(std::string_view bytes, std::string_view description) {
  std::optional<Message> message = parse_message<Message>(bytes);
  if (!message)
    return fail(Errc::corrupt, fmt::format("received a malformed {} ({} bytes)", description, bytes.size()));
  return std::move(*message);
}

Result<> check_length(int length) {
  constexpr int kMaxLength = 1 << 20;
  if (length > kMaxLength) return invalid_metrics("a list is too long");
  return {};
}

template <class Counts>
void encode_counts(const Counts& counts, WireCounts* to) {
  for (const auto& [peer, count] : counts) {
    wire::PeerCount* const entry = to->Add();
    entry->set_peer(peer);
    entry->set_count(count);
  }
}

Result<std::map<PeerId, std::uint64_t>> decode_counts(const WireCounts& from) {
  GOSSAMER_TRY(check_length(from.size()));
  std::map<PeerId, std::uint64_t> counts;
  for (const wire::PeerCount& entry : from) counts[entry.peer()] = entry.count();
  return counts;
}

void encode_scalars(const std::map<std::string, double>& scalars, WireValues* to) {
  for (const auto& [name, value] : scalars) {
    wire::LoggedValues* const entry = to->Add();
    entry->set_name(name);
    entry->add_values(value);
  }
}

Result<std::map<std::string, double>> decode_scalars(const WireValues& from) {
  std::map<std::string, double> scalars;
  for (const wire::LoggedValues& entry : from) {
    if (entry.values_size() != 1) return invalid_metrics("a scalar must have exactly one value");
    scalars[escape_controls(entry.name(), "")] = entry.values(0);
  }
  return scalars;
}

void encode_accounts(const Accounts& from, wire::Accounts* to) {
  to->set_age_s(from.age_s);
  for (const Account& account : from.processes) {
    wire::Account* const entry = to->add_processes();
    entry->set_peer(account.peer);
    entry->set_process(account.process);
    entry->mutable_seconds()->Add(account.seconds.begin(), account.seconds.end());
    entry->set_bytes_sent(account.bytes_sent);
    entry->set_bytes_received(account.bytes_received);
    entry->set_micro_batches(account.micro_batches);
    entry->set_discarded_micro_batches(account.discarded_micro_batches);
    entry->set_first_step(account.first_step);
    entry->set_last_step(account.last_step);
  }
}

Result<Accounts> decode_accounts(const wire::Accounts& from) {
  constexpr double kMaxSeconds = 1e12;  // keeps all sums finite
  const auto is_duration = [](double seconds) { return seconds >= 0 && seconds <= kMaxSeconds; };
  if (static_cast<std::size_t>(from.processes_size()) > kMaxAccounts || !is_duration(from.age_s()))
    return invalid_metrics("the accounts are too many or have an invalid age");
  Accounts accounts{.age_s = from.age_s()};
  for (const wire::Account& entry : from.processes()) {
    Account account{.peer = entry.peer(),
                    .process = entry.process(),
                    .bytes_sent = entry.bytes_sent(),
                    .bytes_received = entry.bytes_received(),
                    .micro_batches = entry.micro_batches(),
                    .discarded_micro_batches = entry.discarded_micro_batches(),
                    .first_step = entry.first_step(),
                    .last_step = entry.last_step()};
    const bool has_all_times = static_cast<std::size_t>(entry.seconds_size()) == account.seconds.size() &&
                               std::all_of(entry.seconds().begin(), entry.seconds().end(), is_duration);
    if (!has_all_times || account.discarded_micro_batches > account.micro_batches)
      return invalid_metrics("an account has invalid times or counts");
    std::copy(entry.seconds().begin(), entry.seconds().end(), account.seconds.begin());
    accounts.processes.push_back(account);
  }
  return accounts;
}

void encode_record(const Record& from, wire::MetricsRecord* to) {
  const IntervalRecord& record = from.record;
  to->set_peer(record.peer);
  to->set_step(record.step);
  to->set_round(record.round);
  to->set_epoch(record.epoch);
  to->set_seconds(record.seconds);
  to->set_loss(record.loss);
  to->set_test_loss(record.test_loss);
  to->set_accuracy(record.accuracy);
  to->set_learning_rate(record.learning_rate);
  to->set_samples_per_s(record.samples_per_s);
  to->set_bytes_sent(record.bytes_sent);
  to->set_bytes_received(record.bytes_received);
  to->set_correction_norm(record.correction_norm);
  to->set_consensus_distance(record.consensus_distance);
  to->set_excluded(record.excluded);
  encode_counts(record.staleness, to->mutable_staleness());
  encode_scalars(record.scalars, to->mutable_scalars());
  for (const auto& [name, values] : record.earlier) {
    wire::LoggedValues* const entry = to->add_earlier();
    entry->set_name(name);
    entry->mutable_values()->Add(values.begin(), values.end());
  }
  to->mutable_sketch()->Add(from.sketch.begin(), from.sketch.end());
  to->set_observation_number(from.observation.number);
  to->set_observed_distance(from.observation.distance);
}

Result<Record> decode_record(const wire::MetricsRecord& from) {
  IntervalRecord record;
  record.peer = from.peer();
  record.step = from.step();
  record.round = from.round();
  record.epoch = from.epoch();
  record.seconds = from.seconds();
  record.loss = from.loss();
  record.test_loss = from.test_loss();
  record.accuracy = from.accuracy();
  record.learning_rate = from.learning_rate();
  record.samples_per_s = from.samples_per_s();
  record.bytes_sent = from.bytes_sent();
  record.bytes_received = from.bytes_received();
  record.correction_norm = from.correction_norm();
  record.consensus_distance = from.consensus_distance();
  record.excluded = from.excluded();
  GOSSAMER_TRY_ASSIGN(const auto staleness, decode_counts(from.staleness()));
  record.staleness.assign(staleness.begin(), staleness.end());
  GOSSAMER_TRY_ASSIGN(record.scalars, decode_scalars(from.scalars()));
  GOSSAMER_TRY(check_length(from.earlier_size()));
  for (const wire::LoggedValues& entry : from.earlier())
    record.earlier[escape_controls(entry.name(), "")].assign(entry.values().begin(), entry.values().end());
  record.logged_only = from.sketch().empty();
  return Record{std::move(record),
                std::vector<double>(from.sketch().begin(), from.sketch().end()),
                {from.observation_number(), from.observed_distance()}};
}

void encode_transfer(const TransferStatus& transfer, wire::LongTransfer* to) {
  to->set_name(transfer.name);
  if (transfer.peer) to->set_peer(*transfer.peer);
  to->set_done(transfer.done);
  to->set_total(transfer.total);
  to->set_left_s(transfer.left_s);
}

TransferStatus decode_transfer(const wire::LongTransfer& from) {
  TransferStatus transfer{.name = escape_controls(from.name(), ""),
                          .done = from.done(),
                          .total = from.total(),
                          .left_s = from.left_s()};
  if (from.has_peer()) transfer.peer = from.peer();
  return transfer;
}

static_assert(static_cast<int>(ClockReading::Origin::this_join) == wire::ClockReading::Origin_MAX);

void encode_clock_reading(const ClockReading& reading, wire::ClockReading* to) {
  to->set_origin(static_cast<wire::ClockReading::Origin>(reading.origin));
  to->set_joined_at(reading.joined_at);
  to->set_now(reading.now);
}

Result<ClockReading> decode_clock_reading(const wire::ClockReading& from) {
  if (!wire::ClockReading::Origin_IsValid(from.origin()))
    return invalid_metrics("a clock reading has an unknown origin");
  if (!std::isfinite(from.joined_at()) || !std::isfinite(from.now()))
    return invalid_metrics("a clock reading is not finite");
  return ClockReading{static_cast<ClockReading::Origin>(from.origin()), from.joined_at(), from.now()};
}

}  // namespace

std::string pack(const RecordBatch& batch) {
  wire::RecordBatch message;
  if (batch.clock_reading) encode_clock_reading(*batch.clock_reading, message.mutable_clock_reading());
  for (const Record& record : batch.records) encode_record(record, message.add_records());
  return message.SerializeAsString();
}

Result<RecordBatch> unpack_record_batch(std::string_view bytes) {
  GOSSAMER_TRY_ASSIGN(const auto message, parse_metrics<wire::RecordBatch>(bytes, "metrics record"));
  RecordBatch batch;
  if (message.has_clock_reading()) {
    GOSSAMER_TRY_ASSIGN(batch.clock_reading, decode_clock_reading(message.clock_reading()));
  }
  for (const wire::MetricsRecord& entry : message.records()) {
    GOSSAMER_TRY_ASSIGN(Record record, decode_record(entry));
    batch.records.push_back(std::move(record));
  }
  return batch;
}

std::string pack(const StatusReport& report) {
  wire::StatusReport message;
  message.set_step(report.step);
  message.set_round(report.round);
  message.set_bytes_sent(report.bytes_sent);
  message.set_bytes_received(report.bytes_received);
  message.set_seconds(report.seconds);
  message.set_loss(report.loss);
  message.set_wait_s(report.wait_s);
  message.set_waiting_s(report.waiting_s);
  for (const PeerId peer : report.waiting_for) message.add_waiting_for(peer);
  encode_counts(report.staleness, message.mutable_staleness());
  encode_counts(report.sent_to, message.mutable_sent_to());
  message.set_phase(static_cast<std::uint32_t>(report.phase));
  for (const TransferStatus& transfer : report.transfers) encode_transfer(transfer, message.add_transfers());
  message.set_total_steps(report.steps);
  message.set_left_s(report.left_s);
  message.set_idle_s(report.idle_s);
  message.set_quiet_s(report.quiet_s);
  message.set_step_s(report.step_s);
  message.set_compute_s(report.compute_s);
  message.set_waiting_share(report.waiting_share);
  message.set_sending_share(report.sending_share);
  message.set_busiest_share(report.busiest_share);
  message.set_busiest_link(report.busiest_link);
  message.set_loss_weight(report.loss_weight);
  encode_accounts(report.accounts, message.mutable_accounts());
  return message.SerializeAsString();
}

Result<StatusReport> unpack_status_report(std::string_view bytes) {
  GOSSAMER_TRY_ASSIGN(const auto message, parse_metrics<wire::StatusReport>(bytes, "status report"));
  StatusReport report;
  report.step = message.step();
  report.round = message.round();
  report.bytes_sent = message.bytes_sent();
  report.bytes_received = message.bytes_received();
  report.seconds = message.seconds();
  report.loss = message.loss();
  report.wait_s = message.wait_s();
  report.waiting_s = message.waiting_s();
  GOSSAMER_TRY(check_length(message.waiting_for_size()));
  report.waiting_for.assign(message.waiting_for().begin(), message.waiting_for().end());
  GOSSAMER_TRY_ASSIGN(report.staleness, decode_counts(message.staleness()));
  GOSSAMER_TRY_ASSIGN(report.sent_to, decode_counts(message.sent_to()));
  if (message.phase() >= kRunPhaseNames.size())
    return invalid_metrics("a status report has an unknown phase");
  report.phase = static_cast<RunPhase>(message.phase());
  GOSSAMER_TRY(check_length(message.transfers_size()));
  for (const wire::LongTransfer& transfer : message.transfers())
    report.transfers.push_back(decode_transfer(transfer));
  report.steps = message.total_steps();
  report.left_s = message.left_s();
  report.idle_s = message.idle_s();
  report.quiet_s = message.quiet_s();
  report.step_s = message.step_s();
  report.compute_s = message.compute_s();
  report.waiting_share = message.waiting_share();
  report.sending_share = message.sending_share();
  report.busiest_share = message.busiest_share();
  report.busiest_link = message.busiest_link();
  report.loss_weight = message.loss_weight();
  GOSSAMER_TRY_ASSIGN(report.accounts, decode_accounts(message.accounts()));
  return report;
}

std::string pack(const PeerSummary& summary) {
  wire::PeerSummary message;
  message.set_peer(summary.peer);
  message.set_host(summary.host);
  message.set_steps(summary.steps);
  message.set_rounds(summary.rounds);
  message.set_samples(summary.samples);
  message.set_loss(summary.loss);
  message.set_accuracy(summary.accuracy);
  message.set_distance(summary.distance);
  message.set_bytes_sent(summary.bytes_sent);
  message.set_bytes_received(summary.bytes_received);
  message.set_wall_s(summary.wall_s);
  message.set_compute_s(summary.compute_s);
  message.set_wait_s(summary.wait_s);
  message.set_shares_dataset(summary.shares_dataset);
  message.set_excluded(summary.excluded);
  encode_scalars(summary.scalars, message.mutable_scalars());
  encode_scalars(summary.phases, message.mutable_phases());
  encode_accounts(summary.accounts, message.mutable_accounts());
  return message.SerializeAsString();
}

Result<PeerSummary> unpack_summary(std::string_view bytes) {
  GOSSAMER_TRY_ASSIGN(const auto message, parse_metrics<wire::PeerSummary>(bytes, "peer summary"));
  PeerSummary summary;
  summary.peer = message.peer();
  summary.host = escape_controls(message.host(), "");
  summary.steps = message.steps();
  summary.rounds = message.rounds();
  summary.samples = message.samples();
  summary.loss = message.loss();
  summary.accuracy = message.accuracy();
  summary.distance = message.distance();
  summary.bytes_sent = message.bytes_sent();
  summary.bytes_received = message.bytes_received();
  summary.wall_s = message.wall_s();
  summary.compute_s = message.compute_s();
  summary.wait_s = message.wait_s();
  summary.shares_dataset = message.shares_dataset();
  summary.excluded = message.excluded();
  GOSSAMER_TRY_ASSIGN(summary.scalars, decode_scalars(message.scalars()));
  GOSSAMER_TRY_ASSIGN(summary.phases, decode_scalars(message.phases()));
  GOSSAMER_TRY_ASSIGN(summary.accounts, decode_accounts(message.accounts()));
  return summary;
}

std::string pack(const IncidentReport& report) {
  wire::IncidentReport message;
  message.set_kind(std::string(report.incident.kind_name()));
  message.set_peer(report.incident.peer);
  message.set_text(report.incident.text);
  message.set_step(report.incident.step);
  message.set_seconds(report.incident.seconds);
  message.set_age_ns(report.age.count());
  return message.SerializeAsString();
}

Result<IncidentReport> unpack_incident_report(std::string_view bytes) {
  GOSSAMER_TRY_ASSIGN(const auto message, parse_metrics<wire::IncidentReport>(bytes, "incident report"));
  const std::optional<Incident::Kind> kind = Incident::find_kind(message.kind());
  if (!kind) return invalid_metrics("an incident has an unknown kind");
  if (!std::isfinite(message.seconds()) || message.age_ns() < 0)
    return invalid_metrics("an incident has an invalid time");
  Incident incident;
  incident.kind = *kind;
  incident.peer = message.peer();
  incident.text = escape_controls(message.text());
  incident.step = message.step();
  incident.seconds = message.seconds();
  return IncidentReport{std::move(incident), Duration(message.age_ns())};
}

std::string pack_awaited(const std::vector<PeerId>& peers) {
  wire::AwaitedPeers message;
  for (const PeerId peer : peers) message.add_peers(peer);
  return message.SerializeAsString();
}

Result<std::vector<PeerId>> unpack_awaited(std::string_view bytes) {
  GOSSAMER_TRY_ASSIGN(const auto message, parse_metrics<wire::AwaitedPeers>(bytes, "list of awaited peers"));
  GOSSAMER_TRY(check_length(message.peers_size()));
  return std::vector<PeerId>(message.peers().begin(), message.peers().end());
}

std::string pack(const Accounts& accounts) {
  wire::Accounts message;
  encode_accounts(accounts, &message);
  return message.SerializeAsString();
}

Result<Accounts> unpack_accounts(std::string_view bytes) {
  GOSSAMER_TRY_ASSIGN(const auto message, parse_metrics<wire::Accounts>(bytes, "list of accounts"));
  return decode_accounts(message);
}

std::string pack_saved_accounts(const Accounts& accounts, Time saved_at) {
  wire::SavedAccounts message;
  encode_accounts(accounts, message.mutable_accounts());
  message.set_saved_at_ns(static_cast<std::uint64_t>(saved_at.ns));
  return message.SerializeAsString();
}

Result<Accounts> unpack_saved_accounts(std::string_view bytes, Time& saved_at) {
  GOSSAMER_TRY_ASSIGN(const auto message, parse_metrics<wire::SavedAccounts>(bytes, "accounts file"));
  saved_at.ns = static_cast<std::int64_t>(message.saved_at_ns());
  if (!message.has_accounts() || saved_at.ns < 0) return invalid_metrics("an accounts file is incomplete");
  return decode_accounts(message.accounts());
}

std::string pack_directory(const std::string& path) {
  wire::OutputDirectory message;
  message.set_path(path);
  return message.SerializeAsString();
}

Result<std::string> unpack_directory(std::string_view bytes) {
  GOSSAMER_TRY_ASSIGN(const auto message, parse_metrics<wire::OutputDirectory>(bytes, "output directory"));
  if (message.path().empty()) return invalid_metrics("the output directory is missing");
  return message.path();
}

}  // namespace gossamer::messages
