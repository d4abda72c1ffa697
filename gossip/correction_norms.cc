#include "gossip/correction_norms.h"

#include <algorithm>
#include <cmath>
#include <numeric>

namespace gossamer {

void CorrectionNorms::resize(std::size_t chunks) {
  accumulators_ = Buffer<double>(&stream_, chunks);
  chunks_.assign(chunks, Chunk());
}

void CorrectionNorms::set(std::size_t chunk, double squared_norm) {
  chunks_[chunk].unread = false;
  chunks_[chunk].squared_norm = squared_norm;
  chunks_[chunk].unapplied_norm += std::sqrt(squared_norm);
}

Result<> CorrectionNorms::read(std::size_t first, std::size_t count) {
  const std::span<double> accumulators = accumulators_.span().subspan(first, count);
  std::vector<double> values(count);
  if (stream_.kind() == MemoryKind::host) {
    std::ranges::swap_ranges(accumulators, values);
  } else {
    auto& device = static_cast<DeviceStream&>(stream_);
    device.download(accumulators.data(), values.data(), accumulators.size_bytes());
    device.clear(accumulators.data(), accumulators.size_bytes());
  }
  GOSSAMER_TRY(stream_.finish());
  for (std::size_t i = 0; i < count; ++i)
    if (chunks_[first + i].unread) set(first + i, values[i]);
  return {};
}

void CorrectionNorms::corrections_applied() {
  largest_ = std::max(largest_, std::sqrt(squared_norm()));
  for (Chunk& chunk : chunks_) {
    largest_ = std::max(largest_, chunk.unapplied_norm);
    chunk.unapplied_norm = 0;
  }
}

// On the host, the weights of the next step are checked while the round may still be open.
void CorrectionNorms::blocking_hops_applied() {
  if (stream_.kind() != MemoryKind::host) return;
  const std::span<double> squares = accumulators_.span();
  largest_ = std::max(largest_, std::sqrt(std::accumulate(squares.begin(), squares.end(), 0.0)));
}

double CorrectionNorms::squared_norm() const {
  double sum = 0;
  for (const Chunk& chunk : chunks_) sum += chunk.squared_norm;
  return sum;
}

}  // namespace gossamer
