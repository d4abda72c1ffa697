// The messages between peers and the metrics aggregator: their topics, and conversions between the structs
// of records.h and the Protocol Buffers of metrics.proto.
//
// The input of the unpack functions comes from the network. They fail with Errc::corrupt if it is malformed.
#pragma once

#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "base/clock.h"
#include "base/result.h"
#include "runtime/monitoring/metrics/incidents.h"
#include "runtime/monitoring/metrics/records.h"

namespace gossamer::messages {

// Topics from a peer to the aggregator.
inline constexpr std::string_view kRecord = "record";        // RecordBatch
inline constexpr std::string_view kStatusReport = "status";  // StatusReport
inline constexpr std::string_view kSummary = "summary";      // PeerSummary
inline constexpr std::string_view kIncident = "incident";    // IncidentReport

// Topics from the aggregator to the other peers.
inline constexpr std::string_view kWritten = "written";   // the results are on disk; Accounts, or empty
inline constexpr std::string_view kDirectory = "outdir";  // the output directory
inline constexpr std::string_view kAwaited = "awaited";   // the peers that cause the receiver's wait

inline constexpr std::size_t kMaxAccounts = 1 << 16;  // in one message or file

// Asynchronous peers keep the same pace as long as none is this many steps ahead of another.
inline constexpr std::uint64_t kMaxLeadSteps = 2;

// The consensus distance at the time of a record; see runtime/state/consensus_observer.h.
struct Observation {
  std::uint64_t number = 0;  // orders those of all peers; 0 if there is none
  double distance = 0;
};

struct Record {
  IntervalRecord record;
  // Count sketch of the model at record.step, for the consensus distance. Empty if record.logged_only.
  std::vector<double> sketch;
  Observation observation = {};
};

// A process counts only its own training time and traffic. One that has joined a run in progress sends this
// to each aggregator, which then converts its later records to totals of the run.
struct ClockReading {
  enum class Origin : std::uint8_t {
    run,           // the process has existed since the start of the run
    earlier_join,  // it started later, and may have sent records since
    this_join,     // it started later, and has sent nothing yet
  };
  Origin origin = Origin::run;
  double joined_at = 0;  // its training time at its last join, in seconds
  double now = 0;        // its training time when it sent this reading
};

struct RecordBatch {
  std::optional<ClockReading> clock_reading = {};
  std::vector<Record> records = {};
};

struct IncidentReport {
  Incident incident;  // `seconds` is the training time of the peer that observed it
  Duration age{};     // the time that has passed since then
};

std::string pack(const RecordBatch& batch);
Result<RecordBatch> unpack_record_batch(std::string_view bytes);

std::string pack(const StatusReport& report);
Result<StatusReport> unpack_status_report(std::string_view bytes);

std::string pack(const PeerSummary& summary);
Result<PeerSummary> unpack_summary(std::string_view bytes);

std::string pack(const IncidentReport& report);
Result<IncidentReport> unpack_incident_report(std::string_view bytes);

std::string pack_awaited(const std::vector<PeerId>& peers);
Result<std::vector<PeerId>> unpack_awaited(std::string_view bytes);

std::string pack(const Accounts& accounts);
Result<Accounts> unpack_accounts(std::string_view bytes);

// The contents of the accounts file. `saved_at` is a calendar time.
std::string pack_saved_accounts(const Accounts& accounts, Time saved_at);
Result<Accounts> unpack_saved_accounts(std::string_view bytes, Time& saved_at);

std::string pack_directory(const std::string& path);
Result<std::string> unpack_directory(std::string_view bytes);

}  // namespace gossamer::messages
