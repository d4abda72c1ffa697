// Fuzzes every codec's decoder, and the kernels that read the payloads of an edge.
//
// Input: byte 0 selects the codec, the scope, and whether to mutate a valid payload. Byte 1 selects the
// layout and whether to resize the payload so that it passes the length check. The rest is the payload or the
// mutations. A rejected payload must leave the target unchanged; an accepted one must produce finite values.
#include <algorithm>
#include <cstdint>
#include <cstdlib>
#include <cstring>
#include <vector>

#include "kernels/compressor.h"
#include "kernels/edge_reference.h"
#include "kernels/vector.h"

using namespace gossamer;

namespace {

// Reads `bytes` as the first payload of an edge. If it is accepted, packing it must reach a fixed point.
void fuzz_reference(const Layout& layout, std::vector<std::byte> bytes, bool resize) {
  Stream stream;
  if (resize) bytes.resize(reference_size(layout));
  std::vector<float> x(layout.size()), again(layout.size());
  const auto done = unpack_reference(stream, layout, bytes, x);
  if (!all_finite(x)) std::abort();
  if (!done) return;
  if (!pack_reference(stream, layout, x, bytes) || !unpack_reference(stream, layout, bytes, x) ||
      !pack_reference(stream, layout, x, bytes) || !unpack_reference(stream, layout, bytes, again) ||
      x != again)
    std::abort();
}

// Each mutation is a two-byte offset and a one-byte value.
void mutate(std::span<std::byte> payload, std::span<const std::uint8_t> mutations) {
  for (std::size_t i = 0; i + 2 < mutations.size() && !payload.empty(); i += 3)
    payload[(mutations[i] * 256u + mutations[i + 1]) % payload.size()] = std::byte{mutations[i + 2]};
}

// Whatever hold_signs() accepts must be safe in the later hops, which do not validate it again.
void fuzz_held_signs(const Layout& layout, std::span<const std::byte> own,
                     std::span<const std::byte> theirs) {
  Stream stream;
  std::vector<float> x(layout.size(), 0.5f);
  std::vector<std::byte> reference(reference_size(layout)), kept(own.size()), next(own.size());
  if (!hold_signs(stream, layout, theirs, kept)) return;
  const HeldExchange held[] = {{own.data(), kept.data(), reference.data(), 0.5f, 0},
                               {next.data(), kept.data(), reference.data(), 0.5f, 1}};
  if (!encode_hop(stream, layout, {x, std::span(held).first(1), 1}, reference, next)) return;
  if (!finish_round(stream, layout, {x, held, 1}, nullptr)) return;
  if (!all_finite(x) || !unpack_reference(stream, layout, reference, x)) std::abort();
}

// mix_signs() must keep the model and the reference finite, also when a repeated payload raises the gains.
void fuzz_signs(const Layout& layout, std::span<const std::uint8_t> mutations, std::size_t capacity) {
  Stream stream;
  std::vector<float> x(layout.size(), 0.5f);
  std::vector<std::byte> reference(reference_size(layout)), own(capacity);
  own.resize(encode_signs(stream, layout, x, reference, own).value());
  std::vector<std::byte> theirs = own;
  mutate(theirs, mutations);
  fuzz_held_signs(layout, own, theirs);
  for (int exchange = 0; exchange < 9; ++exchange)
    if (!mix_signs(stream, layout, {own, theirs, 0.5f, reference, x, {}, x}) && theirs == own) std::abort();
  if (!all_finite(x) || !unpack_reference(stream, layout, reference, x)) std::abort();
}

}  // namespace

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  if (size < 2) return 0;
  const CompressionOptions codecs[] = {
      {.codec = CodecId::none},
      {.codec = CodecId::fp16},
      {.codec = CodecId::bf16},
      {.codec = CodecId::top_k, .ratio = 0.02},
      {.codec = CodecId::top_k, .ratio = 0.3},
      {.codec = CodecId::top_k, .ratio = 0.003, .values = CodecId::int8},
      {.codec = CodecId::threshold, .threshold = 0.5},
      {.codec = CodecId::threshold, .threshold = 0.5, .values = CodecId::bf16},
      {.codec = CodecId::random_k, .ratio = 0.1},
      {.codec = CodecId::sign},
      {.codec = CodecId::sign, .one_scale = true},
      {.codec = CodecId::qsgd, .levels = 1},
      {.codec = CodecId::qsgd, .levels = 7},
      {.codec = CodecId::qsgd, .levels = 16, .norm = Norm::two, .one_scale = true},
      {.codec = CodecId::qsgd, .levels = 127, .unbiased = true},
      {.codec = CodecId::fp8},
      {.codec = CodecId::int8},
      {.codec = CodecId::int4},
      {.codec = CodecId::terngrad},
      {.codec = CodecId::natural},
      {.codec = CodecId::low_rank, .rank = 1},
      {.codec = CodecId::low_rank, .rank = 3},
      {.codec = CodecId::dither8},
  };
  CompressionOptions options = codecs[((data[0] & 0x7f) >> 1) % std::size(codecs)];
  options.scope =
      (data[0] & 1) != 0 && options.codec != CodecId::low_rank && options.codec != CodecId::dither8
          ? Scope::model
          : Scope::tensor;
  const auto codec = make_compressor(options);
  if (!codec) std::abort();

  // Only mutated payloads have several tiles per tensor, because random bytes rarely pass that many checks.
  const bool mutates = (data[0] & 0x80) != 0;
  const std::size_t count_limit = mutates ? 700 : 200;
  Layout layout;
  for (int t = 0; t <= (data[1] >> 1) % 4; ++t) {
    const std::size_t count = (data[1] * std::size_t{37} + 61u * static_cast<unsigned>(t)) % count_limit;
    if (count % 6 == 0)  // a matrix, for low-rank
      layout.add("", {6, count / 6});
    else
      layout.add("", {count});
  }

  // A separate copy, so that AddressSanitizer detects a read past its end.
  std::vector<std::byte> payload(size - 2);
  if (size > 2) std::memcpy(payload.data(), data + 2, size - 2);
  fuzz_reference(layout, payload, (data[1] & 1) != 0);
  if ((data[1] & 1) != 0) payload.resize((*codec)->capacity(layout));

  Stream stream;
  // Random bytes rarely pass the header check, so half of the inputs mutate a valid payload.
  if (mutates) {
    std::vector<float> x(layout.size());
    for (std::size_t i = 0; i < x.size(); ++i)
      x[i] = static_cast<float>(static_cast<int>(i * 37 % 101) - 50) / 64;
    payload.assign((*codec)->capacity(layout), std::byte{0});
    const auto used = (*codec)->encode(stream, x, layout, 1, payload);
    if (!used) std::abort();
    payload.resize(*used);
    mutate(payload, {data + 2, size - 2});
  }
  std::vector<float> target(layout.size(), 0.5f);
  const auto done = (*codec)->add_decoded(stream, payload, layout, 1.0f, target);
  if (done ? !all_finite(target)
           : std::any_of(target.begin(), target.end(), [](float x) { return x != 0.5f; }))
    std::abort();
  if (options.codec == CodecId::sign && !options.one_scale && options.scope == Scope::tensor)
    fuzz_signs(layout, {data + 2, size - 2}, (*codec)->capacity(layout));
  return 0;
}
