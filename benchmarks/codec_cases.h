// What `gossamer bench kernels` measures of every codec, on the host and on a device.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "base/result.h"
#include "kernels/compressor.h"

namespace gossamer {

struct KernelCase {
  std::string name;
  double bytes = 0;            // of vectors, per element
  bool hardly_writes = false;  // its limit is a read instead of a copy
  std::function<Result<>()> run;
  // The payload that `run` reads or writes, and how many times its bytes cross the memory.
  std::shared_ptr<const std::size_t> payload = {};
  double payload_times = 0;
  std::function<Result<>()> prepare = {};  // makes the payload of a decoder
  // A function that does the same.
  std::string peer = {};
  std::function<Result<>()> run_peer = {};
  bool peer_threads = false;  // the peer uses the stream

  double bytes_of(std::size_t elements) const {
    return bytes * static_cast<double>(elements) +
           (payload ? payload_times * static_cast<double>(*payload) : 0);
  }
};

// Vectors of the same length. The first three are nearly normally distributed.
struct KernelVectors {
  std::span<float> x, y, z, out;
  std::span<float> aside = {};  // on the host only
  std::span<std::byte> payload;
  static std::size_t payload_capacity(std::size_t elements) { return 4 * elements + elements / 32 + 4096; }
};

struct NamedCodec {
  const char* name;
  CompressionOptions options;
};
std::vector<NamedCodec> measured_codecs();

// Adds the rows of one codec, which works on the memory of `stream`.
void add_codec_cases(const std::string& name, std::shared_ptr<const Compressor> codec,
                     const CompressionOptions& options, Stream& stream, const KernelVectors& vectors,
                     std::vector<KernelCase>* cases);

// Nearly normally distributed numbers: sums of four uniform ones. They are made quickly, and only their
// spread matters here.
void fill_normal(std::span<float> x, std::uint64_t seed);

}  // namespace gossamer
