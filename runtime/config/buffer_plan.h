// Decides how the model is split into chunks, and how many buffers their exchange may use.
//
// A peer receives payloads in preallocated buffers, which together should fit into a budget (`buffer_mib`).
// A model that is too large for it is streamed, a few chunks at a time. docs/guides/large-models.md
// describes the budget.
//
//   bucket     consecutive tensors that are exchanged together; the whole model unless overlap is layerwise
//   chunk      the part of a bucket that is encoded, sent and mixed as one unit
//   payload    one encoded chunk
//   mailbox    the receive buffer for one sender, with one slot per payload
//   window     the number of slots in a mailbox, and so of the payloads that a sender may have in flight
//   temporary  an fp32 scratch vector of a mixer
//
// The budget is divided into at least 32 shares, and a chunk in flight takes one. If it waits in fp32, that
// decides its length. If it waits only as payloads, it is longer by their compression ratio.
//
// Construct a BufferPlan, create one mixer for each of its chunks(), and then size the channels with
// limits(). estimate() predicts the memory use without allocating the buffers.
//
// If the model stands for a larger one in a simulation (ExchangeOptions::emulated_model), the plan is that of
// the larger model, scaled down. It has the same chunks and windows, as far as the codec's blocks allow.
//
// The plan depends only on the options, the graph and the layout, so all peers compute the same one. It does
// not change after construction.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "base/layout.h"
#include "base/memory.h"
#include "base/result.h"
#include "gossip/algorithms.h"
#include "runtime/config/options.h"
#include "topologies/topology.h"

namespace gossamer {

struct BufferLimits {
  std::size_t payload_size = 0;   // bytes; see ChannelsSetup::payload_size_max
  std::uint32_t window = 0;       // flow-control window; see ChannelsSetup::window
  std::size_t mailboxes = 0;      // receive pool size; see ChannelsSetup::mailboxes_max
  std::size_t active_chunks = 0;  // chunks in flight; see EngineSetup::max_active_chunks
  std::size_t send_buffers = 0;   // to reserve at start-up
};

// Bytes that the exchange needs on one peer, excluding the model, gradient, optimizer and fabric library.
struct MemoryEstimate {
  std::size_t state = 0;       // algorithm and outer optimizer
  std::size_t snapshots = 0;   // copies that let training continue during an exchange
  std::size_t buffers = 0;     // mailboxes, send buffers and temporaries
  std::size_t host_state = 0;  // state that stays on the host even if the model is on a device

  std::size_t total() const { return state + snapshots + buffers + host_state; }
};

// The size of the receive pool in bytes.
std::size_t buffer_budget(const ExchangeOptions& options, std::size_t model_bytes);

// The bytes that must be in flight to fill a link, for NetworkFacts::bandwidth_delay. `bandwidth` is in bytes
// per second. If it is unknown (0) or unlimited, 10 Gbit/s take its place. An explicit `buffer_mib` does not
// grow, so the function then returns options.network.bandwidth_delay unchanged.
double bandwidth_delay(const ExchangeOptions& options, Duration round_trip, double bandwidth = 0);

// The factor, from 1 to 4, by which the windows and the pool grow to cover NetworkFacts::bandwidth_delay. The
// chunks, and so the results, stay the same.
std::size_t window_scale(const ExchangeOptions& options, std::size_t model_bytes);

// The bytes up to which one mailbox grows if a program sends values that are larger than its model; see
// ChannelsSetup::mailbox_size_max. Beyond that, the bandwidth limits a transfer, and not the window.
std::size_t mailbox_size_max(const ExchangeOptions& options);

class BufferPlan {
 public:
  // `options` and `topology` must outlive the plan.
  BufferPlan(const ExchangeOptions& options, const Topology& topology, const Layout& model);

  // The chunks of one of the buckets of split_into_buckets(), with offsets relative to the bucket.
  const std::vector<Bucket>& chunks(std::size_t bucket) const { return chunks_[bucket]; }
  std::size_t chunk_count() const { return chunk_count_; }
  // The bytes that carry all chunks to one neighbour. Errors: those of compose_codec().
  Result<std::size_t> encoded_bytes() const;
  // Computes the chunks again, after the number of gossip fragments in the options has been raised.
  void split_model(const Layout& model);
  // The size in bytes of the largest payload after any such change, or 0 if the run does not support one.
  std::size_t largest_fragment_payload(const Layout& model, const Compressor& codec) const;

