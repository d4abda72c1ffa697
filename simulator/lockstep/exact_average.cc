#include "simulator/lockstep/exact_average.h"

#include <numeric>
#include <vector>

#include "gossip/collectives/gradient_format.h"
#include "gossip/collectives/pipelined_all_reduce.h"
#include "gossip/view.h"
#include "kernels/buffer.h"
#include "kernels/vector.h"

namespace gossamer::sim {
namespace {

// Each peer's gradient holds the partial sums that it would send.
class PartialSums {
 public:
  PartialSums(Stream& stream, const ExchangeOptions& options, std::span<const std::span<float>> gradients)
      : stream_(stream), gradients_(gradients), size_(gradients.front().size()) {
    if (options.exact_dtype != "bf16") return;
    const std::uint64_t all[] = {0, size_};
    format_ = *GradientFormat::from_bf16_bounds(all, size_);
    payload_ = Buffer<std::byte>(&stream, format_.payload_size(size_));
  }

  void reduce_on_ring() {
    const std::size_t peers = gradients_.size();
    const std::size_t segments = PipelinedAllReduce::count_blocks(size_, peers) * peers;
    for (std::size_t segment = 0; segment < segments; ++segment) {
      begin_ = size_ * segment / segments;
      count_ = size_ * (segment + 1) / segments - begin_;
      if (count_ == 0) continue;
      std::size_t previous = segment % peers;
      add(previous, {}, /*divides=*/false);
      for (std::size_t hop = 1; hop < peers; ++hop) {
        const std::size_t peer = (segment + hop) % peers;
        add(peer, {&previous, 1}, /*divides=*/hop + 1 == peers);
        previous = peer;
      }
      distribute(previous);
    }
  }

  void reduce_on_tree() {
    std::vector<PeerId> ranks(gradients_.size());
    std::iota(ranks.begin(), ranks.end(), PeerId{0});
    const std::vector<std::size_t> parents = spanning_tree({}, ranks, /*fanout=*/2).value();
    std::vector<std::vector<std::size_t>> children(ranks.size());
    for (std::size_t peer = 1; peer < ranks.size(); ++peer) children[parents[peer]].push_back(peer);
    begin_ = 0;
    count_ = size_;
    for (std::size_t peer = ranks.size(); peer-- > 0;) add(peer, children[peer], /*divides=*/peer == 0);
    distribute(0);
  }

 private:
  std::span<float> slice(std::size_t peer) const { return gradients_[peer].subspan(begin_, count_); }

  void add(std::size_t peer, std::span<const std::size_t> sources, bool divides) {
    const float weight = divides ? 1 / static_cast<float>(gradients_.size()) : 1;
    std::vector<WeightedVector> terms = {{weight, slice(peer)}};
    for (const std::size_t source : sources) terms.push_back({weight, slice(source)});
    weighted_sum(stream_, terms, slice(peer));
    if (format_.is_fp32()) return;
    const GradientFormat format = format_.slice(begin_, count_);
    format.encode(stream_, slice(peer), payload_.span().data());
    format.decode(stream_, payload_.span().data(), slice(peer));
  }

  void distribute(std::size_t owner) {
    for (std::size_t peer = 0; peer < gradients_.size(); ++peer)
      if (peer != owner) copy(stream_, slice(owner), slice(peer));
  }

  Stream& stream_;
  const std::span<const std::span<float>> gradients_;
  const std::size_t size_;
  GradientFormat format_;
  Buffer<std::byte> payload_;
  // The current slice, in elements.
  std::size_t begin_ = 0;
  std::size_t count_ = 0;
};

}  // namespace

void average_gradients(Stream& stream, const ExchangeOptions& options,
                       std::span<const std::span<float>> gradients) {
  PartialSums sums(stream, options, gradients);
  if (reduces_on_ring(gradients.size(), options.network.shares_hosts))
    sums.reduce_on_ring();
  else
    sums.reduce_on_tree();
}

}  // namespace gossamer::sim
