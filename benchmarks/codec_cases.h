// The cases of `gossamer-bench kernels` and their measurement, shared by the host and device benchmarks.
//
// To cancel noise, each repetition times the limit, such as a copy, and then the kernel. The ratio is the
// median over these pairs. Each input and output byte counts once.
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
#include "kernels/device/vector.h"
#include "kernels/vector.h"

namespace gossamer {

struct KernelCase {
  std::string name;
  double bytes = 0;         // bytes of vector memory traffic per element
  bool read_bound = false;  // compare with read bandwidth instead of copy bandwidth
  std::function<Result<>()> run;
  // Size of the payload that `run` reads or writes, and the number of passes over it.
  std::shared_ptr<const std::size_t> payload = {};
  double payload_passes = 0;
  std::function<Result<>()> prepare = {};  // encodes the input of a decoder
  // An equivalent implementation to compare with.
  std::string baseline = {};
  std::function<Result<>()> run_baseline = {};

  double bytes_of(std::size_t elements) const {
    return bytes * static_cast<double>(elements) +
           (payload ? payload_passes * static_cast<double>(*payload) : 0);
  }
};

// Vectors of equal length. x, y and z are approximately normally distributed.
struct KernelVectors {
  std::span<float> x, y, z, out;
  std::span<float> scratch = {};  // empty in device benchmarks
  std::span<std::byte> payload;
  static std::size_t payload_capacity(std::size_t elements) { return 4 * elements + elements / 32 + 4096; }
};

struct NamedCodec {
  const char* name;
  CompressionOptions options;
};
std::vector<NamedCodec> measured_codecs();

// Appends the cases for one codec. `vectors` must be in the memory of `stream`.
void add_codec_cases(const std::string& name, std::shared_ptr<const Compressor> codec,
                     const CompressionOptions& options, Stream& stream, const KernelVectors& vectors,
                     std::vector<KernelCase>* cases);

// Appends the passes of a step of the default with three hops, for an fp32 and a bf16 model. `vectors` must
// be in the memory of `stream`, where the first case that runs allocates another 15 bytes per element.
void add_step_cases(Stream& stream, const KernelVectors& vectors, std::vector<KernelCase>* cases);

// Appends the cases for one-bit gossip without large chunks. `vectors` must be in the memory of `stream`.
void add_one_bit_cases(Stream& stream, const KernelVectors& vectors, std::vector<KernelCase>* cases);

// Appends the cases for the vector kernels. `stream` is a host Stream or a DeviceStream.
template <class AnyStream>
void add_vector_cases(AnyStream& stream, const KernelVectors& v, std::vector<KernelCase>* cases) {
  // Only device kernels can fail, and finish() reports their errors.
  const auto add = [&](const char* name, double bytes, auto kernel) {
    cases->push_back(
        {.name = name, .bytes = bytes, .run = [=, &stream] { return kernel(), stream.finish(); }});
  };
  add("snapshot copy", 8, [=, &stream] { copy(stream, v.x, v.out); });
  add("copy and norm", 8, [=, &stream] { (void)copy_and_norm(stream, v.x, v.out); });
  add("mix of 3", 16, [=, &stream] {
    const WeightedVector terms[] = {{0.5f, v.x}, {0.25f, v.y}, {0.25f, v.z}};
    weighted_sum(stream, terms, v.out);
  });
  add("distance", 8, [=, &stream] { (void)squared_distance(stream, v.x, v.y); });
  cases->back().read_bound = true;
}

struct KernelRow {
  std::string name;
  std::size_t elements = 0;
  double seconds = 0;  // median
  double bytes = 0;    // memory traffic per call
  std::string limit, baseline;
  double limit_bytes_per_second = 0;
  double ratio = 0;    // kernel bandwidth / limit
  double speedup = 0;  // over the baseline, if there is one
};

// Runs `work` and returns the seconds that it took.
using KernelTimer = std::function<Result<double>(const std::function<Result<>()>& work)>;

Result<KernelRow> measure_case(const KernelCase& entry, const KernelCase& limit, std::size_t elements,
                               std::size_t repetitions, const KernelTimer& time);

// Fills `x` with approximately standard normal values, each the sum of four uniform samples. This is fast,
// and only the spread matters here.
void fill_normal(std::span<float> x, std::uint64_t seed);

}  // namespace gossamer
