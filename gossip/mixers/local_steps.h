// Accumulates the local displacement sum(eta g) and sum(eta) over the steps between two rounds, for
// algorithms whose momentum follows the mixed model.
#pragma once

#include <span>
#include <utility>

#include "gossip/mixers/mixers.h"
#include "kernels/vector.h"

namespace gossamer {

class LocalSteps {
 public:
  explicit LocalSteps(const MixerSetup& setup)
      : setup_(setup),
        next_(setup.stream, setup.layout->size()),
        moved_(setup.stream, setup.layout->size()) {}

  void add(Stream& stream, double rate, std::span<const float> gradient) {
    axpy(stream, static_cast<float>(rate), gradient, next_.span());
    next_rates_ += rate;
  }
  // Starts a round. Later steps count towards the next one.
  void begin(Stream& stream) {
    std::swap(next_, moved_);
    clear(stream, next_.span());
    rates_ = std::exchange(next_rates_, 0);
  }

  // Sums over the steps that preceded the current round.
  std::span<const float> moved() const { return moved_.span(); }
  double rates() const { return rates_; }

  void save(Writer& writer) const {
    save_vector(setup_, writer, next_);
    writer.put(next_rates_);
  }
  void load(Reader& reader) {
    load_vector(setup_, reader, next_);
    next_rates_ = reader.get<double>();
  }

 private:
  MixerSetup setup_;
  Buffer<float> next_, moved_;
  double next_rates_ = 0, rates_ = 0;
};

}  // namespace gossamer
