#include "gossip/correction_norms.h"

#include <algorithm>
#include <cmath>
#include <numeric>
#include <utility>

namespace gossamer {

void CorrectionNorms::resize(std::size_t chunks) {
  accumulators_ = Buffer<double>(&stream_, chunks);
  chunks_.assign(chunks, Chunk());
}

void CorrectionNorms::set(std::size_t chunk, double squared_norm) {
  chunks_[chunk].unread = 0;
  chunks_[chunk].squared_norm = squared_norm;
  chunks_[chunk].unapplied_norm += std::sqrt(squared_norm);
}

void CorrectionNorms::add_overlapping(std::size_t chunk) {
  if (stream_.kind() == MemoryKind::host) return set(chunk, std::exchange(*accumulator(chunk), 0.0));
  ++chunks_[chunk].unread;
  overlapping_unread_ = true;
}

Result<> CorrectionNorms::read() {
  const std::span<double> accumulators = accumulators_.span();
  std::vector<double> values(accumulators.size());
  if (stream_.kind() == MemoryKind::host) {
    std::ranges::swap_ranges(accumulators, values);
  } else {
    auto& device = static_cast<DeviceStream&>(stream_);
    device.download(accumulators.data(), values.data(), accumulators.size_bytes());
    device.clear(accumulators.data(), accumulators.size_bytes());
  }
  GOSSAMER_TRY(stream_.finish());
  for (std::size_t index = 0; index < chunks_.size(); ++index) {
    Chunk& chunk = chunks_[index];
    const double corrections = std::exchange(chunk.unread, 0u);
    if (corrections == 0) continue;
    chunk.squared_norm = values[index] / corrections;
    // By the Cauchy-Schwarz inequality, this is at least the sum of their norms.
    chunk.unapplied_norm += std::sqrt(corrections * values[index]);
  }
  overlapping_unread_ = false;
  if (std::exchange(applied_unread_, false)) corrections_applied();
  return {};
}

void CorrectionNorms::corrections_applied() {
  if (overlapping_unread_) {
    applied_unread_ = true;
    return;
  }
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
