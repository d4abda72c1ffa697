#include "tests/kernels/device_cases.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <cstring>
#include <limits>
#include <map>
#include <stdexcept>
#include <tuple>

#include "base/random.h"
#include "kernels/device/codecs.h"
#include "kernels/device/vector.h"
#include "kernels/low_rank.h"
#include "kernels/vector.h"
#include "tests/kernels/edge_cases.h"
#include "tests/kernels/on_device.h"

namespace gossamer {
namespace {

// edge_case_vector(), cached because all codecs use the same vectors and generating them is slow.
std::vector<float> input(std::size_t count, std::size_t kind, std::uint64_t seed, float bound = 0x1p120f) {
  static std::map<std::tuple<std::size_t, std::size_t, std::uint64_t, float>, std::vector<float>> cache;
  const auto [entry, is_new] = cache.try_emplace({count, kind, seed, bound});
  if (is_new) entry->second = edge_case_vector(count, kind, seed, bound);
  return entry->second;
}

std::vector<Layout> layouts() {
  std::vector<Layout> all;
  for (const std::size_t n :
       {0u, 1u, 3u, 31u, 127u, 128u, 255u, 256u, 257u, 511u, 513u, 1024u, 1100u, 4096u, 4097u, 9001u})
    all.push_back(Layout::flat(n));
  Layout tensors;
  for (const std::size_t n : {1u, 0u, 7u, 32u, 33u, 300u, 31u, 256u, 512u, 1024u, 2u, 768u, 9000u})
    tensors.add("t" + std::to_string(n), {n});
  all.push_back(tensors);
  // Tall, wide, square and higher-dimensional tensors. Some exceed kFactorRows rows or kSumChunk columns.
  Layout matrices;
  for (const auto& shape : std::vector<std::vector<std::size_t>>{{24, 10},
                                                                 {5},
                                                                 {10, 24},
                                                                 {3, 100},
                                                                 {0, 4},
                                                                 {200, 33},
                                                                 {1, 9},
                                                                 {65, 64},
                                                                 {2, 5, 3, 7},
                                                                 {4, 4500},
                                                                 {4500, 5},
                                                                 {30, 30}})
    matrices.add("m" + std::to_string(matrices.size()), shape);
  all.push_back(matrices);
  return all;
}

// Selects one in `stride` combinations of layout, values and mode.
struct Sampler {
  unsigned stride = 1, next = 0;
};

struct Codecs {
  explicit Codecs(const CompressionOptions& options, Sampler sample = {})
      : host(must(make_compressor(options))),
        device(must(make_device_compressor(options))),
        sampler(sample) {}
  bool skip() const { return sampler.next++ % sampler.stride != 0; }

