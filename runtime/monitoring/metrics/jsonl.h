// Reads and writes peer-<rank>.jsonl, which has one IntervalRecord per line.
//
// NaN is written as null, and infinities as strings. Each row is appended with one system call, so that
// readers see complete rows even after a crash. docs/reference/monitoring.md describes the keys.
#pragma once

#include <cstdint>
#include <limits>
#include <string>
#include <string_view>
#include <vector>

#include "base/file_descriptor.h"
#include "base/result.h"
#include "runtime/monitoring/metrics/records.h"

namespace gossamer {

// Returns the name of a peer's metrics file, e.g. "peer-3.jsonl".
std::string record_file_name(PeerId peer);

// Serializes a record as one line of JSON, without the trailing newline.
std::string to_json_line(const IntervalRecord& record);

// Ignores unknown keys and keeps the defaults for missing ones, for compatibility between versions. A value
// of the wrong type is an error.
Result<IntervalRecord> parse_record(std::string_view line);

// Reads all rows. Skips a truncated last line, which a killed process may leave. Any other malformed line is
// an error that includes the line number.
Result<std::vector<IntervalRecord>> read_records(const std::string& path);

// Appends rows to a file. Not thread-safe.
class RecordWriter {
 public:
  enum class Start { fresh, resume };  // resume keeps the existing rows, except a truncated last line

  // With Start::resume, rows after step `last` are removed.
  static Result<RecordWriter> open(const std::string& path, Start start = Start::fresh,
                                   std::uint64_t last = std::numeric_limits<std::uint64_t>::max());

  // Appends a complete row or nothing. Only the first write failure is reported, because training continues
  // without metrics. lost() counts the dropped rows.
  Result<> append(const IntervalRecord& record);

  std::uint64_t lost() const { return lost_; }

 private:
  RecordWriter(std::string path, FileDescriptor file) : path_(std::move(path)), file_(std::move(file)) {}

  std::string path_;
  FileDescriptor file_;
  std::uint64_t lost_ = 0;
};

}  // namespace gossamer
