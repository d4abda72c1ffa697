#include "runtime/monitoring/metrics/jsonl.h"

#include <fcntl.h>
#include <fmt/compile.h>
#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <charconv>
#include <cmath>

#include "base/file.h"
#include "base/json.h"

namespace gossamer {
namespace {

constexpr std::uint64_t kFileMax = std::uint64_t{4} << 30;

Result<PeerId> parse_peer(const std::string& text) {
  PeerId peer = 0;
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), peer);
  if (error != std::errc() || end != text.data() + text.size())
    return fail(Errc::corrupt, fmt::format("'staleness' key '{}' is not a rank", text));
  return peer;
}

// Removes the rows after step `last` and an unterminated last row.
Result<> truncate_after(const std::string& path, std::uint64_t last) {
  GOSSAMER_TRY_ASSIGN(const std::string text, read_file(path, kFileMax));
  std::size_t whole = 0;
  for (std::size_t end = 0; (end = text.find('\n', whole)) != std::string::npos; whole = end + 1)
    if (const auto row = parse_record(std::string_view(text).substr(whole, end - whole));
        row && row->step > last)
      break;
  if (::truncate(path.c_str(), static_cast<off_t>(whole)) != 0)
    return system_failure("cannot truncate", path, errno);
  return {};
}

}  // namespace

std::string record_file_name(PeerId peer) { return fmt::format("peer-{}.jsonl", peer); }

std::string to_json_line(const IntervalRecord& record) {
  fmt::memory_buffer text;
  const fmt::appender end(text);
  text.push_back('{');
  IntervalRecord::each_member(record, [&](std::string_view key, auto value) {
    const auto real = static_cast<double>(value);
    if (std::isfinite(real))
      fmt::format_to(end, FMT_COMPILE("\"{}\":{},"), key, value);
    else
      fmt::format_to(end, FMT_COMPILE("\"{}\":{},"), key,
                     std::isnan(real) ? "null" : real_to_json(real).dump());
  });
  fmt::format_to(end, FMT_COMPILE("\"staleness\":{{"));
  std::string_view separator;
  for (const auto& [peer, rounds] : record.staleness) {
    fmt::format_to(end, FMT_COMPILE("{}\"{}\":{}"), separator, peer, rounds);
    separator = ",";
  }
  text.push_back('}');
  std::string line = fmt::to_string(text);
  nlohmann::json scalars;
  nlohmann::json earlier;
  for (const auto& [name, value] : record.scalars) scalars[name] = real_to_json(value);
  for (const auto& [name, values] : record.earlier)
    for (const double value : values) earlier[name].push_back(real_to_json(value));
  for (const auto& [key, object] : {std::pair("scalars", &scalars), std::pair("earlier", &earlier)})
    if (!object->empty())
      line += fmt::format(",\"{}\":{}", key,
                          object->dump(-1, ' ', false, nlohmann::json::error_handler_t::replace));
  if (record.excluded) line += ",\"excluded\":true";
  return line + (record.logged_only ? ",\"logged_only\":true}" : "}");
}

Result<IntervalRecord> parse_record(std::string_view line) {
  GOSSAMER_TRY_ASSIGN(const nlohmann::json object, parse_json_object(line));
  IntervalRecord record;
  ObjectReader reader(object);
  IntervalRecord::each_member(record, reader);
  reader("logged_only", record.logged_only);
  reader("excluded", record.excluded);
  if (const auto* staleness = reader.object("staleness")) {
    for (const auto& [key, value] : staleness->items()) {
      GOSSAMER_TRY_ASSIGN(const PeerId peer, parse_peer(key));
      if (!value.is_number_unsigned())
        return fail(Errc::corrupt, "'staleness' values must be non-negative integers");
      record.staleness.emplace_back(peer, value.get<std::uint64_t>());
    }
    std::ranges::sort(record.staleness);
  }
  reader("scalars", record.scalars);
  if (const auto* earlier = reader.object("earlier")) {
    for (const auto& [name, values] : earlier->items()) {
      if (!values.is_array() || !std::all_of(values.begin(), values.end(), is_real))
        return fail(Errc::corrupt, "'earlier' values must be lists of numbers");
      for (const auto& value : values) record.earlier[name].push_back(real_from_json(value));
    }
  }
  GOSSAMER_TRY(reader.done());
  return record;
}

Result<std::vector<IntervalRecord>> read_records(const std::string& path) {
  GOSSAMER_TRY_ASSIGN(const std::string text, read_file(path, kFileMax));
  std::vector<IntervalRecord> records;
  std::string_view rest = text;
  for (std::size_t number = 1; !rest.empty(); ++number) {
    const std::size_t end = rest.find('\n');
    const bool whole = end != std::string_view::npos;
    const std::string_view line = rest.substr(0, end);
    rest.remove_prefix(whole ? end + 1 : rest.size());
    if (line.empty()) continue;
    auto record = parse_record(line);
    if (record)
      records.push_back(std::move(*record));
    else if (whole)
      return fail(fmt::format("{}:{}", path, number), record.error());
  }
  return records;
}

Result<RecordWriter> RecordWriter::open(const std::string& path, Start start, std::uint64_t last) {
  const int mode = O_RDWR | O_CREAT | O_APPEND | O_CLOEXEC | (start == Start::fresh ? O_TRUNC : 0);
  FileDescriptor file(::open(path.c_str(), mode, 0666));
  if (!file) return system_failure("cannot write", path, errno);
  if (start == Start::resume) GOSSAMER_TRY(truncate_after(path, last));
  ::lseek(file.number(), 0, SEEK_END);
  return RecordWriter(path, std::move(file));
}

Result<> RecordWriter::append(const IntervalRecord& record) {
  // An aggregator that was frozen still has records when it wakes up, which its successor has written since.
  // The offset is where this writer's last row ends.
  const off_t own_end = ::lseek(file_.number(), 0, SEEK_CUR);
  const off_t before = ::lseek(file_.number(), 0, SEEK_END);
  if (before > own_end) {
    const auto rows = read_records(path_);
    if (rows && !rows->empty() && rows->back().step >= record.step) {
      ::lseek(file_.number(), own_end, SEEK_SET);
      return {};
    }
  }
  const std::string row = to_json_line(record) + "\n";
  ssize_t wrote = 0;
  do wrote = ::write(file_.number(), row.data(), row.size());
  while (wrote < 0 && errno == EINTR);
  if (wrote == static_cast<ssize_t>(row.size())) return {};
  // A short write without an error means that the disk became full in the middle of the row.
  const int cause = wrote < 0 ? errno : ENOSPC;
  if (wrote > 0 && before >= 0 && ::ftruncate(file_.number(), before) != 0)
    return ++lost_, system_failure("cannot remove a partially written row from", path_, errno);
  if (++lost_ > 1) return {};
  return system_failure("cannot append to", path_, cause);
}

}  // namespace gossamer
