// What all parts of a Channels object share: its settings, its fabric and its clock. Internal.
#pragma once

#include <algorithm>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <limits>
#include <memory>
#include <string>

#include "transports/channel.h"

namespace gossamer::channel {

inline constexpr std::uint32_t kMaxWindow = 64;

// The deadline of something that is not due.
inline constexpr Time kNoDeadline{std::numeric_limits<std::int64_t>::max()};

// Returns the bytes of a mailbox slot or send buffer for payloads of this size. Large sizes are rounded up to
// an odd multiple of 8 KiB: regions tend to be adjacent, and mixing runs at half speed when its inputs are a
// multiple of 256 MiB apart (see docs/concepts/benchmark.md).
inline std::size_t slot_size(std::size_t payload_size) {
  constexpr std::size_t kCacheLine = 64;
  constexpr std::size_t kTwoPages = 8192;
  constexpr std::size_t kLarge = std::size_t{1} << 20;
  const std::size_t size = std::max<std::size_t>(payload_size, 1);
  const auto units = [&](std::size_t unit) { return (size + unit - 1) / unit; };
  if (size < kLarge) return units(kCacheLine) * kCacheLine;
  return (units(kTwoPages) | 1) * kTwoPages;
}

struct Environment {
  const ChannelsSetup& setup;
  Fabric& fabric;
  const Clock& clock;
  const bool is_reliable;  // see FabricLimits::reliable

  bool uses_host_memory() const { return setup.memory == MemoryKind::host; }
  // The bytes of a mailbox slot or send buffer that has not been enlarged.
  std::size_t ordinary_slot_size() const { return slot_size(setup.payload_size_max); }

  // Errors: unsupported if the setup asks for device memory, and the fabric has no device.
  Result<> check_memory() const;
  // Allocates the kind of memory that the setup asks for. Errors: see check_memory(); any fabric error.
  Result<std::unique_ptr<Region>> allocate(std::size_t size) const;
  PayloadBytes<std::byte> bytes_of(const Region& region) const;

  // How long to wait for the answer to a message that has already been repeated this many times.
  Duration retry_interval(unsigned repeated) const;
  // When to offer a message again that the fabric has refused. It does not report that its queue has room.
  Time next_offer() const { return clock.now() + std::chrono::milliseconds(1); }

  // Reports an invalid notification. `sender` is the rank that it claims, which may be out of range.
  void report_fault(PeerId sender, Errc code, std::string text, TransportEvents* events) const;
};

// Returns the checksum of a payload; never 0, which means "no checksum". Device memory is copied to the host
// in chunks. Errors: see DeviceMemory::copy().
Result<std::uint32_t> payload_checksum(PayloadBytes<const std::byte> bytes);

}  // namespace gossamer::channel
