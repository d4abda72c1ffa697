// What all device codecs share.
#pragma once

#include <algorithm>
#include <memory>
#include <span>
#include <utility>

#include "kernels/chunks.h"
#include "kernels/compressor.h"
#include "kernels/device/scratch.h"
#include "kernels/device/stream.h"

namespace gossamer::device {

// The functions that touch no element are those of the host's codec with the same options.
class DeviceCodec : public Compressor {
 public:
  std::string_view name() const final { return host_->name(); }
  CodecId codec() const final { return host_->codec(); }
  CodecTraits traits() const final { return host_->traits(); }
  std::size_t capacity(const Layout& layout) const final { return host_->capacity(layout); }
  double contraction(const Layout& layout) const final { return host_->contraction(layout); }

 protected:
  explicit DeviceCodec(std::unique_ptr<Compressor> host) : host_(std::move(host)) {}

  // The errors for data that the device has refused.  The data is copied to the host and tried there, so that
  // both report the same.
  Failure rejected_vector(DeviceStream& stream, const EncodeInput& input, const Layout& layout,
                         std::uint64_t seed) const;
  Failure rejected_payload(DeviceStream& stream, std::span<const WeightedPayload> payloads,
                          const Layout& layout) const;

 private:
  MemoryKind memory() const final { return MemoryKind::cuda; }

  const std::unique_ptr<Compressor> host_;
};

// The factories behind make_device_compressor(), which checks the options.  `host` is the host's codec with
// the same options.
std::unique_ptr<Compressor> make_tile_codec(const CompressionOptions& options,
                                            std::unique_ptr<Compressor> host);
std::unique_ptr<Compressor> make_sparse_codec(const CompressionOptions& options,
                                              std::unique_ptr<Compressor> host);
std::unique_ptr<Compressor> make_low_rank_codec(const CompressionOptions& options,
                                                std::unique_ptr<Compressor> host);

// REQUIRES: stream.kind() == MemoryKind::cuda.
inline DeviceStream& stream_of(Stream& stream) { return static_cast<DeviceStream&>(stream); }

// The chunk table whose entries are in `there`.
inline Chunks on_device(const ChunkTable& chunks, const Chunk* there) {
  return {there, static_cast<std::uint32_t>(chunks.chunks().size()), chunks.tiles(), chunks.parts()};
}

// Waits for the device and returns what the kernels reported in `there`.
inline Result<Status> status_of(DeviceStream& stream, const Status* there) {
  Status status;
  stream.download(there, &status, sizeof status);
  GOSSAMER_TRY(stream.finish());
  return status;
}

// Launches `work` for up to kPayloadsOfPass payloads at a time.  from(p) is the address of payload p on the
// device.  Without payloads there is one launch, in which assign and difference write zeros.
template <class Work, class From>
void launch_passes(DeviceStream& stream, Work work, const DecodeInto& into,
                   std::span<const WeightedPayload> payloads, const From& from) {
  work.into = {.target = into.target,
               .local = into.local.data(),
               .out = into.out.data(),
               .sum = into.sum.data(),
               .wide = into.wide.data(),
               .wide_weight = into.wide_weight};
  for (std::size_t p = 0; p < payloads.size() || p == 0; p += kPayloadsOfPass) {
    work.into.goes_on = p > 0;
    work.into.payloads = static_cast<unsigned>(std::min<std::size_t>(kPayloadsOfPass, payloads.size() - p));
    for (unsigned i = 0; i < work.into.payloads; ++i) {
      work.from[i] = from(p + i);
      work.into.weights[i] = payloads[p + i].weight;
    }
    stream.launch(work);
  }
}

}  // namespace gossamer::device
