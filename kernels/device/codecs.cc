#include "kernels/device/codecs.h"

#include <fmt/format.h>

#include <vector>

#include "kernels/device/codec.h"

namespace gossamer {
namespace device {

Result<> DeviceCodec::check_input(DeviceStream& stream, const EncodeInput& input, const Layout& layout,
                                  std::uint64_t seed) const {
  std::vector<float> x(input.x.size()), memory(input.memory.size()),
      reconstructed(input.reconstructed.size());
  stream.download(input.x.data(), x.data(), input.x.size_bytes());
  stream.download(input.memory.data(), memory.data(), input.memory.size_bytes());
  if (const auto done = stream.finish(); !done) return Failure(done.error());
  std::vector<std::byte> encoded(capacity(layout));
  Stream host_stream;
  const auto used =
      host_->encode_from(host_stream, {input.source, x, memory, reconstructed}, layout, seed, encoded);
  if (!used) return Failure(used.error());
  return {};
}

Failure DeviceCodec::diagnose_input(DeviceStream& stream, const EncodeInput& input, const Layout& layout,
                                    std::uint64_t seed) const {
  if (const auto valid = check_input(stream, input, layout, seed); !valid) return Failure(valid.error());
  return fail(
      Errc::diverged,
      fmt::format("{}: the input contained a non-finite or oversized value and changed during encoding",
                  name()));
}

Result<> DeviceCodec::check_payloads(DeviceStream& stream, std::span<const WeightedPayload> payloads,
                                     const Layout& layout) const {
  Stream host_stream;
  std::vector<float> temporary(layout.size());
  for (const WeightedPayload& payload : payloads) {
    std::vector<std::byte> bytes(payload.encoded.size());
    stream.download(payload.encoded.data(), bytes.data(), bytes.size());
    if (const auto done = stream.finish(); !done) return Failure(done.error());
    if (const auto done = host_->add_decoded(host_stream, bytes, layout, 0, temporary); !done)
      return Failure(done.error());
  }
  return {};
}

Failure DeviceCodec::diagnose_payloads(DeviceStream& stream, std::span<const WeightedPayload> payloads,
                                       const Layout& layout) const {
  if (const auto valid = check_payloads(stream, payloads, layout); !valid) return Failure(valid.error());
  return fail(Errc::corrupt, fmt::format("{} payload was modified during decoding", name()));
}

}  // namespace device

Result<std::unique_ptr<Compressor>> make_device_compressor(const CompressionOptions& options) {
  GOSSAMER_TRY_ASSIGN(std::unique_ptr<Compressor> host, make_compressor(options));
  switch (options.codec) {
    case CodecId::top_k:
    case CodecId::random_k:
    case CodecId::threshold: return device::make_sparse_codec(options, std::move(host));
    case CodecId::low_rank: return device::make_low_rank_codec(options, std::move(host));
    default: return device::make_tile_codec(options, std::move(host));
  }
}

}  // namespace gossamer
