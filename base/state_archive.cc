#include "base/state_archive.h"

#include <fmt/format.h>
#include <google/protobuf/message_lite.h>

#include <limits>
#include <utility>

#include "base/check.h"

namespace gossamer {
namespace {

constexpr std::string_view kArchiveMagic = "GOSSAMER";
constexpr std::size_t kMessageRecordSizeMax = std::numeric_limits<int>::max();  // of Protocol Buffers

Failure damaged_archive(std::string_view problem) {
  return fail(Errc::corrupt, fmt::format("the saved state {}; resume from another checkpoint", problem));
}

}  // namespace

Result<> check_checkpoint_version(std::uint32_t version) {
  if (version <= kCheckpointVersion) return {};
  return fail(Errc::invalid_argument,
              fmt::format("a newer release of Gossamer has saved this state in format {}, but this release "
                          "reads formats up to {}; upgrade Gossamer",
                          version, kCheckpointVersion));
}

StateWriter::StateWriter(Writer& to) : to_(&to) {
  to.bytes(std::as_bytes(std::span(kArchiveMagic)));
  to.put(kCheckpointVersion);
}

StateWriter StateWriter::scope(std::string_view name) const {
  StateWriter inner = *this;
  inner.prefix_ += fmt::format("{}/", name);
  return inner;
}

StateWriter StateWriter::scope(std::string_view name, std::uint64_t index) const {
  return scope(fmt::format("{}.{}", name, index));
}

void StateWriter::message(std::string_view name, const google::protobuf::MessageLite& message) const {
  GOSSAMER_CHECK(message.ByteSizeLong() <= kMessageRecordSizeMax, "large state must be saved as a tensor");
  text(name, message.SerializeAsString());
}

void StateWriter::bytes(std::string_view name, std::span<const std::byte> data) const {
  begin_record(name, data.size()).bytes(data);
}

void StateWriter::text(std::string_view name, std::string_view data) const {
  bytes(name, std::as_bytes(std::span(data)));
}

Writer& StateWriter::begin_record(std::string_view name, std::size_t size) const {
  to_->text(prefix_ + std::string(name));
  to_->put<std::uint64_t>(size);
  return *to_;
}

Result<StateReader> StateReader::open(std::span<const std::byte> archive) {
  Reader from(archive);
  const std::string magic = string_of(from.bytes(kArchiveMagic.size()));
  const auto version = from.get<std::uint32_t>();
  if (!from.ok()) return damaged_archive("is truncated");
  if (magic != kArchiveMagic) return damaged_archive("is not in the format of Gossamer 0.1 or later");
  GOSSAMER_TRY(check_checkpoint_version(version));

  Records records;
  while (from.left() > 0) {
    std::string name = from.text();
    const auto size = from.get<std::uint64_t>();
    const std::span<const std::byte> data = from.bytes(size);
    if (!from.ok()) return damaged_archive("is truncated");
    if (!records.emplace(std::move(name), data).second)
      return damaged_archive("has two records with the same name");
  }
  StateReader reader;
  reader.records_ = std::make_shared<const Records>(std::move(records));
  return reader;
}

Result<StateReader> StateReader::open(std::string_view archive) {
  return open(std::as_bytes(std::span(archive)));
}

StateReader StateReader::scope(std::string_view name) const {
  StateReader inner = *this;
  inner.prefix_ += fmt::format("{}/", name);
  return inner;
}

StateReader StateReader::scope(std::string_view name, std::uint64_t index) const {
  return scope(fmt::format("{}.{}", name, index));
}

bool StateReader::contains(std::string_view name) const {
  return records_ && records_->contains(path_of(name));
}

Result<std::span<const std::byte>> StateReader::bytes(std::string_view name) const {
  if (!contains(name)) return reject(name, "is missing");
  return records_->at(path_of(name));
}

Result<std::span<const std::byte>> StateReader::bytes(std::string_view name, std::size_t size) const {
  GOSSAMER_TRY_ASSIGN(const std::span<const std::byte> data, bytes(name));
  if (data.size() != size) return reject(name, fmt::format("has {} bytes instead of {}", data.size(), size));
  return data;
}

Result<std::string> StateReader::text(std::string_view name) const {
  GOSSAMER_TRY_ASSIGN(const std::span<const std::byte> data, bytes(name));
  return string_of(data);
}

Failure StateReader::invalid(std::string_view name) const { return reject(name, "has invalid values"); }

Result<> StateReader::parse(std::string_view name, google::protobuf::MessageLite& message) const {
  GOSSAMER_TRY_ASSIGN(const std::span<const std::byte> data, bytes(name));
  if (data.size() > kMessageRecordSizeMax) return reject(name, "is too large");
  if (!message.ParseFromArray(data.data(), static_cast<int>(data.size())))
    return reject(name, "is malformed");
  return {};
}

std::string StateReader::path_of(std::string_view name) const { return prefix_ + std::string(name); }

Failure StateReader::reject(std::string_view name, std::string_view problem) const {
  return damaged_archive(fmt::format("is corrupt: its record '{}' {}", path_of(name), problem));
}

}  // namespace gossamer