  // `payload_bytes` is the largest payload capacity of any mixer. See SessionEnv::min_window_bytes.
  BufferLimits limits(std::size_t payload_bytes, std::size_t min_window_bytes = 0) const;
  // The limits for the payloads that the algorithm declares, if no mixers exist. Errors: those of
  // compose_codec().
  Result<BufferLimits> expected_limits() const;
  // The bytes of the largest of those payloads.
  Result<std::size_t> largest_payload() const;

  // Estimates the memory use of `rank`, by default the peer with the most senders. Fails if the algorithm or
  // codec is invalid.
  Result<MemoryEstimate> estimate(std::optional<PeerId> rank = {}) const;
  // The bytes that the algorithm of a run with fixed membership adds to the checkpoints of `rank`, once the
  // exact start has ended. Counts only what is certain to be saved. Errors: as for estimate().
  Result<std::size_t> saved_bytes(PeerId rank) const;

  // Whether the engine mixes the published vector in place; see EngineSetup::trainer_waits.
  bool in_place() const;
  // Whether the model is split into a few large chunks instead of many small ones. This suits a mixer that
  // reads the model, or the engine's copy of it, and keeps only compressed payloads; see
  // EngineSetup::lends_snapshots.
  bool has_large_chunks() const { return large_chunks_.has_value(); }
  // Whether the pools are filled at start-up. For a small host model that would only waste descriptors.
  bool preallocates(MemoryKind memory) const {
    return topology_.peer_count() > 1 && (memory != MemoryKind::host || model_bytes_ > budget_);
  }
  // Whether the hops of every round cover the whole schedule, so that all rounds have the same edges.
  bool has_static_rounds() const;
  // The number of mailboxes that `rank` uses.
  std::size_t mailboxes(const BufferLimits& limits, PeerId rank) const;
  // The sizes, in elements, of the temporaries that the mixers hold at the same time.
  std::vector<std::size_t> temporaries() const;

 private:
  struct LargeChunks {
    std::size_t held_payloads = 0;  // the most that one chunk holds during a round
    bool repeats_edges = false;     // consecutive hops receive from the same neighbour
  };

  std::optional<LargeChunks> plan_large_chunks(std::size_t sampled_ranks) const;
  bool holds_only_payloads(const Layout& model) const;
  std::size_t snapshot_bytes() const;
  std::size_t chunk_growth() const;
  std::size_t average_budget(std::size_t scale) const;
  void widen_for_averages(BufferLimits& limits) const;
  void widen_for_fragments(BufferLimits& limits) const;
  static void widen_for_messages(BufferLimits& limits);
  std::size_t count_senders(PeerId rank) const;
  std::size_t mailboxes_needed() const;
  BufferLimits large_chunk_limits(std::size_t payload_bytes, std::size_t scale) const;
  BufferLimits round_limits(std::size_t payload_bytes, std::size_t scale) const;
  std::size_t average_window(std::size_t scale) const;
  std::size_t payload_size(const Algorithm& algorithm, const Compressor& codec) const;
  bool mixes_in_one_pass(const Compressor& codec) const;
  BufferLimits emulated_limits(std::size_t payload_bytes, std::size_t min_window_bytes) const;
  std::size_t chunk_length(std::size_t bucket_size) const;
  std::vector<Bucket> split(const Layout& bucket, std::size_t fragments) const;

  const ExchangeOptions& options_;
  const Topology& topology_;
  std::size_t model_bytes_;
  std::size_t budget_;  // bytes
  TrafficPlan traffic_;
  bool direct_;             // all rounds are a DirectAllReduce
  bool only_averages_;      // all rounds are a ring or halving-doubling all-reduce
  bool uses_ring_ = false;  // some rounds are a ring all-reduce
  bool only_ring_ = false;  // all rounds are a ring all-reduce
  bool asynchronous_ = false;
  bool senders_vary_ = false;   // the set of senders changes from round to round
  bool streams_ = false;        // buckets may be split, and windows may be shorter than a round
  bool only_payloads_ = false;  // neither the mixers nor the engine keep a chunk in flight in fp32
  PeerId busiest_ = 0;          // the sampled peer with the most senders
  std::uint32_t partners_ = 0;  // the senders of a halving-doubling all-reduce, which senders_ omits
  std::size_t senders_ = 1;     // number of peers that send to busiest_ concurrently
  std::optional<LargeChunks> large_chunks_;
  std::vector<std::vector<Bucket>> chunks_;
  std::size_t chunk_count_ = 0;
  std::size_t largest_chunk_ = 0;  // elements

  std::shared_ptr<const BufferPlan> emulated_;  // the plan of the emulated model, if there is one
  double emulated_scale_ = 1;
  std::size_t emulated_payload_ = 0;  // bytes of its largest payload
};

}  // namespace gossamer
