// The format of the state that a checkpoint holds besides the model, such as that of a gossip algorithm.
//
// An archive is a sequence of named records. A record is either a Protocol Buffers message or the elements of
// a tensor. Tensors stay out of the messages, so that they can be streamed and can exceed 2 GiB.
//
//   archive = "GOSSAMER" version:u32 record*
//   record  = name_size:u64 name data_size:u64 data          (all numbers are little-endian)
//
// Names are paths, such as "algorithm/bucket.0/outer/momentum", and the order of the records means nothing.
// The *_state.proto files declare the messages, and list the tensors that accompany them.
//
// Later releases must read what earlier ones have written (docs/reference/stability.md). Therefore:
//   - Never rename a record, reuse a field number or change the meaning of either.
//   - Readers ignore the fields and records that they do not know. A new one must be optional: without it, a
//     run continues as the release that wrote the archive would have.
//   - For a change that earlier releases must not ignore, increase kCheckpointVersion, and keep reading the
//     earlier versions.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <span>
#include <string>
#include <string_view>

#include "base/result.h"
#include "base/serial.h"

namespace google::protobuf {
class MessageLite;
}

namespace gossamer {

// The version that this release writes into archives and manifests.
inline constexpr std::uint32_t kCheckpointVersion = 1;

// Errors: invalid_argument if only a later release can read `version`.
Result<> check_checkpoint_version(std::uint32_t version);

// Adds records to an archive. It is a handle: copies and scopes write to the same archive.
class StateWriter {
 public:
  // Begins an archive. `to` must outlive this object and its scopes.
  explicit StateWriter(Writer& to);

  // Returns a writer whose names begin with "NAME/" or "NAME.INDEX/".
  StateWriter scope(std::string_view name) const;
  StateWriter scope(std::string_view name, std::uint64_t index) const;

  // Each of these adds a record. REQUIRES: the scope has none with that name.
  void message(std::string_view name, const google::protobuf::MessageLite& message) const;
  void bytes(std::string_view name, std::span<const std::byte> data) const;
  void text(std::string_view name, std::string_view data) const;
  // The caller must pass exactly `size` bytes to the result before it adds another record.
  Writer& begin_record(std::string_view name, std::size_t size) const;

 private:
  Writer* to_;
  std::string prefix_;
};

// Finds the records of an archive, without copying them. Errors are `corrupt`, and name the record.
class StateReader {
 public:
  // An archive without records.
  StateReader() = default;
  // `archive` must outlive the result and its scopes. Also fails as check_checkpoint_version() does.
  static Result<StateReader> open(std::span<const std::byte> archive);
  static Result<StateReader> open(std::string_view archive);

  // See StateWriter::scope(). A scope need not have any records.
  StateReader scope(std::string_view name) const;
  StateReader scope(std::string_view name, std::uint64_t index) const;

  bool contains(std::string_view name) const;
  // Checks only the encoding. Missing fields read as zero, so the caller must validate the values.
  template <class Message>
  Result<Message> message(std::string_view name) const {
    Message message;
    GOSSAMER_TRY(parse(name, message));
    return message;
  }
  // The data of a record, which is not aligned. The second overload requires it to have `size` bytes.
  Result<std::span<const std::byte>> bytes(std::string_view name) const;
  Result<std::span<const std::byte>> bytes(std::string_view name, std::size_t size) const;
  Result<std::string> text(std::string_view name) const;

  // The error for a record whose values the caller rejects.
  Failure invalid(std::string_view name) const;

 private:
  using Records = std::map<std::string, std::span<const std::byte>>;

  Result<> parse(std::string_view name, google::protobuf::MessageLite& message) const;
  std::string path_of(std::string_view name) const;
  Failure reject(std::string_view name, std::string_view problem) const;

  std::shared_ptr<const Records> records_;
  std::string prefix_;
};

}  // namespace gossamer
