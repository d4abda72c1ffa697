#include "benchmarks/device_measure.h"

#include <cstdint>
#include <memory>
#include <utility>
#include <vector>

#include "kernels/device/codecs.h"

namespace gossamer {

Result<> measure_device(DeviceStream& stream, const DeviceBench& bench,
                        const std::function<void(const KernelRow&)>& row) {
  const KernelTimer time = [&](const std::function<Result<>()>& work) -> Result<double> {
    Result<> done;
    GOSSAMER_TRY_ASSIGN(const double seconds, stream.seconds_of([&] { done = work(); }));
    GOSSAMER_TRY(done);
    return seconds;
  };
  const std::size_t elements = bench.elements;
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
  add_vector_cases(stream, v, &cases);
  add_step_cases(stream, v, &cases);
  add_one_bit_cases(stream, v, &cases);
  const KernelCase limit = cases.front();  // a device-to-device copy
  for (const NamedCodec& named : measured_codecs()) {
    GOSSAMER_TRY_ASSIGN(auto codec, make_device_compressor(named.options));
    add_codec_cases(named.name, std::move(codec), named.options, stream, v, &cases);
  }
  for (const KernelCase& entry : cases) {
    if (entry.name.find(bench.only) == std::string::npos) continue;
    GOSSAMER_TRY(measure_case(entry, limit, elements, bench.repetitions, time).transform(row));
  }
  return {};
}

}  // namespace gossamer
