// Codecs for vectors and payloads in device memory.
//
// The interface (kernels/compressor.h) and the payload format are the same as on the host, but all spans
// refer to device memory and the stream must be a DeviceStream. Dense codecs synchronize once, and
// not at all in deferred calls with per-tile scales. Sparse codecs synchronize up to three times, because the
// host needs sizes that are computed on the device.
#pragma once

#include <memory>

#include "kernels/compressor.h"

namespace gossamer {

// Creates a GPU codec. Errors: invalid_argument for invalid options, as in make_compressor().
Result<std::unique_ptr<Compressor>> make_device_compressor(const CompressionOptions& options);

}  // namespace gossamer