  std::unique_ptr<Compressor> host, device;
  mutable Sampler sampler;
};

// Compares host and device encoding of a vector in all three EncodeOf modes.
std::string compare_encode(DeviceStream& stream, const Codecs& codecs, const Layout& layout,
                           const std::vector<float>& x, const std::vector<float>& memory, std::size_t shift) {
  for (const EncodeOf source : {EncodeOf::plain, EncodeOf::difference, EncodeOf::feedback}) {
    if (codecs.skip()) continue;
    const std::size_t capacity = codecs.host->capacity(layout);
    std::vector<std::byte> bytes(capacity);
    std::vector<float> old = memory, reconstructed(x.size(), 5.0f);
    const OnDevice<float> x_device(stream, x, shift), old_device(stream, memory, shift),
        reconstructed_device(stream, reconstructed, shift);
    const OnDevice<std::byte> bytes_device(stream, bytes, shift);
    Stream host_stream;
    const auto encode = [&](const Compressor& codec, Stream& on, std::span<const float> of,
                            std::span<float> m, std::span<float> s, std::span<std::byte> to) {
      return source == EncodeOf::plain        ? codec.encode(on, of, layout, 7, to)
             : source == EncodeOf::difference ? codec.encode_difference(on, of, m, layout, 7, to)
                                              : codec.encode_feedback(on, of, m, layout, 7, s, to);
    };
    const auto expected = encode(*codecs.host, host_stream, x, old, reconstructed, bytes);
    const auto got = encode(*codecs.device, stream, x_device.span(), old_device.span(),
                            reconstructed_device.span(), bytes_device.span());
    const std::string which = "source " + std::to_string(static_cast<int>(source)) + ", n " +
                              std::to_string(x.size()) + ", shift " + std::to_string(shift) + ": ";
    if (expected.has_value() != got.has_value())
      return which + (got ? "only the host rejected the input: " + expected.error().message
                          : "only the device rejected the input: " + got.error().message);
    if (!expected) {
      if (got.error().code != expected.error().code || got.error().message != expected.error().message)
        return which + "device error '" + got.error().message + "' differs from host error '" +
               expected.error().message + "'";
      const auto left = old_device.to_host();
      for (std::size_t i = 0; i < left.size(); ++i)
        if (std::isfinite(old[i]) && !std::isfinite(left[i]))
          return which + "a non-finite value reached the replica or residual";
      continue;
    }
    if (*expected != *got)
      return which + "used " + std::to_string(*got) + " bytes, not " + std::to_string(*expected);
    bytes.resize(*expected);
    auto bytes_back = bytes_device.to_host();
    bytes_back.resize(*expected);
    for (const std::string& found :
         {difference("payload", bytes_back, bytes), difference("memory", old_device.to_host(), old),
          difference("reconstructed", reconstructed_device.to_host(), reconstructed)})
      if (!found.empty()) return which + found;
  }
  return {};
}

std::string check_encode(DeviceStream& stream, const CompressionOptions& options, Sampler sampler) {
  const Codecs codecs(options, sampler);
  for (const Layout& layout : layouts())
    for (std::size_t kind = 0; kind < kEdgeCaseKinds; ++kind) {
      // The bound keeps differences encodable. With several oversized elements, the device and the host could
      // report different ones.
      const auto x = input(layout.size(), kind, 1, 0x1p119f),
                 memory = input(layout.size(), kind, 2, 0x1p119f);
      if (auto found = compare_encode(stream, codecs, layout, x, memory, kind % 2); !found.empty())
        return "kind " + std::to_string(kind) + ", " + found;
    }
  return {};
}

std::string check_invalid_input(DeviceStream& stream, const CompressionOptions& options, Sampler sampler) {
  const Codecs codecs(options, sampler);
  const Layout layout = layouts().back();
  const std::vector<float> memory = input(layout.size(), 0, 2);
  for (const float bad :
       {std::nanf(""), -std::numeric_limits<float>::infinity(), std::numeric_limits<float>::max()})
    for (const std::size_t at :
         {std::size_t{0}, std::size_t{9}, std::size_t{400}, std::size_t{2000}, layout.size() - 1}) {
      auto x = input(layout.size(), 0, 1);
      x[at] = bad;
      if (auto found = compare_encode(stream, codecs, layout, x, memory, 0); !found.empty()) return found;
    }
  return {};
}

// Compares all outputs and errors of host and device decoding.
std::string compare_decode(DeviceStream& stream, const Codecs& codecs, const Layout& layout,
                           const std::vector<std::vector<std::byte>>& payloads, DecodeTo target,
                           std::size_t shift) {
  const std::size_t n = layout.size();
  const bool replica = target == DecodeTo::replica, wide = target == DecodeTo::wide;
  std::vector<float> out = wide ? std::vector<float>() : input(n, 0, 3),
                     sum = replica ? input(n, 0, 4) : std::vector<float>();
  const std::vector<float> local =
      replica || target == DecodeTo::difference ? input(n, 0, 5) : std::vector<float>();
  std::vector<double> totals(wide ? n : 0, 0.25);
  const std::vector<float> before = out;

  std::vector<OnDevice<std::byte>> bytes_device;
  std::vector<WeightedPayload> host_payloads, device_payloads;
  for (std::size_t p = 0; p < payloads.size(); ++p) bytes_device.emplace_back(stream, payloads[p], shift);
  for (std::size_t p = 0; p < payloads.size(); ++p) {
    const float weight = 0.5f - 0.125f * static_cast<float>(p);
    host_payloads.push_back({payloads[p], weight});
    device_payloads.push_back({bytes_device[p].span(), weight});
  }
  const OnDevice<float> out_device(stream, out, shift), sum_device(stream, sum, shift),
      own_device(stream, local, shift);
  const OnDevice<double> wide_device(stream, totals, shift);
  Stream host_stream;
  const auto expected = codecs.host->decode(
      host_stream, host_payloads, layout,
      {.target = target, .out = out, .local = local, .sum = sum, .wide = totals, .wide_weight = 1.0 / 3});
  const auto got = codecs.device->decode(stream, device_payloads, layout,
                                         {.target = target,
                                          .out = out_device.span(),
                                          .local = own_device.span(),
                                          .sum = sum_device.span(),
                                          .wide = wide_device.span(),
                                          .wide_weight = 1.0 / 3});
  const std::string which = "target " + std::to_string(static_cast<int>(target)) + ", n " +
                            std::to_string(n) + ", payloads " + std::to_string(payloads.size()) + ": ";
  if (expected.has_value() != got.has_value())
    return which + (got ? "only the host rejected the payload: " + expected.error().message
                        : "only the device rejected the payload: " + got.error().message);
  if (!expected) {
    if (got.error().code != expected.error().code || got.error().message != expected.error().message)
      return which + "device error '" + got.error().message + "' differs from host error '" +
             expected.error().message + "'";
    const bool written_over = target == DecodeTo::assign || target == DecodeTo::difference;
    if (!written_over && !difference("", out_device.to_host(), before).empty())
      return which + "a rejected payload modified the output";
    return {};
  }
  for (const std::string& found :
       {difference("out", out_device.to_host(), out), difference("sum", sum_device.to_host(), sum),
        difference("wide", wide_device.to_host(), totals)})
    if (!found.empty()) return which + found;
  return {};
}

std::vector<std::byte> encoded(const Compressor& codec, const std::vector<float>& x, const Layout& layout,
                               std::uint64_t seed) {
  Stream host_stream;
  std::vector<std::byte> bytes(codec.capacity(layout));
  bytes.resize(must(codec.encode(host_stream, x, layout, seed, bytes)));
  return bytes;
}

std::string check_decode(DeviceStream& stream, const CompressionOptions& options, Sampler sampler) {
  const Codecs codecs(options, sampler);
  for (const Layout& layout : layouts())
    for (const std::size_t kind : {0u, 1u, 2u, 3u, 9u}) {
      if (kind == 9 && options.codec != CodecId::dither8) continue;  // only its format depends on outliers
      std::vector<std::vector<std::byte>> payloads;
      for (std::uint64_t seed = 1; seed <= 3; ++seed)
        payloads.push_back(encoded(*codecs.host, input(layout.size(), kind, seed), layout, seed));
      for (const DecodeTo target :
           {DecodeTo::add, DecodeTo::assign, DecodeTo::difference, DecodeTo::replica, DecodeTo::wide}) {
        if (codecs.skip()) continue;
        const bool single = target == DecodeTo::replica || target == DecodeTo::wide;
        std::vector<std::vector<std::byte>> some(payloads.begin(),
                                                 payloads.begin() + (single || kind == 1 ? 1 : 3));
        if (auto found = compare_decode(stream, codecs, layout, some, target, kind % 2); !found.empty())
          return found;
        if (kind == 0 && !single)
          if (auto found = compare_decode(stream, codecs, layout, {}, target, 0); !found.empty())
            return found;
      }
      if (kind == 0) codecs.skip();  // so that each layout has other combinations
    }
  // More payloads than fit in one pass.
  Layout layout;
  layout.add("matrix", {21, 37});
  std::vector<std::vector<std::byte>> many;
  for (std::uint64_t seed = 1; seed <= 35; ++seed)
    many.push_back(encoded(*codecs.host, input(777, 0, seed), layout, seed));
  for (const DecodeTo target : {DecodeTo::add, DecodeTo::assign, DecodeTo::difference})
    if (auto found = compare_decode(stream, codecs, layout, many, target, 0); !found.empty()) return found;
  return {};
}

// Corrupts payloads with bit flips, NaN-like byte patterns and wrong lengths.
std::string check_corrupt_payloads(DeviceStream& stream, const CompressionOptions& options, Sampler) {
  const Codecs codecs(options);
  Layout layout;
  for (const std::size_t n : {5u, 700u, 33u, 1030u}) layout.add("t" + std::to_string(n), {n});
  if (options.codec == CodecId::low_rank) layout.add("matrix", {20, 31});
  if (options.codec == CodecId::dither8) layout.add("matrix", {40, 31});
  const auto good = encoded(*codecs.host, input(layout.size(), 0, 1), layout, 1);
  Random random(1, Purpose::test, static_cast<std::uint64_t>(options.codec));
  for (int attempt = 0; attempt < 90; ++attempt) {
    auto bytes = good;
    if (attempt % 10 == 9) {
      bytes.resize(random.below(2 * good.size()));
    } else {
      for (std::uint64_t flips = 1 + random.below(3); flips > 0; --flips) {
        // Bias towards the headers at the start.
        const std::size_t at =
            random.below(random.below(2) == 0 ? std::min<std::size_t>(good.size(), 120) : good.size());
        if (random.below(4) == 0)
          for (std::size_t i = at; i < std::min(at + 4, bytes.size()); ++i)
            bytes[i] = random.below(2) == 0 ? std::byte{0xff} : std::byte{0x7f};
        else
          bytes[at] ^= static_cast<std::byte>(1u << random.below(8));
      }
    }
    const DecodeTo target = attempt % 3 == 0   ? DecodeTo::assign
                            : attempt % 3 == 1 ? DecodeTo::difference
                                               : DecodeTo::add;
    if (auto found = compare_decode(stream, codecs, layout, {good, bytes}, target, attempt % 2 == 0 ? 0 : 1);
        !found.empty())
      return found;
  }
  return {};
}

// Top-k edge cases on vectors that are long enough to be sampled: ties, an unrepresentative sample, blocks
// with 255 or 256 selected elements, and NaN.
std::string check_top_k(DeviceStream& stream) {
  constexpr std::size_t kCount = 150001;
  const auto x = input(kCount, 0, 1);
  std::vector<std::vector<float>> vectors = {x, std::vector<float>(kCount, -0.375f),
                                             std::vector<float>(kCount, 0.0f)};
  auto clustered = x;  // clustered large elements, which the sample misrepresents
  for (std::size_t i = 0; i < kCount; ++i) clustered[i] *= i < 1200 ? 1e6f : 1e-6f;
  vectors.push_back(clustered);
  auto ties = x;
  for (float& value : ties) value = std::round(value * 4) / 4;
  vectors.push_back(ties);
  auto full = x;  // 4 blocks keep 255 elements, one 256 and one 254
  for (std::size_t b = 0; b < 6; ++b)
    for (std::size_t i = 0; i < (b == 4 ? 256u : b == 5 ? 254u : 255u); ++i)
      full[256 * (7 * b + 3) + (b == 1 && i > 100 ? i + 1 : i)] = 1e3f;
  vectors.push_back(full);
  auto bad = x;
  bad[77777] = std::nanf("");
  vectors.push_back(bad);
  const std::vector<float> replica = input(kCount, 0, 2);
  for (const double ratio : {0.0021, 0.0102, 0.3, 0.95})
    for (std::size_t which = 0; which < vectors.size(); ++which) {
      const Codecs codecs({.codec = CodecId::top_k, .ratio = ratio});
      const Layout layout = Layout::flat(kCount);
      if (auto found = compare_encode(stream, codecs, layout, vectors[which],
                                      which == 0 ? replica : std::vector<float>(kCount), which % 2);
          !found.empty())
        return "ratio " + std::to_string(ratio) + ", vector " + std::to_string(which) + ", " + found;
      if (which + 1 == vectors.size()) continue;
      if (auto found =
              compare_decode(stream, codecs, layout, {encoded(*codecs.host, vectors[which], layout, 1)},
                             DecodeTo::add, which % 2);
          !found.empty())
        return "ratio " + std::to_string(ratio) + ", vector " + std::to_string(which) + ", " + found;
    }
  return {};
}

bool needs_tensors(const CompressionOptions& options) {
  return options.codec == CodecId::low_rank || options.codec == CodecId::dither8;
}

// Deferred encoding with an fp64 accumulator, and every form of mix().
std::string check_mix(DeviceStream& stream, const CompressionOptions& options, Sampler) {
  const Codecs codecs(options);
  Stream host;
  Layout layout;
  layout.add("matrix", {36, 31});
  layout.add("bias", {301});
  const std::size_t n = layout.size();
  const auto x = edge_case_vector(n, 0, 1), origin = edge_case_vector(n, 0, 2);
  auto replica = origin;
  std::vector<double> wide(n, 0.125);
  std::vector<std::byte> own(codecs.host->capacity(layout));
  const OnDevice<float> device_x(stream, x, 0), device_origin(stream, origin, 1),
      device_replica(stream, replica, 0);
  const OnDevice<double> device_wide(stream, wide, 0);
  const OnDevice<std::byte> device_own(stream, own, 0);
  const std::size_t used = must(
      codecs.host->encode_from(host, {EncodeOf::difference, x, replica, {}, wide, -0.3}, layout, 5, own));
  must(codecs.device->encode_from(
      stream,
      {EncodeOf::difference, device_x.span(), device_replica.span(), {}, device_wide.span(), -0.3, true},
      layout, 5, device_own.span()));
  if (auto found = difference("own payload", device_own.to_host(), own); !found.empty()) return found;

  const auto theirs = encoded(*codecs.host, edge_case_vector(n, 9, 3), layout, 5);
  const OnDevice<std::byte> device_theirs(stream, theirs, 0);
  const bool dense = options.codec != CodecId::top_k && options.codec != CodecId::threshold &&
                     options.codec != CodecId::random_k && options.codec != CodecId::low_rank;
  for (int form = 0; form < (dense ? 4 : 1); ++form) {
    std::vector<MixedPayload> payloads, device_payloads;
    for (int p = 0; p < (form == 3 && options.codec == CodecId::none ? 70 : 2); ++p) {
      payloads.push_back({theirs, 0.3 / (p + 1)});
      device_payloads.push_back({device_theirs.span(), payloads.back().weight});
    }
    auto out = x;
    double squares = 0;
    const OnDevice<float> device_out(stream, out, form % 2);
    const OnDevice<double> device_squares(stream, {squares}, 0);
    MixInto into{.x = out, .out = out, .squared_norm = &squares},
        device_into{
            .x = device_out.span(), .out = device_out.span(), .squared_norm = device_squares.span().data()};
    if (form == 0) {
      into.wide = wide;
      device_into.wide = device_wide.span();
      into.step = device_into.step = 0.7;
    } else if (form < 3) {
      into.own = std::span(own).first(used);
      device_into.own = device_own.span().first(used);
    }
    if (form == 2) {
      into.origin = origin;
      device_into.origin = device_origin.span();
    }
    must(codecs.host->mix(host, payloads, layout, into));
    must(codecs.device->mix(stream, device_payloads, layout, device_into));
    const std::string of = " in form " + std::to_string(form);
    if (auto found = difference("mix", device_out.to_host(), out); !found.empty()) return found + of;
    if (!(std::abs(device_squares.to_host()[0] / squares - 1) < 1e-12)) return "wrong norm" + of;
  }
  return difference("accumulator", device_wide.to_host(), wide);
}

struct Named {
  const char* name;
  CompressionOptions options;
};

std::vector<Named> codecs() {
  return {{"none", {.codec = CodecId::none}},
          {"fp16", {.codec = CodecId::fp16}},
          {"bf16", {.codec = CodecId::bf16}},
          {"fp8", {.codec = CodecId::fp8}},
          {"int8", {.codec = CodecId::int8}},
          {"int4", {.codec = CodecId::int4}},
          {"qsgd 8 bits", {.codec = CodecId::qsgd, .levels = 127}},
          {"qsgd 8 bits 2-norm", {.codec = CodecId::qsgd, .levels = 16, .norm = Norm::two}},
          {"qsgd 8 bits 2-norm one scale",
           {.codec = CodecId::qsgd, .levels = 127, .norm = Norm::two, .one_scale = true, .unbiased = true}},
          {"qsgd 4 bits", {.codec = CodecId::qsgd, .levels = 5}},
          {"qsgd 4 bits one scale", {.codec = CodecId::qsgd, .levels = 7, .one_scale = true}},
          {"qsgd 2 bits 2-norm", {.codec = CodecId::qsgd, .levels = 1, .norm = Norm::two}},
          {"terngrad", {.codec = CodecId::terngrad}},
          {"terngrad unbiased", {.codec = CodecId::terngrad, .unbiased = true}},
          {"sign", {.codec = CodecId::sign}},
          {"sign one scale", {.codec = CodecId::sign, .one_scale = true}},
          {"natural", {.codec = CodecId::natural}},
          {"dither8", {.codec = CodecId::dither8}},
          {"top-k words", {.codec = CodecId::top_k, .ratio = 0.002}},
          {"top-k bytes", {.codec = CodecId::top_k, .ratio = 0.03}},
          {"top-k bitmap", {.codec = CodecId::top_k, .ratio = 0.4}},
          {"top-k all", {.codec = CodecId::top_k, .ratio = 1}},
          {"top-k int8", {.codec = CodecId::top_k, .ratio = 0.1, .values = CodecId::int8}},
          {"threshold", {.codec = CodecId::threshold, .threshold = 0.7}},
          {"threshold high bf16", {.codec = CodecId::threshold, .threshold = 3, .values = CodecId::bf16}},
          {"random-k", {.codec = CodecId::random_k, .ratio = 0.1}},
          {"random-k most unbiased", {.codec = CodecId::random_k, .ratio = 0.7, .unbiased = true}},
          {"random-k natural", {.codec = CodecId::random_k, .ratio = 0.3, .values = CodecId::natural}},
          {"low-rank 1", {.codec = CodecId::low_rank, .rank = 1}},
          {"low-rank 2", {.codec = CodecId::low_rank, .rank = 2}},
          {"low-rank 3", {.codec = CodecId::low_rank, .rank = 3}},
          {"low-rank 4", {.codec = CodecId::low_rank, .rank = 4}}};
}

}  // namespace

std::vector<DeviceCase> device_cases(unsigned stride) {
  std::vector<DeviceCase> cases = vector_cases();
  cases.push_back({"selects", check_top_k});
  for (const Named& named : codecs())
    for (const Scope scope : {Scope::tensor, Scope::model}) {
      CompressionOptions options = named.options;
      options.scope = scope;
      if (needs_tensors(options) && scope == Scope::model) continue;
      const std::string name =
          std::string(named.name) + (scope == Scope::tensor ? " by tensor" : " by model");
      const Sampler sampler{stride, static_cast<unsigned>(cases.size() / 4)};  // differs between codecs
      const auto add = [&](const char* what,
                           std::string (*run)(DeviceStream&, const CompressionOptions&, Sampler)) {
        cases.push_back(
            {name + ": " + what, [=](DeviceStream& stream) { return run(stream, options, sampler); }});
      };
      add("encodes", check_encode);
      add("rejects", check_invalid_input);
      add("decodes", check_decode);
      add("corrupt payloads", check_corrupt_payloads);
      if (scope == Scope::tensor) add("mixes", check_mix);
    }
  for (DeviceCase& one : cases)
    one.run = [run = std::move(one.run)](DeviceStream& stream) {
      try {
        return run(stream);
      } catch (const std::exception& error) {
        return std::string(error.what());
      }
    };
  return cases;
}

}  // namespace gossamer
