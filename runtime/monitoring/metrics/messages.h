// Topics and encodings of the messages between peers and the metrics aggregator.
//
// The parsers validate all input, because it comes from the network.
#pragma once

#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/result.h"
#include "runtime/monitoring/metrics/records.h"

namespace gossamer::messages {

// From a peer: a ClockReading or an empty string, and then the records of at most one interval. They share a
// topic because their order matters.
inline constexpr std::string_view kRecord = "record";
inline constexpr std::string_view kStatusReport = "status";  // from a peer, every second
inline constexpr std::string_view kSummary = "summary";      // from a peer: its final metrics
inline constexpr std::string_view kIncident = "incident";    // from a peer: an incident that only it saw
inline constexpr std::string_view kWritten = "written";      // from the aggregator: results are written
inline constexpr std::string_view kDirectory = "outdir";     // from the aggregator: the output directory

struct Record {
  IntervalRecord record;
  // Count-sketch of the model at record.step, for the consensus distance. Empty if record.logged_only.
  std::vector<double> sketch;
};

// A process counts only its own training time and traffic. One that has joined a run in progress sends this
// to each aggregator, which then converts its later records to totals of the run.
struct ClockReading {
  enum class Origin : std::uint8_t {
    run,           // the process has been there at the start of the run
    earlier_join,  // it has started later, and may have sent records since
    this_join,     // it has started later, and has sent nothing yet
  };
  Origin origin = Origin::run;
  double joined_at = 0;  // seconds of its training time at its last join
  double now = 0;        // likewise, when it sent this
};

std::string pack(const ClockReading& reading);
Result<ClockReading> unpack_clock_reading(std::string_view bytes);

std::string pack(const Record& record);
Result<Record> unpack_record(std::string_view bytes);

std::string pack(const StatusReport& status_report);
Result<StatusReport> unpack_status_report(std::string_view bytes);

std::string pack(const PeerSummary& summary);
Result<PeerSummary> unpack_summary(std::string_view bytes);

}  // namespace gossamer::messages
