// Averages a short vector over all peers in the background. The Python package passes samples of its
// gradients, and so learns how much smaller the mean gradient is than a peer's (_optim/mean_norm.py).
//
// Call offer() in the same steps on all peers, and take_results() at any time. This class does no I/O; an
// AsyncAllReduce sums its messages (reducible.h). Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "gossip/update/reducible.h"

namespace gossamer {

namespace stored {
class SampleMeansState;
}

class SampleMeans final : public Reducible {
 public:
  // The outcome of one offer. The values have the precision of bfloat16.
  struct Outcome {
    std::vector<float> own;
    std::vector<float> mean;  // as long as `own`; finished peers count as zeros, as under DDP's join()
    std::size_t peers = 0;
  };

  // Replaces an offer that has not been published yet. Values that are not finite count as zeros.
  void offer(std::span<const float> values);
  // Removes the outcomes that have arrived, oldest first. An offer has none if a peer that was still training
  // has made no offer of the same length.
  std::vector<Outcome> take_results();

  // See Reducible.
  void publish(std::uint64_t step, bool aligned) override;
  const PendingMessages& pending() const override { return pending_; }
  // Returns the sum of two messages. An empty or malformed one is neutral.
  static std::string add(std::string_view first, std::string_view second);
  void complete(std::string_view others, std::size_t training, std::size_t peers) override;
  void abandon() override { pending_.erase(pending_.begin()); }

  void save(stored::SampleMeansState& to) const;
  static SampleMeans load(const stored::SampleMeansState& from);

 private:
  // The encoded messages from which an Outcome follows.
  struct Arrival {
    std::string own;
    std::string sum;
    std::size_t peers = 0;
  };

  std::string offered_;
  PendingMessages pending_;
  std::vector<Arrival> arrivals_;
};

}  // namespace gossamer
