#include "runtime/config/buffer_plan.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <limits>
#include <numeric>

#include "gossip/algorithms.h"
#include "gossip/collectives/direct_all_reduce.h"
#include "gossip/collectives/pipelined_all_reduce.h"
#include "gossip/snapshot_store.h"
#include "runtime/config/composition.h"
#include "runtime/config/presets.h"
#include "topologies/topology_spec.h"

namespace gossamer {
namespace {

constexpr std::size_t kBytesPerMib = std::size_t{1} << 20;
constexpr std::size_t kUnlimited = std::numeric_limits<std::size_t>::max();
constexpr std::size_t kMinSlots = 32;             // the budget holds at least this many fp32 chunks
constexpr std::size_t kMinChunkBytes = 64 << 10;  // per-message costs dominate below this size
constexpr std::size_t kMaxChunks = 1 << 16;
constexpr std::size_t kMaxWindow = 64;
constexpr std::size_t kSampledRanks = 64;
constexpr std::size_t kSampledRounds = 8;
// Bounds the buffers of large chunks if the network's latency is low. Fewer chunks in flight then cost a few
// more round trips, which are cheap.
constexpr std::size_t kLargeChunkBufferBytes = 384 * kBytesPerMib;
// With more exchanges per round than the default has, their payloads would take too much memory.
constexpr std::size_t kMaxDelayedExchanges = 4;
constexpr std::size_t kMaxBlockingExchanges = 16;

// With three large chunks, one can be encoded while another is copied to the host and a third is sent. More
// chunks only add kernel launches, but a very large model needs them to stay within kLargeChunkBufferBytes.
std::size_t count_large_chunks(std::size_t size) {
  constexpr std::size_t kMinSize = 1 << 20;
  constexpr std::size_t kUsualLargeChunks = 3;
  constexpr std::size_t kLargeSize = 1 << 26;
  constexpr std::size_t kMaxLargeChunks = 16;
  return std::clamp<std::size_t>(size / kMinSize, 1,
                                 std::clamp(size / kLargeSize, kUsualLargeChunks, kMaxLargeChunks));
}

// Whether splitting a bucket leaves the algorithm's results unchanged.
bool can_stream(const ExchangeOptions& options, const Algorithm& algorithm) {
  // With backup workers, a late model must be dropped as a whole, and stragglers must buffer entire rounds.
  if (options.synchronization.backup_workers > 0) return false;
  if (options.overlap == Overlap::layerwise && options.bucket_mib == 0) return false;
  return !algorithm.needs_full_vector && !algorithm.needs_full_tensors;
}

// Whether compose_mixer() adds to the algorithm, so that its TrafficPlan does not cover all temporaries.
bool wraps_mixer(const ExchangeOptions& options) {
  return options.outer.active() || options.synchronization.average_every > 0 || options.ratio_warmup > 0;
}

// Most algorithms for lossy codecs keep what they have sent in their state.
bool keeps_own_payload(const ExchangeOptions& options, const Algorithm& algorithm,
                       const TrafficPlan& traffic) {
  return traffic.keeps_own_payload || (!algorithm.lossy_codecs && options.compression.codec != CodecId::none);
}

// The number of temporaries that a chunk holds while it waits for its neighbours: its own payload, and the
// partly mixed values between hops.
std::size_t temporaries_per_chunk(const ExchangeOptions& options, const TrafficPlan& traffic) {
  const Algorithm* const algorithm = find_algorithm(options.algorithm);
  if (!algorithm || algorithm->asynchronous || algorithm->exchanges == Exchanges::gradient ||
      algorithm->own_outer_optimizer || options.synchronization.average_every > 0)
    return 1;
  std::size_t temporaries = 0;
  if (keeps_own_payload(options, *algorithm, traffic)) ++temporaries;
  if (traffic.hops > 1) ++temporaries;
  return temporaries;
}

// Returns the first position from `from` on that splits neither a block of the codec nor one of the state.
std::size_t next_chunk_boundary(const ExchangeOptions& options, const Layout& layout, std::size_t from) {
  const Algorithm& algorithm = *find_algorithm(options.algorithm);
  for (;;) {
    const std::size_t end = next_split_point(options.compression, layout, from);
    if (!algorithm.reads_segments) return end;
    from = next_split_point(algorithm.preset.compression, layout, end);
    if (from == end) return end;
  }
}

// Returns the first multiple of `length` after `position`, rounded up. Scaled-down chunks are so short that
// their number would change if each began to count where the rounding of the previous one has ended.
std::size_t next_multiple(double length, std::size_t position) {
  constexpr double kRoundingError = 1e-6;
  const double index = std::floor(static_cast<double>(position) / length + kRoundingError);
  return std::max(static_cast<std::size_t>(std::ceil((index + 1) * length)), position + 1);
}

// The engine holds an fp32 copy of each bf16 chunk in flight.
bool has_bf16(const std::vector<std::vector<Bucket>>& chunks) {
  for (const std::vector<Bucket>& bucket : chunks)
    for (const Bucket& chunk : bucket)
      if (std::ranges::any_of(chunk.layout.tensors(), &Tensor::bf16)) return true;
  return false;
}

}  // namespace

std::size_t buffer_budget(const ExchangeOptions& options, std::size_t model_bytes) {
  if (options.buffer_mib > 0) return static_cast<std::size_t>(options.buffer_mib * kBytesPerMib);
  return std::clamp(model_bytes / 4, 16 * kBytesPerMib, 256 * kBytesPerMib);
}

double bandwidth_delay(const ExchangeOptions& options, Duration round_trip, double bandwidth) {
  constexpr double kAssumedBandwidth = 1.25e9;
  if (options.buffer_mib > 0) return options.network.bandwidth_delay;
  if (bandwidth == 0 || std::isinf(bandwidth)) bandwidth = kAssumedBandwidth;
  return bandwidth * seconds(round_trip);
}

std::size_t window_scale(const ExchangeOptions& options, std::size_t model_bytes) {
  constexpr double kMaxScale = 4;
  // D-PSGD with 8-bit models and two hops has 8 chunks in flight, with one byte per element.
  const double in_flight = std::max(static_cast<double>(buffer_budget(options, model_bytes)) / 16, 1.0);
  return static_cast<std::size_t>(
      std::clamp(std::ceil(options.network.bandwidth_delay / in_flight), 1.0, kMaxScale));
}

std::size_t mailbox_size_max(const ExchangeOptions& options) {
  // As in a round, one sender gets at most a quarter of an explicit budget.
  if (options.buffer_mib > 0) return buffer_budget(options, 0) / 4;
  // A slot is free a round trip after its last byte has left, so each of two slots must last that long.
  const double wanted = 2 * options.network.bandwidth_delay;
  return static_cast<std::size_t>(std::clamp<double>(wanted, 16 * kBytesPerMib, 256 * kBytesPerMib));
}

BufferPlan::BufferPlan(const ExchangeOptions& options, const Topology& topology, const Layout& model)
    : options_(options),
      topology_(topology),
      model_bytes_(model.size() * sizeof(float)),
      budget_(buffer_budget(options, model_bytes_)),
      traffic_(traffic(options, topology)),
      direct_(traffic_.pattern == TrafficPlan::Pattern::direct),
      only_averages_(traffic_.pattern == TrafficPlan::Pattern::ring ||
                     traffic_.pattern == TrafficPlan::Pattern::hypercube ||
                     options.synchronization.average_every == 1) {
  if (only_averages_ || options.synchronization.average_every > 0) {
    const std::size_t peers = topology.peer_count();
    uses_ring_ = averages_on_ring(options, peers) && traffic_.pattern != TrafficPlan::Pattern::hypercube;
    if (!uses_ring_) partners_ = static_cast<std::uint32_t>(std::bit_width(peers - 1));
  }
  only_ring_ = only_averages_ && uses_ring_;
  if (const Algorithm* const algorithm = find_algorithm(options.algorithm)) {
    asynchronous_ = algorithm->asynchronous;
    senders_vary_ =
        !has_static_rounds() && algorithm->exchanges == Exchanges::model && !asynchronous_ && !only_averages_;
    streams_ = can_stream(options, *algorithm);
  }
  // Every peer computes the plan, so large graphs are sampled. For a tiny model the degree is irrelevant.
  const std::size_t peers = topology.peer_count();
  const bool is_tiny = 2 * peers * model_bytes_ <= budget_;
  const std::size_t ranks = is_tiny ? 1 : std::min(peers, kSampledRanks);
  for (std::size_t i = 0; i < ranks; ++i) {
    const auto rank = static_cast<PeerId>(i * peers / ranks);
    if (const std::size_t senders = count_senders(rank); senders > senders_) {
      senders_ = senders;
      busiest_ = rank;
    }
  }
  large_chunks_ = plan_large_chunks(ranks);
  only_payloads_ = holds_only_payloads(model);
  emulated_scale_ = emulated_scale(options, model);
  if (emulated_scale_ != 1) {
    emulated_ = std::make_shared<const BufferPlan>(options, topology, *options.emulated_model);
    if (const auto codec = compose_codec(options))
      emulated_payload_ = emulated_->payload_size(*find_algorithm(options.algorithm), **codec);
  }
  split_model(model);
}

bool BufferPlan::holds_only_payloads(const Layout& model) const {
  if (!traffic_.holds_only_payloads || wraps_mixer(options_)) return false;
  if (find_algorithm(options_.algorithm)->own_outer_optimizer) return false;
  // A synchronous round converts each bf16 chunk in flight to fp32.
  return asynchronous_ || std::ranges::none_of(model.tensors(), &Tensor::bf16);
}

// The factor by which a chunk may be longer than one that waits in fp32. The one chunk that is being mixed
// still needs fp32 temporaries, which limits the factor.
std::size_t BufferPlan::chunk_growth() const {
  constexpr double kMaxGrowth = 8;
  if (!only_payloads_) return 1;
  const auto codec = compose_codec(options_);
  if (!codec) return 1;
  const Layout sample = Layout::flat(1 << 20);
  std::size_t bytes = (*codec)->capacity(sample);
  if (keeps_own_payload(options_, *find_algorithm(options_.algorithm), traffic_)) bytes *= 2;
  const double ratio = static_cast<double>(sample.size() * sizeof(float)) / static_cast<double>(bytes);
  return static_cast<std::size_t>(std::clamp(std::round(ratio), 1.0, kMaxGrowth));
}

std::size_t BufferPlan::largest_fragment_payload(const Layout& model, const Compressor& codec) const {
  const bool may_split_again = options_.algorithm == kDefaultAlgorithm || options_.open.fragments;
  if (!may_split_again || !supports_gossip_fragments(options_)) return 0;
  // More fragments mean shorter chunks, but one of them may contain more small tensors, and so more scales.
  std::size_t largest = 0;
  for (std::size_t fragments = std::max(options_.synchronization.fragments, 2u);
       fragments <= FragmentSchedule::kMaxGradualCount; fragments *= 2) {
    for (const Bucket& chunk : split(model, fragments))
      largest = std::max(largest, codec.capacity(chunk.layout));
  }
  return largest + sizeof(std::uint64_t);  // a mixer may append a number to the codec's payload
}

void BufferPlan::split_model(const Layout& model) {
  chunks_.clear();
  chunk_count_ = 0;
  largest_chunk_ = 0;
  const std::size_t fragments =
      options_.fragment_history ? options_.fragment_history->limit : options_.synchronization.fragments;
  for (const Bucket& bucket : split_into_buckets(options_, model))
    chunk_count_ += chunks_.emplace_back(split(bucket.layout, fragments)).size();
  for (const std::vector<Bucket>& bucket : chunks_)
    for (const Bucket& chunk : bucket) largest_chunk_ = std::max(largest_chunk_, chunk.layout.size());
}

// An explicit `buffer_mib` asks for bounded buffers, whereas those of large chunks grow with the model.
std::optional<BufferPlan::LargeChunks> BufferPlan::plan_large_chunks(std::size_t sampled_ranks) const {
  const std::size_t peers = topology_.peer_count();
  const bool wholly_delayed = options_.overlap == Overlap::delayed && options_.mixing.blocking_hops == 0 &&
                              max_open_rounds(options_) == 1;
  const bool blocks = waits_for_tuned_hops(options_);
  if (!traffic_.borrows_snapshot || !streams_ || !(wholly_delayed || blocks) || wraps_mixer(options_) ||
      options_.buffer_mib > 0 || peers == 1)
    return std::nullopt;
  LargeChunks large_chunks;
  std::size_t degree = 1;
  for (std::size_t i = 0; i < sampled_ranks; ++i) {
    std::vector<Edge> previous;
    for (Round hop = 0; hop <= std::min<Round>(topology_.period(), kSampledRounds); ++hop) {
      std::vector<Edge> edges = topology_.at(hop, static_cast<PeerId>(i * peers / sampled_ranks)).in;
      degree = std::max(degree, edges.size());
      if (degree * traffic_.hops > (blocks ? kMaxBlockingExchanges : kMaxDelayedExchanges))
        return std::nullopt;
      for (const Edge& edge : edges)
        if (std::ranges::count(previous, edge.peer, &Edge::peer) > 0) large_chunks.repeats_edges = true;
      previous = std::move(edges);
    }
  }
  // Each hop holds a sent and a received payload per neighbour, but the last hop reads from the mailboxes.
  large_chunks.held_payloads = degree * (2 * traffic_.hops - 1);
  return large_chunks;
}

bool BufferPlan::has_static_rounds() const {
  return topology_.period() > 0 && traffic_.hops % topology_.period() == 0;
}

std::size_t BufferPlan::count_senders(PeerId rank) const {
  const std::size_t others = topology_.peer_count() - 1;
  if (only_averages_) return uses_ring_ ? 1 : 0;
  if (direct_ || traffic_.pattern == TrafficPlan::Pattern::all_gather) return others;
  if (asynchronous_ || (has_static_rounds() && topology_.period() > 1))
    return potential_neighbours(topology_, rank).size();
  std::size_t senders = 0;
  const Round rounds = senders_vary_ ? kSampledRounds : 1;
  for (Round round = 0; round < rounds; ++round)
    senders = std::max(senders, topology_.at(round, rank).in.size());
  return senders;
}

// Time-varying graphs need mailboxes for the open rounds, the next round, and two rounds that are being
// revoked.
std::size_t BufferPlan::mailboxes_needed() const {
  if (!senders_vary_) return senders_;
  return std::min(senders_ * traffic_.hops * (max_open_rounds(options_) + 3), topology_.peer_count() - 1);
}

// Returns the elements per chunk, before chunks are aligned with fragments, slices and the codec's blocks.
std::size_t BufferPlan::chunk_length(std::size_t bucket_size) const {
  if (large_chunks_) {
    const std::size_t count = count_large_chunks(bucket_size);
    return (bucket_size + count - 1) / count;
  }
  const std::size_t peers = topology_.peer_count();
  std::size_t slots = kMinSlots;
  if (!direct_) slots = std::max(slots, 2 * mailboxes_needed());
  if (uses_ring_) slots = std::max(slots, 4 * peers);
  const std::size_t bytes = std::max({budget_ / slots, std::min(budget_ / kMinSlots, kMinChunkBytes),
                                      model_bytes_ / kMaxChunks, sizeof(float)});
  return bytes / sizeof(float) * chunk_growth();
}

std::vector<Bucket> BufferPlan::split(const Layout& bucket, std::size_t fragments) const {
  const std::size_t peers = topology_.peer_count();
  const std::size_t size = bucket.size();
  // These lengths count the elements of the emulated model, if there is one.
  const auto full_size = static_cast<std::size_t>(std::llround(static_cast<double>(size) * emulated_scale_));
  const std::size_t target = emulated_ ? emulated_->chunk_length(full_size) : chunk_length(size);
  const std::size_t largest_unsplit = only_ring_ ? target * peers : target;
  if (!streams_ || (fragments == 1 && full_size <= largest_unsplit)) return {{0, bucket}};

  // A chunk that spanned two slices of a ring all-reduce would make the windows of their owners wait for each
  // other, so slices are split separately.
  const std::size_t slices = uses_ring_ ? peers : 1;
  std::vector<Bucket> chunks;
  std::size_t begin = 0;
  for (std::size_t slice = 1; slice <= slices; ++slice) {
    const std::size_t slice_end = size * slice / slices;
    while (begin < slice_end) {
      const std::size_t fragment = begin * fragments / size;
      const std::size_t fragment_end = ((fragment + 1) * size + fragments - 1) / fragments;
      std::size_t end = begin + target;
      if (emulated_) {
        const std::size_t origin =
            std::max(size * (slice - 1) / slices, (fragment * size + fragments - 1) / fragments);
        end = origin + next_multiple(static_cast<double>(target) / emulated_scale_, begin - origin);
      }
      end = std::min({end, slice_end, fragment_end});
      // The ring encodes each slice separately, so it does not follow the codec's blocks.
      if (!only_ring_) end = next_chunk_boundary(options_, bucket, end);
      if (end > slice_end) return {{0, bucket}};
      chunks.push_back({begin, bucket.slice(begin, end - begin)});
      begin = end;
    }
  }
  return chunks;
}

BufferLimits BufferPlan::large_chunk_limits(std::size_t payload_bytes, std::size_t scale) const {
  constexpr std::size_t kSendBuffers = 2;
  // A slot becomes free only two hops later, so a neighbour in consecutive hops needs a second one.
  const std::size_t slots = large_chunks_->repeats_edges ? 2 : 1;
  const std::size_t payloads = large_chunks_->held_payloads + slots * (mailboxes_needed() + kSendBuffers);
  const std::size_t fit = std::max<std::size_t>(kLargeChunkBufferBytes / (payloads * payload_bytes + 1), 2);
  const std::size_t active = scale > 1 ? chunk_count_ : std::min(chunk_count_, fit);
  return {.window = static_cast<std::uint32_t>(std::max<std::size_t>(slots * active, 2)),
          .mailboxes = kUnlimited,
          .active_chunks = active};
}

// Returns the window and the chunks in flight that the rounds need.
BufferLimits BufferPlan::round_limits(std::size_t payload_bytes, std::size_t scale) const {
  if (large_chunks_) return large_chunk_limits(payload_bytes, scale);
  const std::size_t fp32_slots = scale * kMinSlots;
  const std::size_t slots = scale * budget_ / std::max<std::size_t>(payload_bytes, 1);

  // With room for the current and the next round, and for a straggler's lag, a sender never waits for credit.
  const std::size_t per_round = max_concurrent_exchanges(options_, chunk_count_);
  std::size_t window = std::min((2 + max_lag(options_)) * per_round, kMaxWindow);
  BufferLimits limits{.mailboxes = kUnlimited, .active_chunks = kUnlimited};
  if (streams_ && direct_) {
    // A chunk takes two payloads from every sender. Mailboxes and send buffers each get a third of the
    // budget.
    window =
        std::clamp<std::size_t>(slots / (3 * senders_), 2, std::min({2 * window, fp32_slots, kMaxWindow}));
    limits.active_chunks = window / 2;
  } else if (streams_) {
    // One sender gets at most a quarter of the budget, because its send buffers mirror the window. So do
    // the fp32 copies of bf16 chunks, except on a ring, where fewer chunks are active.
    const std::size_t shares = has_bf16(chunks_) && !only_payloads_ && !uses_ring_ ? 5 : 4;
    window = std::clamp<std::size_t>(slots / std::max(mailboxes_needed() + partners_, shares), 2, window);
    if (window < 2 * per_round) limits.active_chunks = window;
    // Each active chunk circles the ring twice, and all of them can pile up at one slow peer.
    if (uses_ring_)
      limits.active_chunks =
          std::min(limits.active_chunks, std::max<std::size_t>(slots / (2 * topology_.peer_count()), 2));
  }
  // Temporaries are fp32, so compressed payloads would admit more chunks than fit into the budget.
  const bool is_split = chunk_count_ > chunks_.size();
  std::size_t held = temporaries_per_chunk(options_, traffic_);
  if (has_bf16(chunks_) && !only_payloads_) ++held;
  if (held > 0 && model_bytes_ > budget_ && is_split) {
    // A chunk's send buffers count as one more temporary.
    std::size_t fit = fp32_slots * 3 / 4 / (held + 1);
    if (uses_ring_) fit = fp32_slots / (2 * topology_.peer_count() * held);
    limits.active_chunks = std::min(limits.active_chunks, std::max<std::size_t>(fit, 2));
    if (!uses_ring_ && !direct_) window = std::min(window, fit);
  }
  limits.window = static_cast<std::uint32_t>(window);
  return limits;
}

// Returns the bytes that an exact average may have in flight. It uses the same mailboxes as the rounds.
std::size_t BufferPlan::average_budget(std::size_t scale) const {
  // A direct all-reduce also has a window of send buffers for each peer, and holds more temporaries.
  const std::size_t shares = direct_ ? 6 * senders_ : mailboxes_needed() + partners_;
  // Averages are rare, so they get as large a share as uncompressed rounds only if the link needs it.
  const std::size_t least = scale * budget_ / std::max<std::size_t>(shares, 8);
  const std::size_t most = scale * budget_ / std::max<std::size_t>(shares, 4);
  return std::clamp(static_cast<std::size_t>(options_.network.bandwidth_delay), least, most);
}

std::size_t BufferPlan::average_window(std::size_t scale) const {
  return std::min(average_budget(scale), model_bytes_ / 4);
}

// If the budget allows it, enlarges the mailboxes so that the ring all-reduce of the exact start never waits
// for a free slot.
void BufferPlan::widen_for_averages(BufferLimits& limits) const {
  const std::size_t peers = topology_.peer_count();
  const std::size_t scale = window_scale(options_, model_bytes_);
  const auto ring = PipelinedAllReduce::ring_window(model_bytes_ / sizeof(float), peers);
  const std::size_t slots = std::max<std::size_t>(limits.window, ring.slots);
  const std::size_t slot = std::max(limits.payload_size, ring.slot_bytes);
  if (options_.synchronization.exact_steps > 0 && reduces_on_ring(peers, options_.network.shares_hosts) &&
      slots * slot <= average_budget(scale)) {
    limits.window = static_cast<std::uint32_t>(slots);
    limits.payload_size = slot;
  } else if (large_chunks_) {
    // A ring sends each segment in slices, of which the last would leave a slot of another size half empty.
    std::size_t slice = limits.payload_size;
    if (const std::size_t slices = ring.slot_bytes / slice; slices > 0) slice = ring.slot_bytes / slices;
    limits.window = static_cast<std::uint32_t>(
        std::clamp<std::size_t>(average_window(scale) / slice, limits.window, kMaxWindow));
  }
}

// A plan may later cut the model into more chunks, which should not wait for each other's round trips. The
// slots keep their size, so their number grows only as far as the budget of an average allows.
void BufferPlan::widen_for_fragments(BufferLimits& limits) const {
  // If the whole model may be in flight already, more of its smaller chunks take no more temporaries.
  if (limits.active_chunks < chunk_count_) return;
  const std::size_t slots_per_chunk = large_chunks_ && !large_chunks_->repeats_edges ? 1 : 2;
  const std::size_t wanted = slots_per_chunk * FragmentSchedule::kMaxGradualCount;
  const std::size_t fit = average_budget(window_scale(options_, model_bytes_)) / limits.payload_size;
  limits.window = std::max(limits.window, static_cast<std::uint32_t>(std::min(wanted, fit)));
  if (large_chunks_) limits.active_chunks = std::max(limits.active_chunks, limits.window / slots_per_chunk);
}

// The slots carry the script's own messages, whose header must not take a further slot. Each message takes at
// least one, and several may be sent within a round trip.
void BufferPlan::widen_for_messages(BufferLimits& limits) {
  constexpr std::size_t kHeaderBytes = 16 << 10;
  constexpr std::size_t kMailboxBytes = 512 << 10;
  limits.payload_size += kHeaderBytes;
  limits.window = std::max(limits.window, static_cast<std::uint32_t>(kMailboxBytes / limits.payload_size));
}

// Lets the same share of the model be in flight as the emulated plan does, even if this one has fewer chunks.
BufferLimits BufferPlan::emulated_limits(std::size_t payload_bytes, std::size_t min_window_bytes) const {
  const auto scaled = [](std::size_t value, double factor) {
    return static_cast<std::size_t>(std::llround(static_cast<double>(value) * factor));
  };
  const BufferLimits full = emulated_->limits(emulated_payload_, scaled(min_window_bytes, emulated_scale_));
  BufferLimits limits = full;
  double share = static_cast<double>(chunk_count_) / static_cast<double>(emulated_->chunk_count_);
  if (full.active_chunks != kUnlimited) {
    const std::size_t fewest = std::min<std::size_t>(full.active_chunks, 2);
    limits.active_chunks = std::clamp(scaled(full.active_chunks, share), fewest, full.active_chunks);
    // Each active chunk needs as many slots as before.
    share = static_cast<double>(limits.active_chunks) / static_cast<double>(full.active_chunks);
  }
  limits.window =
      static_cast<std::uint32_t>(std::clamp<std::size_t>(scaled(full.window, share), 2, kMaxWindow));
  // Without streaming, the window has to hold whole rounds.
  if (!streams_) limits.window = std::max(limits.window, round_limits(payload_bytes, 1).window);
  limits.send_buffers = full.send_buffers / full.window * limits.window;
  // Exact averages fill their slots, so their speed depends on the bytes of a window.
  const std::size_t window_bytes = scaled(full.window * full.payload_size, 1 / emulated_scale_);
  limits.payload_size = std::max(payload_bytes, aligned(window_bytes / limits.window + 1));
  return limits;
}

Result<BufferLimits> BufferPlan::expected_limits() const {
  return largest_payload().transform([this](std::size_t bytes) { return limits(bytes); });
}

Result<std::size_t> BufferPlan::largest_payload() const {
  GOSSAMER_TRY_ASSIGN(const auto codec, compose_codec(options_));
  return payload_size(*find_algorithm(options_.algorithm), *codec);
}

Result<std::size_t> BufferPlan::encoded_bytes() const {
  GOSSAMER_TRY_ASSIGN(const auto codec,
                      make_compressor(traffic_.equivalent_codec.value_or(options_.compression)));
  std::size_t bytes = 0;
  for (const std::vector<Bucket>& bucket : chunks_)
    for (const Bucket& chunk : bucket)
      bytes += traffic_.usual_payload ? traffic_.usual_payload(chunk.layout) : codec->capacity(chunk.layout);
  return bytes * find_algorithm(options_.algorithm)->payload_vectors;
}

BufferLimits BufferPlan::limits(std::size_t payload_bytes, std::size_t min_window_bytes) const {
  if (emulated_) return emulated_limits(payload_bytes, min_window_bytes);
  const std::size_t scale = window_scale(options_, model_bytes_);
  BufferLimits limits = round_limits(payload_bytes, scale);
  limits.payload_size = std::max<std::size_t>(payload_bytes, 1);
  widen_for_averages(limits);
  if (options_.open.fragments) widen_for_fragments(limits);
  // Exact averages and broadcasts are not compressed, so the small payloads of a codec must not limit them.
  const std::size_t window = limits.window;
  const std::size_t slot =
      std::max(limits.payload_size, std::min(average_window(scale) / window, largest_chunk_ * sizeof(float)));
  min_window_bytes = std::min(min_window_bytes, budget_ / std::max<std::size_t>(topology_.peer_count(), 4));
  limits.payload_size = std::max(slot, min_window_bytes / window);
  if (is_custom(options_)) widen_for_messages(limits);
  if (senders_vary_)
    limits.mailboxes = std::max(mailboxes_needed() + partners_, scale * budget_ / slot / window);
  const bool is_split = chunk_count_ > chunks_.size();
  std::size_t receivers = 1;  // whose windows are in flight at the same time
  if (direct_)
    receivers = senders_;
  else if (is_split || traffic_.hops > 1)
    receivers = 2;  // one window may still be in flight when the next one fills
  limits.send_buffers = limits.window * receivers;
  return limits;
}

bool BufferPlan::in_place() const {
  if (asynchronous_ || options_.synchronization.mode == Synchronization::stale) return false;
  // The session keeps a private copy of a delayed gradient.
  if (options_.overlap == Overlap::delayed)
    return find_algorithm(options_.algorithm)->exchanges == Exchanges::gradient;
  return options_.overlap != Overlap::layerwise && options_.mixing.order != MixingOrder::combine_then_adapt;
}

std::size_t BufferPlan::mailboxes(const BufferLimits& limits, PeerId rank) const {
  const auto for_first_neighbours = [&] { return first_neighbours(topology_, rank).size() + partners_; };
  if (senders_vary_) return std::min(limits.mailboxes, for_first_neighbours());
  const std::size_t all = count_senders(rank) + partners_;
  // The mailboxes for spare ranks are allocated when those join.
  return topology_.without_spare_ranks() ? std::min(all, for_first_neighbours()) : all;
}

std::size_t BufferPlan::payload_size(const Algorithm& algorithm, const Compressor& codec) const {
  std::size_t payload = 0;
  for (const std::vector<Bucket>& bucket : chunks_)
    for (const Bucket& chunk : bucket) {
      if (direct_) {
        const MixerSetup setup = mixer_setup(options_, 0, topology_, codec, chunk.layout);
        payload = std::max(payload, DirectAllReduce(setup).payload_capacity(!setup.elastic));
        continue;
      }
      const std::size_t slice =
          std::min(chunk.layout.size(), chunk.layout.full_size() / topology_.peer_count());
      if (uses_ring_) payload = std::max(payload, slice * sizeof(float));
      if (partners_ > 0) payload = std::max(payload, chunk.layout.size() * sizeof(float));
      if (!only_averages_)
        payload = std::max(payload, algorithm.payload_vectors * codec.capacity(chunk.layout));
    }
  return payload;
}

bool BufferPlan::mixes_in_one_pass(const Compressor& codec) const {
  const Layout probe = Layout::flat(1);
  const auto mixer = compose_mixer(options_, mixer_setup(options_, 0, topology_, codec, probe));
  return mixer && (*mixer)->traits().mixes_in_one_pass && in_place();
}

std::vector<std::size_t> BufferPlan::temporaries() const {
  const Algorithm* const algorithm = find_algorithm(options_.algorithm);
  const auto codec = compose_codec(options_);
  if (!algorithm || !codec) return {};
  if (large_chunks_) {
    const std::size_t payload = payload_size(*algorithm, **codec);
    return std::vector(std::min(limits(payload).active_chunks, chunk_count_) * large_chunks_->held_payloads,
                       aligned(payload) / sizeof(float));
  }
  std::vector<std::size_t> sizes;
  for (const std::vector<Bucket>& bucket : chunks_)
    for (const Bucket& chunk : bucket) sizes.push_back(chunk.layout.size());
  std::ranges::sort(sizes, std::greater());
  const std::size_t largest = sizes.front();
  // These algorithms keep their temporaries in their state.
  if (algorithm->needs_full_vector || algorithm->needs_full_tensors) return {};
  const bool is_split = chunk_count_ > chunks_.size();
  if (mixes_in_one_pass(**codec) && !keeps_own_payload(options_, *algorithm, traffic_))
    return {is_split ? largest : std::min(largest, ScratchPool::kBlockSize)};

  const std::size_t active = std::min(limits(payload_size(*algorithm, **codec)).active_chunks, sizes.size());
  if (only_payloads_) {
    const std::size_t payload = aligned(payload_size(*algorithm, **codec)) / sizeof(float);
    // An asynchronous peer holds its own requests and its replies, and mixes without a temporary.
    if (asynchronous_) return std::vector(2 * active + 2, payload);
    std::vector<std::size_t> all(traffic_.converts_state ? 3 : 1, largest);
    all.insert(all.end(), active * temporaries_per_chunk(options_, traffic_), payload);
    return all;
  }
  const std::size_t in_flight = uses_ring_ ? active * 2 * topology_.peer_count() : active;
  sizes.resize(std::min(in_flight, sizes.size()));
  // The chunk being mixed needs up to three more. Those of a whole bucket are too large to round up.
  // An asynchronous peer may first need them in any step, when it serves a request during its own.
  const bool rounds_up = is_split || (asynchronous_ && model_bytes_ <= budget_);
  const bool sums_in_flight = algorithm->exchanges == Exchanges::gradient || only_averages_;
  std::size_t for_mixing = 1;
  if (rounds_up || traffic_.converts_state)
    for_mixing = 3;
  else if (direct_)
    for_mixing = 2;
  else if (sums_in_flight)
    for_mixing = 0;
  std::vector<std::size_t> all(for_mixing, largest);
  for (std::size_t i = 0; i < temporaries_per_chunk(options_, traffic_); ++i)
    all.insert(all.end(), sizes.begin(), sizes.end());
  return all;
}

// The size of one copy of the model in the engine.
std::size_t BufferPlan::snapshot_bytes() const {
  std::size_t bytes = 0;
  for (const std::vector<Bucket>& bucket : chunks_)
    for (const Bucket& chunk : bucket)
      for (const Tensor& tensor : chunk.layout.tensors()) {
        const bool stays_bf16 = tensor.bf16 && !asynchronous_;
        const std::size_t element_bytes = stays_bf16 ? 2 : sizeof(float);
        bytes += tensor.count * element_bytes;
      }
  const FragmentSchedule fragments = fragment_schedule(options_);
  return fragments.shares_snapshots() ? bytes / fragments.count : bytes;
}

// Algorithm::state_vectors does not count, because it includes vectors that matter only within a round.
Result<std::size_t> BufferPlan::saved_bytes(PeerId rank) const {
  const Algorithm* const algorithm = find_algorithm(options_.algorithm);
  if (!algorithm) return fail(Errc::not_found, "unknown algorithm '" + options_.algorithm + "'");
  if (topology_.peer_count() == 1) return 0;
  GOSSAMER_TRY_ASSIGN(const auto codec, compose_codec(options_));
  double vectors = 0;
  // A graph that does not repeat may never use most of its edges.
  if (algorithm->graph_state_vectors && topology_.period() > 0)
    vectors +=
        algorithm->graph_state_vectors(mixer_setup(options_, rank, topology_, *codec, chunks_[0][0].layout));
  if (algorithm->own_outer_optimizer || options_.outer.active())
    vectors += options_.outer.momentum != 0 ? 2 : 1;
  // If every step exchanges the whole model, a delayed result is always waiting to be applied.
  const bool has_result = options_.overlap == Overlap::delayed &&
                          options_.synchronization.mode == Synchronization::sync &&
                          options_.synchronization.local_steps == 1 && fragment_schedule(options_).count == 1;
  return static_cast<std::size_t>(vectors * static_cast<double>(model_bytes_)) +
         (has_result ? snapshot_bytes() : 0);
}

Result<MemoryEstimate> BufferPlan::estimate(std::optional<PeerId> rank) const {
  const Algorithm* const algorithm = find_algorithm(options_.algorithm);
  if (!algorithm) return fail(Errc::not_found, "unknown algorithm '" + options_.algorithm + "'");
  GOSSAMER_TRY_ASSIGN(const auto codec, compose_codec(options_));

  double state = algorithm->state_vectors;
  if (algorithm->graph_state_vectors)
    state += algorithm->graph_state_vectors(
        mixer_setup(options_, rank.value_or(busiest_), topology_, *codec, chunks_[0][0].layout));
  const bool late =
      options_.overlap == Overlap::delayed || options_.mixing.order == MixingOrder::combine_then_adapt;
  std::size_t outer = 0;
  if (algorithm->own_outer_optimizer || options_.outer.active() ||
      (late && options_.synchronization.average_every > 0))
    outer = options_.outer.momentum != 0 ? 2 : 1;
  if (!options_.outer.offload) state += static_cast<double>(outer);
  if (has_fragment_momentum(options_)) state += 1;  // FragmentMomentum

  std::size_t snapshots = 0;
  if (asynchronous_)
    snapshots = 2;
  else if (late || options_.overlap != Overlap::none || max_open_rounds(options_) > 1)
    snapshots = max_open_rounds(options_);
  if (damps_updates(options_) && !options_.mixing.lookahead) ++snapshots;

  const BufferLimits limit = limits(payload_size(*algorithm, *codec));
  std::size_t payloads = 0;
  if (topology_.peer_count() > 1)
    payloads = mailboxes(limit, rank.value_or(busiest_)) * limit.window + limit.send_buffers;

  const std::vector<std::size_t> sizes = temporaries();
  std::size_t elements = std::accumulate(sizes.begin(), sizes.end(), std::size_t{0});
  if (!large_chunks_) {
    // The engine has one more temporary for the correction of a chunk, and one for each bf16 chunk in flight.
    const std::size_t largest = sizes.empty() ? model_bytes_ / sizeof(float) : sizes.front();
    std::size_t in_flight = std::min(limit.active_chunks, chunk_count_);
    if (uses_ring_) in_flight *= 2 * topology_.peer_count();
    if (!in_place() && !algorithm->asynchronous && max_open_rounds(options_) == 1)
      in_flight += 2 * (SnapshotStore::kChunksPerLaunch - 1);
    elements += largest;
    if (has_bf16(chunks_) && !only_payloads_) elements += std::min(in_flight, chunk_count_) * largest;
  }
  return MemoryEstimate{.state = static_cast<std::size_t>(state * static_cast<double>(model_bytes_)),
                        .snapshots = snapshots * snapshot_bytes(),
                        .buffers = payloads * limit.payload_size + elements * sizeof(float),
                        .host_state = options_.outer.offload ? outer * model_bytes_ : 0};
}

}  // namespace gossamer
