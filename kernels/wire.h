// Validation of payload length and header, shared by all decoders.
#pragma once

#include <cstddef>
#include <span>
#include <string_view>

#include "base/result.h"
#include "kernels/codec_header.h"

namespace gossamer {

// Checks the payload size in bytes. Errors: corrupt if it differs from `expected`.
Result<> check_size(std::string_view codec, std::size_t size, std::size_t expected);
// Compares a payload's header with the expected one. The seed is ignored, and `used` must equal the payload
// size.
// Errors: version if the format version differs; otherwise corrupt.
// REQUIRES: the payload has at least kCodecHeaderSize bytes.
Result<> check_header(std::string_view codec, std::span<const std::byte> payload,
                      const CodecHeader& expected);
Result<> check_header(std::string_view codec, const CodecHeader& head, std::size_t payload_size,
                      const CodecHeader& expected);

}  // namespace gossamer
