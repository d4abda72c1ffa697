#include "benchmarks/codec_cases.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "kernels/edge_reference.h"
#include "kernels/low_rank_payload.h"

namespace gossamer {

std::vector<NamedCodec> measured_codecs() {
  return {{"bf16", {.codec = CodecId::bf16}},
          {"fp16", {.codec = CodecId::fp16}},
          {"fp8", {.codec = CodecId::fp8}},
          {"int8", {.codec = CodecId::int8}},
          {"int4", {.codec = CodecId::int4}},
          {"dither8", {.codec = CodecId::dither8}},
          {"qsgd 8 bits", {.codec = CodecId::qsgd, .levels = 127}},
          {"qsgd 4 bits", {.codec = CodecId::qsgd, .levels = 7}},
          {"terngrad", {.codec = CodecId::terngrad}},
          {"qsgd 8 bits, 2-norm", {.codec = CodecId::qsgd, .levels = 127, .norm = Norm::two}},
          {"natural", {.codec = CodecId::natural}},
          {"sign", {.codec = CodecId::sign}},
          {"top-k 1 %", {.codec = CodecId::top_k, .ratio = 0.01}},
          {"threshold 2.5", {.codec = CodecId::threshold, .threshold = 2.5}},
          {"random-k 1 %", {.codec = CodecId::random_k, .ratio = 0.01}},
          {"low-rank 1", {.codec = CodecId::low_rank, .rank = 1}},
          {"low-rank 2", {.codec = CodecId::low_rank, .rank = 2}},
          {"low-rank 4", {.codec = CodecId::low_rank, .rank = 4}}};
}

void add_codec_cases(const std::string& name, std::shared_ptr<const Compressor> codec,
                     const CompressionOptions& options, Stream& stream, const KernelVectors& vectors,
                     std::vector<KernelCase>* cases) {
  const bool random = options.codec == CodecId::random_k;
  const bool sparse = random || options.codec == CodecId::top_k || options.codec == CodecId::threshold;
  const bool factors = options.codec == CodecId::low_rank;
  const std::size_t n = vectors.x.size();
  const auto layout = std::make_shared<Layout>(Layout::flat(n));
  // Each low-rank matrix product reads the matrix once, or twice when encoding a difference.
  const double passes = factors ? kLowRankProducts : 1;
  if (factors) {  // one matrix, as square as the vector allows
    const auto side = std::max<std::size_t>(1, static_cast<std::size_t>(std::sqrt(static_cast<double>(n))));
    *layout = {};
    layout->add("matrix", {side, n / side});
    layout->add("rest", {n - side * (n / side)});
  }
  const auto used = std::make_shared<std::size_t>(0);

  const auto encode = [=, &stream]() -> Result<> {
    GOSSAMER_TRY_ASSIGN(*used, codec->encode(stream, vectors.x, *layout, 1, vectors.payload));
    return {};
  };
  cases->push_back({.name = "encode " + name,
                    .bytes = random ? 0 : 4 * passes,
                    .read_bound = sparse || factors || options.codec == CodecId::sign,
                    .run = encode,
                    .payload = used,
                    .payload_passes = random ? 2.0 : 1.0});

  const auto add_decoder = [&](const std::string& what, std::size_t payloads) {
    cases->push_back({.name = what + name,
                      .bytes = sparse ? 0.0 : 8.0,
                      .read_bound = sparse,
                      .run = [=, &stream]() -> Result<> {
                        const std::span<const std::byte> bytes = vectors.payload.first(*used);
                        const WeightedPayload all[] = {{bytes, 1e-3f}, {bytes, 2e-3f}, {bytes, 3e-3f}};
                        return codec->decode(stream, std::span(all).first(payloads), *layout,
                                             {.target = DecodeTo::add, .out = vectors.out});
                      },
                      .payload = used,
                      .payload_passes = static_cast<double>(sparse ? 3 : payloads),
                      .prepare = encode});
  };
  add_decoder("decode and add ", 1);
  if (options.codec == CodecId::qsgd && options.norm == Norm::max) add_decoder("decode and add 3 of ", 3);

  // The target alternates between two vectors, because a replica that reached its target would leave no
  // difference.
  const auto calls = std::make_shared<std::size_t>(0);
  const auto target = [=] { return ++*calls % 2 == 0 ? vectors.x : vectors.z; };
  KernelCase choco{.name = "choco " + name,
                   .bytes = random    ? 0.0
                            : sparse  ? 8.0
                            : factors ? 8 * passes + 8
                                      : 12.0,
                   .read_bound = sparse || factors,
                   .run = [=, &stream]() -> Result<> {
                     GOSSAMER_TRY_ASSIGN(*used, codec->encode_difference(stream, target(), vectors.y, *layout,
                                                                         1, vectors.payload));
                     return {};
                   },
                   .payload = used,
                   .payload_passes = random ? 4.0 : 1.0};
  if (!vectors.scratch.empty() && !sparse && !factors) {
    choco.baseline = "difference, encode, add decoded";
    choco.run_baseline = [=, &stream]() -> Result<> {
      const WeightedVector terms[] = {{1, target()}, {-1, vectors.y}};
      weighted_sum(stream, terms, vectors.scratch);
      GOSSAMER_TRY_ASSIGN(*used, codec->encode(stream, vectors.scratch, *layout, 1, vectors.payload));
      return codec->add_decoded(stream, vectors.payload.first(*used), *layout, 1, vectors.y);
    };
  }
  cases->push_back(std::move(choco));
}

void add_one_bit_cases(Stream& stream, const KernelVectors& vectors, std::vector<KernelCase>* cases) {
  const auto layout = std::make_shared<Layout>(Layout::flat(vectors.x.size()));
  const std::span<std::byte> reference = vectors.payload.first(reference_size(*layout)),
                             signs = vectors.payload.subspan(reference.size());
  const auto used = std::make_shared<std::size_t>(0);
  const auto encode = [=, &stream]() -> Result<> {
    GOSSAMER_TRY_ASSIGN(*used, encode_signs(stream, *layout, vectors.x, reference, signs));
    return stream.finish();
  };
  const auto prepare = [=, &stream]() -> Result<> {
    GOSSAMER_TRY(pack_reference(stream, *layout, vectors.z, reference));
    return encode();
  };
  const auto mix = [=, &stream]() -> Result<> {
    const std::span<const std::byte> payload = signs.first(*used);
    GOSSAMER_TRY(
        mix_signs(stream, *layout, {payload, payload, 0.5f, reference, vectors.out, {}, vectors.out}));
    return stream.finish();
  };
  cases->push_back({.name = "one-bit encode",
                    .bytes = 6,
                    .read_bound = true,
                    .run = encode,
                    .payload = used,
                    .payload_passes = 1,
                    .prepare = prepare});
  cases->push_back({.name = "one-bit mix",
                    .bytes = 12,
                    .run = mix,
                    .payload = used,
                    .payload_passes = 1,
                    .prepare = prepare});
}

Result<KernelRow> measure_case(const KernelCase& entry, const KernelCase& limit, std::size_t elements,
                               std::size_t repetitions, const KernelTimer& time) {
  if (entry.prepare) GOSSAMER_TRY(entry.prepare());
  GOSSAMER_TRY(entry.run());  // warms up, and determines the payload size
  const double bytes = entry.bytes_of(elements);
  std::vector<double> times, limits, ratios, speedups;
  for (std::size_t r = 0; r < repetitions; ++r) {
    GOSSAMER_TRY_ASSIGN(const double limit_seconds, time(limit.run));
    GOSSAMER_TRY_ASSIGN(const double seconds, time(entry.run));
    times.push_back(seconds);
    limits.push_back(limit.bytes_of(elements) / limit_seconds);
    ratios.push_back(bytes / seconds / limits.back());
    if (!entry.run_baseline) continue;
    GOSSAMER_TRY_ASSIGN(const double baseline_seconds, time(entry.run_baseline));
    speedups.push_back(baseline_seconds / seconds);
  }
  const auto median = [](std::vector<double>& values) {
    std::ranges::sort(values);
    return values.empty() ? 0 : values[values.size() / 2];
  };
  return KernelRow{.name = entry.name,
                   .elements = elements,
                   .seconds = median(times),
                   .bytes = bytes,
                   .limit = limit.name,
                   .baseline = entry.baseline,
                   .limit_bytes_per_second = median(limits),
                   .ratio = median(ratios),
                   .speedup = median(speedups)};
}

void fill_normal(std::span<float> x, std::uint64_t seed) {
  std::uint64_t state = seed * 0x9E3779B97F4A7C15u + 1;
  for (float& value : x) {
    state += 0x9E3779B97F4A7C15u;
    std::uint64_t z = (state ^ state >> 30) * 0xBF58476D1CE4E5B9u;
    z = (z ^ z >> 27) * 0x94D049BB133111EBu;
    const auto part = [z](int shift) { return static_cast<float>((z >> shift) & 0xffff); };
    value = (part(0) + part(16) + part(32) + part(48) - 131070.0f) * (1.0f / 37837.0f);
  }
}

}  // namespace gossamer
