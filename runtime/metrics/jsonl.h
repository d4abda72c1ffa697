// peer-<rank>.jsonl: one JSON object per line and interval, appended during the run.
//
// The keys are the members of IntervalRecord in their order; a number that is not finite is null.  Each row
// is written by one system call, so that readers see whole rows, even after a crash. docs/report.md explains
// the keys.
#pragma once

#include <cstdint>
#include <limits>
#include <string>
#include <string_view>
#include <vector>

#include "base/file_descriptor.h"
#include "base/result.h"
#include "runtime/metrics/records.h"

namespace gossamer {

// "peer-3.jsonl"
std::string record_file_name(PeerId peer);

// One row, without the line break.
std::string to_json_line(const IntervalRecord& record);

// Ignores unknown keys and keeps the defaults of missing ones, so that files of neighbouring versions can be
// read.  A value of the wrong type is an error.
Result<IntervalRecord> parse_record(std::string_view line);

// All rows of a file.  A last line without a line break is dropped if it does not parse, because a killed
// process may leave one.  Any other line that does not parse is an error that names the line.
Result<std::vector<IntervalRecord>> read_records(const std::string& path);

// Appends rows to a file.  Belongs to one thread.
class RecordWriter {
 public:
  enum class Start { fresh, resume };  // resume keeps the existing rows, except a torn last line

  // The rows after the step `last` are removed, too.
  static Result<RecordWriter> open(const std::string& path, Start start = Start::fresh,
                                   std::uint64_t last = std::numeric_limits<std::uint64_t>::max());

  // Appends a whole row or nothing.  A run must not end because its log cannot be written, so only the first
  // failure to write is an error. lost() counts all rows that are missing.
  Result<> append(const IntervalRecord& record);

  std::uint64_t lost() const { return lost_; }

 private:
  RecordWriter(std::string path, FileDescriptor file) : path_(std::move(path)), file_(std::move(file)) {}

  std::string path_;
  FileDescriptor file_;
  std::uint64_t lost_ = 0;
};

}  // namespace gossamer
