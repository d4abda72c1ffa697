#include "benchmarks/device_measure.h"

#include <cstdint>
#include <memory>
#include <utility>

#include "benchmarks/codec_cases.h"
#include "kernels/device/codecs.h"
#include "kernels/device/vector.h"

namespace gossamer {
namespace {

// tests/gpu/run may substitute std::expected for tl::expected, so map() is not available.
template <class T>
Result<> discard_value(const Result<T>& result) {
  GOSSAMER_TRY(result);
  return {};
}

void add_device_vectors(DeviceStream& stream, const KernelVectors& v, std::vector<KernelCase>* cases) {
  const auto add = [&](const std::string& name, double bytes, std::function<Result<>()> run) {
    cases->push_back({.name = name, .bytes = bytes, .run = std::move(run)});
  };
  add("snapshot copy", 8, [=, &stream] {
    copy(stream, v.x, v.out);
    return stream.finish();
  });
  add("mix of 3", 16, [=, &stream] {
    const WeightedVector terms[] = {{0.5f, v.x}, {0.25f, v.y}, {0.25f, v.z}};
    weighted_sum(stream, terms, v.out);
    return stream.finish();
  });
  add("copy and norm", 8, [=, &stream] { return discard_value(copy_and_norm(stream, v.x, v.out)); });
  add("distance", 8, [=, &stream] { return discard_value(squared_distance(stream, v.x, v.y)); });
}

Result<KernelRow> measure_case(DeviceStream& stream, const KernelVectors& v, const KernelCase& entry,
                               std::size_t repetitions) {
  const auto seconds_of = [&](const std::function<Result<>()>& work) -> Result<double> {
    Result<> done;
    GOSSAMER_TRY_ASSIGN(const double seconds, stream.seconds_of([&] { done = work(); }));
    GOSSAMER_TRY(done);
    return seconds;
  };
  if (entry.prepare) GOSSAMER_TRY(entry.prepare());
  GOSSAMER_TRY(entry.run());
  std::vector<double> limits, seconds;
  for (std::size_t r = 0; r < repetitions; ++r) {
    GOSSAMER_TRY_ASSIGN(const double limit_seconds, seconds_of([&] {
                          copy(stream, v.x, v.out);
                          return stream.finish();
                        }));
    GOSSAMER_TRY_ASSIGN(const double kernel_seconds, seconds_of(entry.run));
    limits.push_back(limit_seconds);
    seconds.push_back(kernel_seconds);
  }
  const std::size_t n = v.x.size();
  KernelRow row{.name = entry.name, .elements = n, .bytes = entry.bytes_of(n), .limit = "device copy"};
  row.set_times(seconds, limits, 8.0 * static_cast<double>(n));
  return row;
}

}  // namespace

Result<> measure_device(DeviceStream& stream, const DeviceBench& bench,
                        const std::function<void(const KernelRow&)>& row) {
  for (const std::size_t elements : bench.elements) {
    std::vector<DeviceBuffer<float>> vectors;
    for (std::uint64_t v = 0; v < 4; ++v) {
      GOSSAMER_TRY_ASSIGN(auto buffer, DeviceBuffer<float>::make(stream, elements));
      std::vector<float> values(elements);
      if (v < 3) fill_normal(values, v + 1);
      stream.upload(values.data(), buffer.data(), elements * sizeof(float));
      vectors.push_back(std::move(buffer));
    }
    GOSSAMER_TRY_ASSIGN(const auto payload,
                        DeviceBuffer<std::byte>::make(stream, KernelVectors::payload_capacity(elements)));
    GOSSAMER_TRY(stream.finish());
    const KernelVectors v{.x = vectors[0].span(),
                          .y = vectors[1].span(),
                          .z = vectors[2].span(),
                          .out = vectors[3].span(),
                          .payload = payload.span()};
    std::vector<KernelCase> cases;
    add_device_vectors(stream, v, &cases);
    for (const NamedCodec& named : measured_codecs()) {
      GOSSAMER_TRY_ASSIGN(auto codec, make_device_compressor(named.options));
      add_codec_cases(named.name, std::move(codec), named.options, stream, v, &cases);
    }
    for (const KernelCase& entry : cases) {
      if (entry.name.find(bench.only) == std::string::npos) continue;
      const auto measured = measure_case(stream, v, entry, bench.repetitions);
      if (measured) {
        row(*measured);
      } else if (bench.failed) {
        bench.failed(entry.name, elements, measured.error());
      } else {
        return Failure(measured.error());
      }
    }
  }
  return {};
}

}  // namespace gossamer
