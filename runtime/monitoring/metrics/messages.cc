#include "runtime/monitoring/metrics/messages.h"

#include <fmt/format.h>

#include <cmath>
#include <type_traits>

#include "base/serial.h"

namespace gossamer::messages {
namespace {

constexpr std::uint64_t kListMax = 1 << 20;  // longer lists are rejected

// Calls `use` for each member in wire order, which has the floating-point members last.
template <class Row, class Use>
void each_in_order(Row& row, Use use) {
  for (const bool reals : {false, true})
    std::remove_const_t<Row>::each_member(row, [&](const char*, auto& member) {
      if (std::is_floating_point_v<std::remove_cvref_t<decltype(member)>> == reals) use(member);
    });
}

template <class Row>
void put(Writer& writer, const Row& row) {
  each_in_order(row, [&]<class T>(const T& member) {
    if constexpr (std::is_same_v<T, std::string>)
      writer.text(member);
    else
      writer.put(member);
  });
}

template <class Row>
void get(Reader& reader, Row& row) {
  each_in_order(row, [&]<class T>(T& member) {
    if constexpr (std::is_same_v<T, std::string>)
      member = reader.text();
    else
      member = reader.get<T>();
  });
}

using ByPeer = std::map<PeerId, std::uint64_t>;

void put_counts(Writer& writer, const ByPeer& counts) {
  writer.put<std::uint64_t>(counts.size());
  for (const auto& [peer, count] : counts) {
    writer.put(peer);
    writer.put(count);
  }
}

void get_counts(Reader& reader, ByPeer& counts) {
  for (auto left = std::min(reader.get<std::uint64_t>(), kListMax); left > 0 && reader.ok(); --left) {
    const auto peer = reader.get<PeerId>();
    counts[peer] = reader.get<std::uint64_t>();
  }
}

using Scalars = std::map<std::string, double>;

// Scalars take up the rest of a message.
void put_scalars(Writer& writer, const Scalars& scalars) {
  for (const auto& [name, value] : scalars) {
    writer.text(name);
    writer.put(value);
  }
}

void get_scalars(Reader& reader, Scalars& scalars) {
  while (reader.left() > 0) {
    const std::string name = reader.text();
    scalars[name] = reader.get<double>();
  }
}

}  // namespace

std::string pack(const ClockReading& from) {
  Writer writer;
  writer.put(from.origin);
  writer.put(from.joined_at);
  writer.put(from.now);
  return writer.string();
}

Result<ClockReading> unpack_clock_reading(std::string_view bytes) {
  Reader reader(bytes);
  const ClockReading to{reader.get<ClockReading::Origin>(), reader.get<double>(), reader.get<double>()};
  if (!reader.ok() || reader.left() != 0 || to.origin > ClockReading::Origin::this_join ||
      !std::isfinite(to.joined_at) || !std::isfinite(to.now))
    return fail(Errc::corrupt, fmt::format("received a malformed clock reading ({} bytes)", bytes.size()));
  return to;
}

std::string pack(const Record& from) {
  Writer writer;
  put(writer, from.record);
  put_counts(writer, from.record.staleness);
  writer.array(std::span(from.sketch));
  writer.put<std::uint64_t>(from.record.earlier.size());
  for (const auto& [name, values] : from.record.earlier) {
    writer.text(name);
    writer.array(std::span(values));
  }
  put_scalars(writer, from.record.scalars);
  return writer.string();
}

Result<Record> unpack_record(std::string_view bytes) {
  Reader reader(bytes);
  Record to;
  get(reader, to.record);
  get_counts(reader, to.record.staleness);
  const auto get_values = [&](std::vector<double>& values) {
    for (auto left = reader.get<std::uint64_t>(); left > 0 && reader.ok(); --left)
      values.push_back(reader.get<double>());
  };
  get_values(to.sketch);
  to.record.logged_only = to.sketch.empty();
  for (auto left = std::min(reader.get<std::uint64_t>(), kListMax); left > 0 && reader.ok(); --left)
    get_values(to.record.earlier[reader.text()]);
  get_scalars(reader, to.record.scalars);
  if (!reader.ok() || reader.left() != 0)
    return fail(Errc::corrupt, fmt::format("received a malformed metrics record ({} bytes)", bytes.size()));
  return to;
}

std::string pack(const StatusReport& status_report) {
  Writer writer;
  put(writer, status_report);
  put_counts(writer, status_report.staleness);
  put_counts(writer, status_report.sent_to);
  writer.array(std::span(status_report.waiting_for));
  return writer.string();
}

Result<StatusReport> unpack_status_report(std::string_view bytes) {
  Reader reader(bytes);
  StatusReport status_report;
  get(reader, status_report);
  get_counts(reader, status_report.staleness);
  get_counts(reader, status_report.sent_to);
  for (auto left = std::min(reader.get<std::uint64_t>(), kListMax); left > 0 && reader.ok(); --left)
    status_report.waiting_for.push_back(reader.get<PeerId>());
  if (!reader.ok() || reader.left() != 0)
    return fail(Errc::corrupt, fmt::format("received a malformed status report ({} bytes)", bytes.size()));
  return status_report;
}

std::string pack(const PeerSummary& summary) {
  Writer writer;
  put(writer, summary);
  put_scalars(writer, summary.scalars);
  return writer.string();
}

Result<PeerSummary> unpack_summary(std::string_view bytes) {
  Reader reader(bytes);
  PeerSummary summary;
  get(reader, summary);
  get_scalars(reader, summary.scalars);
  if (!reader.ok() || reader.left() != 0)
    return fail(Errc::corrupt, fmt::format("received a malformed peer summary ({} bytes)", bytes.size()));
  return summary;
}

}  // namespace gossamer::messages
