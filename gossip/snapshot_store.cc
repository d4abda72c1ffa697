#include "gossip/snapshot_store.h"

#include <algorithm>
#include <utility>

#include "base/check.h"
#include "base/random.h"
#include "kernels/convert.h"
#include "kernels/vector.h"

namespace gossamer {
namespace {

// Appends `part` to the vector that `segments` form.
void append_segments(VectorView part, std::vector<VectorSegment>& segments) {
  const std::size_t start = segments.empty() ? 0 : VectorView(segments).size();
  part.for_each_segment([&](VectorSegment segment) {
    segment.offset += start;
    segments.push_back(segment);
  });
}

// Splits the vector at the boundaries of all tensors and of all ranges of `momentum`. Elements outside those
// ranges get a momentum of 0. `max_bits` is null or has one element per tensor.
std::vector<ExtrapolatedRange> ranges_to_predict(const Layout& layout,
                                                 std::span<const MomentumRange> momentum,
                                                 std::uint32_t* max_bits) {
  std::vector<ExtrapolatedRange> ranges;
  auto next = momentum.begin();
  for (const Tensor& tensor : layout.tensors()) {
    const std::size_t tensor_end = tensor.offset + tensor.count;
    for (std::size_t at = tensor.offset; at < tensor_end; at += ranges.back().count) {
      while (next != momentum.end() && next->offset + next->count <= at) ++next;
      if (next == momentum.end()) {
        ranges.push_back({at, tensor_end - at, 0, max_bits});
      } else if (at < next->offset) {
        ranges.push_back({at, std::min(tensor_end, next->offset) - at, 0, max_bits});
      } else {
        const std::size_t end = std::min(tensor_end, next->offset + next->count);
        ranges.push_back({at, end - at, next->momentum, max_bits});
      }
    }
    if (max_bits) ++max_bits;
  }
  return ranges;
}

}  // namespace

SnapshotStore::SnapshotStore(const EngineSetup& setup, const MixerTraits& traits, std::uint32_t bucket,
                             std::size_t size, std::span<const Bucket> chunks, Stream& stream,
                             std::shared_ptr<ScratchPool> scratch)
    : setup_(setup),
      traits_(traits),
      bucket_(bucket),
      size_(size),
      stream_(stream),
      scratch_(std::move(scratch)) {
  set_chunks(chunks);
}

void SnapshotStore::set_chunks(std::span<const Bucket> chunks) {
  const bool has_single_rounds = setup_.max_open_rounds == 1 && !traits_.asynchronous;
  GOSSAMER_CHECK(!setup_.lends_snapshots || (has_single_rounds && setup_.blocking_hops == 0),
                 "only rounds that are wholly delayed or wholly in place can lend their snapshots");
  always_in_place_ = setup_.trainer_waits && has_single_rounds;
  chunks_.clear();
  outer_.reset();
  momentum_.reset();
  correction_ready_ = false;
  for (const auto& [offset, layout] : chunks) {
    // An asynchronous peer adds up many corrections, which needs fp32.
    const Layout stored = traits_.asynchronous ? Layout::flat(layout.size()) : layout;
    chunks_.push_back({offset, layout.size(), {stream_, stored, scratch_}});
    for (const Tensor& tensor : layout.tensors())
      chunks_.back().tensor_ends.push_back(tensor.offset + tensor.count);
  }
  if (chunks_.empty()) chunks_.push_back({0, size_, {stream_, Layout::flat(size_), scratch_}});
  if (setup_.fragments.shares_snapshots()) share_memory_between_fragments();
  if (setup_.fragments.gradual && setup_.fragment_momentum && !always_in_place_)
    outer_.emplace(stream_, size_);
  reserve();
}

// Only one fragment is in flight at a time, so the k-th chunks of all fragments share their snapshot memory.
void SnapshotStore::share_memory_between_fragments() {
  std::vector<ChunkStore*> stores;
  std::vector<std::size_t> counts(setup_.fragments.count);
  for (Chunk& chunk : chunks_) {
    const std::size_t fragment = chunk.offset * setup_.fragments.count / size_;
    const std::size_t k = counts[fragment]++;
    if (k < stores.size())
      chunk.store.share_memory(*stores[k]);
    else
      stores.push_back(&chunk.store);
  }
}

// Allocates the snapshots, and the temporary that receives a mixer's result, so that rounds need not.
void SnapshotStore::reserve() {
  const bool only_mixes = (always_in_place_ && traits_.mixes_in_one_pass) || mixes_permanent_snapshot();
  const bool needs_temporary = !setup_.lends_snapshots && !only_mixes;
  for (Chunk& chunk : chunks_) {
    if (traits_.asynchronous) chunk.permanent = Buffer<float>(&stream_, chunk.size);
    if (!always_in_place_) chunk.store.reserve(setup_.max_open_rounds);
    if (needs_temporary) scratch_->put(scratch_->take(&stream_, chunk.size));
  }
}

void SnapshotStore::add_idle_memory(std::vector<std::span<float>>& blocks) const {
  for (const Chunk& chunk : chunks_) chunk.store.add_idle_memory(blocks);
}

void SnapshotStore::take(OpenRound& round, VectorView vector) {
  if (chunks_.front().before_update.size() > 0) return take_predictions(round, vector);
  if (converts_on_device(vector)) return take_in_one_launch(round, vector);
  for (std::size_t index = 0; index < chunks_.size(); ++index) {
    if (!takes_part(index, round.info.round)) continue;
    Chunk& chunk = chunks_[index];
    round.exchanges[index].snapshot = chunk.store.snapshot(chunk.range_of(vector));
  }
}

// Turns the copies of prepare_lookahead() into the snapshots of the round.
void SnapshotStore::take_predictions(OpenRound& round, VectorView vector) {
  if (can_predict()) predict(vector, Layout::flat(vector.size()), nullptr);
  // One kernel launch unpacks all chunks that can be staged now.
  std::vector<VectorSegment> packed;
  std::vector<VectorSegment> staged;
  for (std::size_t index = 0; index < chunks_.size(); ++index) {
    Chunk& chunk = chunks_[index];
    if (!takes_part(index, round.info.round)) {
      chunk.store.recycle(std::move(chunk.before_update));
      continue;
    }
    ChunkExchange& exchange = round.exchanges[index];
    exchange.snapshot = std::exchange(chunk.before_update, {});
    if (!converts_on_device(vector) || !stages_at_once() || !chunk.store.packed()) continue;
    exchange.staged = scratch_->take(&stream_, chunk.size);
    append_segments(chunk.store.view(exchange.snapshot), packed);
    append_segments(exchange.staged.span().first(chunk.size), staged);
  }
  if (!staged.empty()) update_view(stream_, 0, VectorView(packed), VectorView(staged));
}

// If all chunks will be in flight at once, those with bf16 tensors are staged directly, without a snapshot.
void SnapshotStore::take_in_one_launch(OpenRound& round, VectorView vector) {
  std::vector<VectorSegment> copies;
  for (std::size_t index = 0; index < chunks_.size(); ++index) {
    Chunk& chunk = chunks_[index];
    ChunkExchange& exchange = round.exchanges[index];
    if (stages_at_once() && chunk.store.packed()) {
      exchange.staged = scratch_->take(&stream_, chunk.size);
      append_segments(exchange.staged.span().first(chunk.size), copies);
    } else {
      exchange.snapshot = chunk.store.allocate();
      append_segments(chunk.store.view(exchange.snapshot), copies);
    }
  }
  if (!copies.empty()) update_view(stream_, 0, vector, VectorView(copies));
}

void SnapshotStore::refresh(VectorView vector) {
  if (stream_.kind() == MemoryKind::host) {
    for (Chunk& chunk : chunks_) read_view(stream_, chunk.range_of(vector), chunk.permanent.span());
    return;
  }
  // One kernel launch copies many chunks.
  std::vector<VectorSegment> snapshot;
  for (Chunk& chunk : chunks_) append_segments(chunk.permanent.span(), snapshot);
  copy_view(stream_, vector, VectorView(snapshot));
}

// Whether one kernel launch should convert all chunks of `vector`, instead of one launch for each.
bool SnapshotStore::converts_on_device(VectorView vector) const {
  return stream_.kind() != MemoryKind::host && !vector.is_flat() && setup_.fragments.final_count() == 1;
}

// Whether all chunks of a round are in flight at once, so that staging them together needs no more memory.
bool SnapshotStore::stages_at_once() const {
  if (setup_.lends_snapshots || setup_.max_open_rounds != 1) return false;
  const bool is_only_bucket = chunks_.back().offset + chunks_.back().size == setup_.vector_size;
  return is_only_bucket && chunks_.size() <= setup_.max_active_chunks;
}

// Whether the trainer's vector has the form of a snapshot, with each tensor within one fp32 or bf16 segment.
bool SnapshotStore::can_lend_in_place(const Chunk& chunk) const {
  if (borrowed_.is_flat()) return true;
  bool fits = true;
  chunk.range_of(borrowed_).for_each_segment([&](const VectorSegment& segment) {
    const bool ends_tensor = std::ranges::binary_search(chunk.tensor_ends, segment.offset + segment.count);
    if (!ends_tensor || segment.data == nullptr || segment.type == FloatType::fp16) fits = false;
  });
  return fits;
}

void SnapshotStore::lend(ChunkExchange& exchange, std::uint64_t published) {
  RoundInfo& info = exchange.info;
  if (!exchange.in_place) {
    info.lent_snapshot = stored_snapshot(exchange);
    return;
  }
  // A lent round repeats its earlier hops in each pass. That saves memory traffic, but a host is faster if
  // it mixes an fp32 array once per hop, which needs no temporary if there is only one neighbour.
  const auto has_one_neighbour = [](const Neighbourhood& edges) { return edges.out.size() <= 1; };
  if (stream_.kind() == MemoryKind::host && borrowed_.is_flat() && has_one_neighbour(*info.edges) &&
      std::ranges::all_of(info.later_hops, has_one_neighbour))
    return;
  const Chunk& chunk = chunks_[info.chunk];
  info.lent_snapshot = exchange.staged.size() > 0 ? staged_values(exchange) : chunk.range_of(borrowed_);
  info.lent_in_place = rounding_seed(chunk, setup_.self, published);
}

bool SnapshotStore::needs_staging(const ChunkExchange& exchange) const {
  if (setup_.lends_snapshots) return exchange.in_place && !can_lend_in_place(chunks_[exchange.info.chunk]);
  if (exchange.in_place) return !borrowed_.is_flat();
  return chunks_[exchange.info.chunk].store.packed();
}

std::span<const float> SnapshotStore::initial_values(ChunkExchange& exchange, Scratch& placeholder) {
  const Chunk& chunk = chunks_[exchange.info.chunk];
  if (traits_.asynchronous) return chunk.permanent.span();
  if (exchange.staged.size() > 0) return staged_values(exchange);
  if (needs_staging(exchange)) return placeholder.span();
  if (exchange.in_place) return in_place_values(exchange);
  return flat_snapshot(exchange);
}

// An asynchronous mixer needs no staging. Without snapshots, further temporaries would be a large
// share of the memory.
std::size_t SnapshotStore::chunks_per_launch() const {
  const bool shares_launches = stream_.kind() != MemoryKind::host && !traits_.asynchronous &&
                               !always_in_place_ && setup_.max_open_rounds == 1;
  return shares_launches ? kChunksPerLaunch : 1;
}

std::span<ChunkExchange> SnapshotStore::stage(std::span<ChunkExchange> exchanges) {
  std::vector<VectorSegment> stored;
  std::vector<VectorSegment> staged;
  std::size_t count = 0;
  for (; count < std::min(exchanges.size(), chunks_per_launch()); ++count) {
    ChunkExchange& exchange = exchanges[count];
    if (exchange.state == ChunkExchange::State::done || !needs_staging(exchange) ||
        exchange.staged.size() > 0)
      break;
    const Chunk& chunk = chunks_[exchange.info.chunk];
    exchange.staged = scratch_->take(&stream_, chunk.size);
    append_segments(exchange.in_place ? chunk.range_of(borrowed_) : stored_snapshot(exchange), stored);
    append_segments(staged_values(exchange), staged);
  }
  if (stored.empty()) return {};
  if (count == 1)
    read_view(stream_, VectorView(stored), staged_values(exchanges.front()));
  else
    copy_view(stream_, VectorView(stored), VectorView(staged));
  return exchanges.first(count);
}

std::span<float> SnapshotStore::staged_values(ChunkExchange& exchange) const {
  return exchange.staged.span().first(chunks_[exchange.info.chunk].size);
}

VectorView SnapshotStore::stored_snapshot(ChunkExchange& exchange) {
  return chunks_[exchange.info.chunk].store.view(exchange.snapshot);
}

std::span<float> SnapshotStore::flat_snapshot(ChunkExchange& exchange) {
  const Chunk& chunk = chunks_[exchange.info.chunk];
  return exchange.snapshot.span().first(chunk.store.packed() ? 0 : chunk.size);
}

std::span<float> SnapshotStore::in_place_values(ChunkExchange& exchange) {
  const Chunk& chunk = chunks_[exchange.info.chunk];
  if (exchange.info.lent_snapshot) return {};
  if (needs_staging(exchange)) return staged_values(exchange);
  return chunk.range_of(borrowed_).flat();
}

void SnapshotStore::write_back(ChunkExchange& exchange, bool same_on_all_peers, std::uint64_t published) {
  if (!needs_staging(exchange)) return;
  // Peers normally use independent random bits, so that their rounding errors average out.
  std::uint64_t source = setup_.self;
  if (same_on_all_peers) {
    source = setup_.peers;
  } else if (!always_in_place_) {
    // Delayed hops follow, after which apply() rounds the same weights. It must not get the same bits.
    source = setup_.peers + 1 + setup_.self;
  }
  const Chunk& chunk = chunks_[exchange.info.chunk];
  queue_write({.chunk = exchange.info.chunk,
               .values = std::move(exchange.staged),
               .rounding = rounding_seed(chunk, source, published)});
}

void SnapshotStore::queue_write(Unwritten result) {
  if (chunks_[result.chunk].size == 0) return;
  if (!unwritten_.empty()) {
    // One launch takes consecutive random bits. The weights must not depend on which chunks share it.
    const Unwritten& last = unwritten_.back();
    std::optional<std::uint64_t> next_rounding = last.rounding;
    if (next_rounding) *next_rounding += chunks_[last.chunk].size;
    if (result.chunk != last.chunk + 1 || result.rounding != next_rounding) flush();
  }
  unwritten_.push_back(std::move(result));
  if (unwritten_.size() == chunks_per_launch()) flush();
}

void SnapshotStore::flush() {
  if (unwritten_.empty()) return;
  std::vector<VectorSegment> values;
  std::vector<VectorSegment> targets;
  for (Unwritten& result : unwritten_) {
    Chunk& chunk = chunks_[result.chunk];
    append_segments(result.values.span().first(chunk.size), values);
    if (result.factor) {
      chunk.store.set_correction(*result.factor, chunk.store.allocate());
      append_segments(chunk.store.correction(), targets);
      correction_ready_ = true;
    } else {
      append_segments(chunk.range_of(borrowed_), targets);
    }
  }
  Unwritten& first = unwritten_.front();
  const VectorView target(targets);
  if (unwritten_.size() == 1)
    write_view(stream_, first.values.span().first(target.size()), target, first.rounding);
  else
    update_view(stream_, 0, VectorView(values), target, first.rounding);
  for (Unwritten& result : unwritten_) scratch_->put(std::move(result.values));
  unwritten_.clear();
}

// Gradients get no seed, and are rounded to nearest. For weights, that would discard every correction below
// half the distance between two 16-bit values. Each `source` selects independent random bits.
std::optional<std::uint64_t> SnapshotStore::rounding_seed(const Chunk& chunk, std::uint64_t source,
                                                          std::uint64_t published) const {
  if (traits_.exchanges == Exchanges::gradient) return std::nullopt;
  return mix_seed(mix_seed(published, source), bucket_) + chunk.offset;
}

void SnapshotStore::release(ChunkExchange& exchange) {
  chunks_[exchange.info.chunk].store.recycle(std::move(exchange.snapshot));
}

void SnapshotStore::store_correction(ChunkExchange& exchange, double a, Scratch add) {
  Chunk& chunk = chunks_[exchange.info.chunk];
  scratch_->put(std::move(exchange.staged));
  if (chunk.store.packed() && !chunk.store.pending())
    return queue_write({.chunk = exchange.info.chunk, .values = add.detach(), .factor = a});
  if (traits_.asynchronous) affine_apply(stream_, a, add.span(), chunk.permanent.span());
  chunk.store.accumulate(a, add.span());
  correction_ready_ = true;
}

void SnapshotStore::store_snapshot_as_correction(ChunkExchange& exchange, double a) {
  chunks_[exchange.info.chunk].store.set_correction(a, std::move(exchange.snapshot));
  correction_ready_ = true;
}

std::span<float> SnapshotStore::snapshot_to_change(std::size_t index) {
  Chunk& chunk = chunks_[index];
  if (chunk.unmixed.size() == 0) chunk.unmixed = chunk.store.snapshot(chunk.permanent.span());
  correction_ready_ = true;
  return chunk.permanent.span();
}

// Turns the copies that snapshot_to_change() has made into pending corrections.
void SnapshotStore::store_snapshot_changes() {
  std::vector<VectorSegment> mixed;
  std::vector<VectorSegment> unmixed;
  for (Chunk& chunk : chunks_) {
    if (chunk.unmixed.size() == 0) continue;
    chunk.store.set_correction(1, std::exchange(chunk.unmixed, {}));
    append_segments(chunk.permanent.span(), mixed);
    append_segments(chunk.store.correction(), unmixed);
  }
  if (!mixed.empty()) update_view(stream_, -1, VectorView(mixed), VectorView(unmixed));
}

void SnapshotStore::round_closed() {
  if (always_in_place_) correction_ready_ = true;
}

void SnapshotStore::apply(VectorView vector, std::uint64_t published) {
  if (!correction_ready_) return;
  correction_ready_ = false;
  GOSSAMER_CHECK(!always_in_place_ || vector == borrowed_, "apply() requires the published vector");
  store_snapshot_changes();
  if (has_outer_momentum()) {
    for (Chunk& chunk : chunks_)
      if (chunk.store.pending()) outer_->add_correction(chunk.offset, chunk.store.correction());
  }
  if (stream_.kind() != MemoryKind::host) apply_adjacent_together(vector, published);
  for (Chunk& chunk : chunks_)
    chunk.store.apply(chunk.range_of(vector), rounding_seed(chunk, setup_.self, published));
}

// Applies all pending corrections. Those of adjacent chunks share a kernel launch if they have the same
// factor.
void SnapshotStore::apply_adjacent_together(VectorView vector, std::uint64_t published) {
  for (std::size_t first = 0; first < chunks_.size(); ++first) {
    if (!chunks_[first].store.pending()) continue;
    const double factor = chunks_[first].store.factor();
    std::vector<VectorSegment> segments;
    for (Chunk& chunk : std::span(chunks_).subspan(first)) {
      if (!chunk.store.pending() || chunk.store.factor() != factor) break;
      append_segments(chunk.store.correction(), segments);
      chunk.store.recycle(chunk.store.take_correction());  // nothing reuses it before the launch
    }
    const VectorView corrections(segments);
    update_view(stream_, static_cast<float>(factor), corrections,
                vector.subspan(chunks_[first].offset, corrections.size()),
                rounding_seed(chunks_[first], setup_.self, published));
  }
}

void SnapshotStore::save_corrections(const StateWriter& to) const {
  for (std::size_t i = 0; i < chunks_.size(); ++i) chunks_[i].store.save(to.scope("chunk", i));
  if (outer_) outer_->save(to);
}

Result<> SnapshotStore::load_corrections(const StateReader& from) {
  for (std::size_t i = 0; i < chunks_.size(); ++i)
    GOSSAMER_TRY(chunks_[i].store.load(from.scope("chunk", i)));
  const bool had_momentum = setup_.fragments.history && FragmentMomentum::is_saved_in(from);
  if (had_momentum && !outer_) outer_.emplace(stream_, size_);
  if (outer_) GOSSAMER_TRY(outer_->load(from));
  correction_ready_ = std::ranges::any_of(chunks_, [](const Chunk& chunk) { return chunk.store.pending(); });
  return {};
}

std::vector<VectorSegment> SnapshotStore::prepare_lookahead(VectorView vector,
                                                            std::span<const MomentumRange> momentum,
                                                            Round round) {
  GOSSAMER_CHECK(!always_in_place_ && !traits_.asynchronous && setup_.blocking_hops == 0,
                 "lookahead requires rounds that are wholly delayed");
  GOSSAMER_CHECK(!setup_.fragments.shares_snapshots(),
                 "lookahead requires memory for a copy of all fragments");
  const std::uint64_t published = round;  // synchronous rounds are never skipped
  predicted_round_ = round;
  // A run that has begun with whole exchanges takes this memory only if it needs it.
  if (!outer_ && setup_.fragment_momentum && setup_.fragments.count_in(round) > 1)
    outer_.emplace(stream_, size_);
  // Usually every chunk has an additive correction. A single pass then adds it to the vector and overwrites
  // it with the copy, and apply() finds nothing left to add.
  const bool in_one_pass = !has_outer_momentum() && std::ranges::all_of(chunks_, [](const Chunk& chunk) {
    return chunk.store.pending() && chunk.store.factor() == 1;
  });
  if (in_one_pass)
    for (Chunk& chunk : chunks_) chunk.before_update = chunk.store.take_correction();
  apply(vector, published);
  if (outer_) {
    // All peers use the same random bits, so that rounding does not separate weights that are equal.
    outer_->step(vector, momentum, *rounding_seed(chunks_.front(), setup_.peers, published));
  }

  for (Chunk& chunk : chunks_)
    if (chunk.before_update.size() == 0) chunk.before_update = chunk.store.allocate();
  std::vector<VectorSegment> copy = segments_before_update();
  if (in_one_pass)
    add_and_copy(stream_, vector, VectorView(copy), *rounding_seed(chunks_.front(), setup_.self, published));
  else
    copy_view(stream_, vector, VectorView(copy));
  momentum_.emplace(momentum.begin(), momentum.end());
  return copy;
}

void SnapshotStore::predict(VectorView vector, const Layout& layout, std::uint32_t* max_bits) {
  GOSSAMER_CHECK(can_predict(), "predict() must follow prepare_lookahead()");
  const std::vector<VectorSegment> segments = segments_before_update();
  std::vector<ExtrapolatedRange> ranges = ranges_to_predict(layout, *momentum_, max_bits);
  if (setup_.fragments.count_in(predicted_round_) > 1) {
    ranges = within_next_fragment(ranges);
    if (max_bits) {  // these must still cover all weights
      std::vector<VectorView> tensors;
      for (const Tensor& tensor : layout.tensors())
        tensors.push_back(vector.subspan(tensor.offset, tensor.count));
      update_max_magnitudes(stream_, tensors, max_bits);
    }
  }
  if (!ranges.empty()) extrapolate(stream_, ranges, vector, VectorView(segments));
  momentum_.reset();
}

std::vector<ExtrapolatedRange> SnapshotStore::within_next_fragment(
    std::span<const ExtrapolatedRange> ranges) const {
  std::size_t fragment_begin = size_;
  std::size_t fragment_end = 0;
  for (std::size_t index = 0; index < chunks_.size(); ++index) {
    if (!takes_part(index, predicted_round_)) continue;
    fragment_begin = std::min(fragment_begin, chunks_[index].offset);
    fragment_end = chunks_[index].offset + chunks_[index].size;
  }
  std::vector<ExtrapolatedRange> parts;
  for (const ExtrapolatedRange& range : ranges) {
    const std::size_t begin = std::max(range.offset, fragment_begin);
    const std::size_t end = std::min(range.offset + range.count, fragment_end);
    if (begin < end) parts.push_back({.offset = begin, .count = end - begin, .factor = range.factor});
  }
  return parts;
}

std::vector<TensorUpdate> SnapshotStore::with_outer_momentum(std::span<const TensorUpdate> updates) {
  if (!has_outer_momentum() || !can_predict()) return {updates.begin(), updates.end()};
  return outer_->attach(updates, *momentum_);
}

std::vector<VectorSegment> SnapshotStore::segments_before_update() {
  std::vector<VectorSegment> segments;
  for (Chunk& chunk : chunks_) append_segments(chunk.store.view(chunk.before_update), segments);
  return segments;
}

}  // namespace gossamer
