// Base class and helpers for device codecs.
#pragma once

#include <algorithm>
#include <memory>
#include <span>
#include <utility>

#include "kernels/chunks.h"
#include "kernels/compressor.h"
#include "kernels/device/scratch.h"
#include "kernels/device/stream.h"
#include "kernels/tile_payload.h"

namespace gossamer::device {

// Delegates metadata queries to a host codec with the same options.
class DeviceCodec : public Compressor {
 public:
  std::string_view name() const final { return host_->name(); }
  CodecId codec() const final { return host_->codec(); }
  CodecTraits traits() const final { return host_->traits(); }
  std::size_t capacity(const Layout& layout) const final { return host_->capacity(layout); }
  double contraction(const Layout& layout) const final { return host_->contraction(layout); }

 protected:
  explicit DeviceCodec(std::unique_ptr<Compressor> host) : host_(std::move(host)) {}

  // These functions build the error for data that a kernel rejected. They repeat the operation on a host
  // copy, so that host and device codecs report the same message.
  Failure diagnose_input(DeviceStream& stream, const EncodeInput& input, const Layout& layout,
                         std::uint64_t seed) const;
  Failure diagnose_payloads(DeviceStream& stream, std::span<const WeightedPayload> payloads,
                            const Layout& layout) const;
  // The same for data that may be valid.
  Result<> check_input(DeviceStream& stream, const EncodeInput& input, const Layout& layout,
                       std::uint64_t seed) const;
  Result<> check_payloads(DeviceStream& stream, std::span<const WeightedPayload> payloads,
                          const Layout& layout) const;

 private:
  MemoryKind memory() const final { return MemoryKind::cuda; }

  const std::unique_ptr<Compressor> host_;
};

// Factories used by make_device_compressor(), which validates the options. `host` is the equivalent host
// codec.
std::unique_ptr<Compressor> make_tile_codec(const CompressionOptions& options,
                                            std::unique_ptr<Compressor> host);
std::unique_ptr<Compressor> make_sparse_codec(const CompressionOptions& options,
                                              std::unique_ptr<Compressor> host);
std::unique_ptr<Compressor> make_low_rank_codec(const CompressionOptions& options,
                                                std::unique_ptr<Compressor> host);

// REQUIRES: stream.kind() == MemoryKind::cuda.
inline DeviceStream& stream_of(Stream& stream) { return static_cast<DeviceStream&>(stream); }

// Returns a view of `chunks`, whose entries have been uploaded to `device_ptr`.
inline Chunks on_device(const ChunkTable& chunks, const Chunk* device_ptr) {
  return {device_ptr, static_cast<std::uint32_t>(chunks.chunks().size()), chunks.tiles(), chunks.parts()};
}

// Returns the chunk table of a dense payload on the device, with the offsets of codes and scales filled in.
Result<Chunks> payload_table(DeviceStream& stream, const TilePayload& format, const ChunkTable& chunks);

// Synchronizes the stream and returns the status that the kernels wrote to `device_ptr`.
inline Result<Status> status_of(DeviceStream& stream, const Status* device_ptr) {
  Status status;
  stream.download(device_ptr, &status, sizeof status);
  GOSSAMER_TRY(stream.finish());
  return status;
}

// Launches `work` on batches of up to kPayloadsPerPass payloads. from(p) is the device address of payload p.
// Launches once even if there are no payloads, so that assign and difference write zeros.
template <class Work, class From>
void launch_passes(DeviceStream& stream, Work work, const DecodeInto& into,
                   std::span<const WeightedPayload> payloads, const From& from) {
  work.into = {.target = into.target,
               .local = into.local.data(),
               .out = into.out.data(),
               .sum = into.sum.data(),
               .wide = into.wide.data(),
               .wide_weight = into.wide_weight};
  for (std::size_t p = 0; p < payloads.size() || p == 0; p += kPayloadsPerPass) {
    work.into.accumulates = p > 0;
    work.into.payloads = static_cast<unsigned>(std::min<std::size_t>(kPayloadsPerPass, payloads.size() - p));
    for (unsigned i = 0; i < work.into.payloads; ++i) {
      work.from[i] = from(p + i);
      work.into.weights[i] = payloads[p + i].weight;
    }
    stream.launch(work);
  }
}

}  // namespace gossamer::device
