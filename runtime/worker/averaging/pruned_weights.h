// Keeps the weights that are zero on all peers at exactly zero in the final model.
//
// A script that prunes after its optimizer's step does so while an exchange is in flight. The corrections of
// that exchange cancel in the final average, but only up to rounding.
#pragma once

#include <bitset>
#include <memory>
#include <vector>

#include "kernels/buffer.h"
#include "runtime/session/session.h"

namespace gossamer {

class PrunedWeights {
 public:
  // Finds the zeros of `model`, before the last corrections. Keeps at most one bit per weight on the host.
  // `device` is required for vectors in device memory, and null otherwise.
  PrunedWeights(Stream* device, Vector model);

  // Collective. Clears the elements of the members' common `mean` that were zero on all of them. That takes
  // another average, but only if every member has lost a zero.
  Result<> restore(ExchangeSession& session, Vector mean) const;

 private:
  static constexpr std::size_t kPageSize = 4096;  // weights
  using Page = std::bitset<kPageSize>;

  void mark_zero(std::size_t index);
  bool was_zero(std::size_t index) const;
  bool has_lost_zero(Vector mean) const;
  std::vector<float> read_block(Vector vector, std::size_t offset) const;
  Result<> write_block(std::span<const float> values, Vector vector, std::size_t offset) const;
  Result<std::vector<float>> shares_in_use(ExchangeSession& session, Vector mean, std::size_t offset) const;

  Stream* const device_;
  // A page without zeros is null, so that a dense model adds little to the peak memory of the run.
  std::vector<std::unique_ptr<Page>> zeros_;
};

}  // namespace gossamer
