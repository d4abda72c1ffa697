// A small gossip round whose result `gossamer doctor` can predict. Each rank's model follows from its number,
// so a receiver can repeat the whole round on the CPU.
#pragma once

#include <cstddef>
#include <span>

#include "base/ids.h"
#include "base/memory.h"
#include "base/result.h"

namespace gossamer {

// The spans are in the memory of `stream`, and both functions wait for it. Errors: those of the stream.

// Compresses the model of `rank`, and returns the size of the payload.
// REQUIRES: `payload` has at least kTrialPayloadSize bytes.
inline constexpr std::size_t kTrialPayloadSize = std::size_t{64} << 10;
Result<std::size_t> compress_trial_model(Stream& stream, PeerId rank, std::span<std::byte> payload);

// Mixes the payload of `sender` into the model of `rank`. Errors: also corrupt, if the payload is invalid or
// the result is not bitwise that of the CPU.
Result<> mix_trial_model(Stream& stream, PeerId rank, PeerId sender, std::span<const std::byte> payload);

// Runs both sides of a round on one stream. Errors: as above; unsupported if memory is exhausted.
Result<> run_local_trial_round(Stream& stream);

// What to do if that fails on a GPU.
inline constexpr const char* kBrokenGpuRemedy =
    "check nvidia-smi and dmesg, and that the driver supports the CUDA version of this build";

}  // namespace gossamer
