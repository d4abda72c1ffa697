// Parses control messages, which are Protocol Buffers. Each directory declares its own in a .proto file.
#pragma once

#include <cstddef>
#include <limits>
#include <optional>
#include <string_view>

namespace gossamer {

// Returns the message that `bytes` encode, or nullopt if they are malformed.
//
// This checks only the encoding. Missing fields read as zero, and enums may hold unknown values, so the
// caller must still validate everything that it uses.
template <class Message>
std::optional<Message> parse_message(std::string_view bytes) {
  if (bytes.size() > static_cast<std::size_t>(std::numeric_limits<int>::max())) return std::nullopt;
  Message message;
  if (!message.ParseFromArray(bytes.data(), static_cast<int>(bytes.size()))) return std::nullopt;
  return message;
}

}  // namespace gossamer
