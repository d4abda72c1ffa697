#include "cli/trial_round.h"

#include <vector>

#include "base/random.h"
#include "kernels/buffer.h"
#include "kernels/compressor.h"
#include "kernels/device/codecs.h"

namespace gossamer {
namespace {

// The payload is large enough for the one-sided writes that training uses, and its last tile is incomplete.
constexpr std::size_t kTrialElements = 40'003;

Result<std::unique_ptr<Compressor>> trial_codec(const Stream& stream) {
  const CompressionOptions options{.codec = CodecId::int8};
  return stream.kind() == MemoryKind::host ? make_compressor(options) : make_device_compressor(options);
}

// The values are exact in float32, so that they are the same on every host.
Buffer<float> trial_model(Stream& stream, PeerId rank) {
  std::vector<float> values(kTrialElements);
  for (std::size_t i = 0; i < values.size(); ++i)
    values[i] = static_cast<float>(mix_seed(rank, i) % 4096) / 2048 - 1;
  Buffer<float> model(&stream, values.size());
  from_host<float>(&stream, values, model.span());
  return model;
}

// Returns the mean of the model of `rank` and of the one in `payload`.
Result<std::vector<float>> mixed_trial_model(Stream& stream, PeerId rank,
                                             std::span<const std::byte> payload) {
  return catch_out_of_memory([&]() -> Result<std::vector<float>> {
    GOSSAMER_TRY_ASSIGN(const auto codec, trial_codec(stream));
    Buffer<float> model = trial_model(stream, rank);
    const MixedPayload neighbour{.encoded = payload, .weight = 0.5};
    GOSSAMER_TRY(codec->mix(stream, {&neighbour, 1}, Layout::flat(kTrialElements),
                            {.x = model.span(), .out = model.span()}));
    GOSSAMER_TRY(stream.finish());
    const OnHost<float> result(&stream, model.span());
    GOSSAMER_TRY(stream.finish());
    return std::vector<float>(result.span().begin(), result.span().end());
  });
}

}  // namespace

Result<std::size_t> compress_trial_model(Stream& stream, PeerId rank, std::span<std::byte> payload) {
  return catch_out_of_memory([&]() -> Result<std::size_t> {
    GOSSAMER_TRY_ASSIGN(const auto codec, trial_codec(stream));
    const Buffer<float> model = trial_model(stream, rank);
    GOSSAMER_TRY_ASSIGN(const std::size_t size,
                        codec->encode(stream, model.span(), Layout::flat(kTrialElements), rank, payload));
    GOSSAMER_TRY(stream.finish());
    return size;
  });
}

Result<> mix_trial_model(Stream& stream, PeerId rank, PeerId sender, std::span<const std::byte> payload) {
  GOSSAMER_TRY_ASSIGN(const std::vector<float> result, mixed_trial_model(stream, rank, payload));
  Stream cpu;
  Buffer<std::byte> expected_payload(&cpu, kTrialPayloadSize);
  GOSSAMER_TRY_ASSIGN(const std::size_t size, compress_trial_model(cpu, sender, expected_payload.span()));
  GOSSAMER_TRY_ASSIGN(const std::vector<float> expected,
                      mixed_trial_model(cpu, rank, expected_payload.span().first(size)));
  if (result != expected) return fail(Errc::corrupt, "the mixed model differs from the result of the CPU");
  return {};
}

Result<> run_local_trial_round(Stream& stream) {
  return catch_out_of_memory([&]() -> Result<> {
    Buffer<std::byte> payload(&stream, kTrialPayloadSize);
    GOSSAMER_TRY_ASSIGN(const std::size_t size, compress_trial_model(stream, 1, payload.span()));
    return mix_trial_model(stream, 0, 1, payload.span().first(size));
  });
}

}  // namespace gossamer
