// Payload header: 64 bytes, little-endian, versioned.
//
// The header is sent in the notification that follows the payload data (transports/fabric.h), so it is in
// host memory and cannot change while it is read. Codec parameters (k, levels, scales) are part of the
// payload data. See gossip/PROTOCOL.md for the full protocol.
#pragma once

#include <cstdint>
#include <span>
#include <type_traits>

#include "base/ids.h"
#include "base/result.h"

namespace gossamer {

inline constexpr std::uint32_t kPayloadMagic = 0x4d535347;  // "GSSM"
inline constexpr std::uint16_t kWireVersion = 1;            // receivers reject all other versions

struct PayloadHeader {
  std::uint32_t magic = kPayloadMagic;
  std::uint16_t version = kWireVersion;
  std::uint8_t codec = 0;     // CodecId (kernels/compressor.h), or 0 for a mixer-specific format
  std::uint8_t unstable = 0;  // see Engine::announce_stage()
  PeerId sender = 0;
  Incarnation incarnation = 0;  // sender's incarnation
  std::uint32_t view = 0;       // sender's membership view number
  Phase phase = 0;
  std::uint16_t kind = 0;  // mixer-defined: request, reply, resync, ...
  Sequence sequence = 0;   // per sender-receiver pair, starting at 1
  Round round = 0;
  std::uint64_t count = 0;     // number of elements in the encoded vector
  std::uint64_t used = 0;      // payload size in bytes
  std::uint32_t bucket = 0;    // bucket index
  std::uint32_t checksum = 0;  // low 32 bits of the payload's XXH3-64, or 0 if disabled

  friend bool operator==(const PayloadHeader&, const PayloadHeader&) = default;
};
static_assert(sizeof(PayloadHeader) == 64);
static_assert(std::is_trivially_copyable_v<PayloadHeader>);
static_assert(std::has_unique_object_representations_v<PayloadHeader>, "no padding");

inline constexpr std::size_t kPayloadHeaderSize = sizeof(PayloadHeader);

// Serializes the header.
void store(const PayloadHeader& header, std::span<std::byte, kPayloadHeaderSize> to);

// Deserializes a header. Validates only the size, magic number and version; the caller must validate the
// other fields.
Result<PayloadHeader> load_payload_header(std::span<const std::byte> from);

}  // namespace gossamer
