// Provides the values that the rounds of one bucket mix, and returns their results to the trainer's vector.
//
// A round gets its values in one of three ways:
//
//   - In place: The trainer waits, so the round reads and writes its vector directly.
//       borrow() -> in_place_values() -> write_back()
//   - Delayed: The trainer continues, so the round works on a copy, the *snapshot*. Its result is stored as a
//     *correction*, vector = a * vector + add, until the trainer is ready for it.
//       take() -> store_correction() -> apply()
//   - Asynchronous: One permanent snapshot serves all rounds and replies. It follows every published vector
//     and every correction.
//       refresh() -> store_correction() or snapshot_to_change() -> apply()
//
// Mixers need fp32 arrays, but the vector may consist of separate or 16-bit tensors, and snapshots of bf16
// tensors are bf16. *Staging* converts such a chunk into an fp32 temporary when the mixer first needs it, so
// only the chunks in flight take extra memory. Weights are written back to 16 bits with stochastic rounding.
// It is seeded by the argument `published`, which is the number of vectors that have been published so far.
//
// On a device, rounds with several hops convert a few adjacent chunks per kernel launch. A chunk may then be
// staged early, and its result may wait for those of the next chunks, or for flush().
//
// All vectors are in the stream's memory and have the size of the bucket. Not thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "base/layout.h"
#include "base/state_archive.h"
#include "base/vector_view.h"
#include "gossip/chunk_store.h"
#include "gossip/engine_setup.h"
#include "gossip/fragment_momentum.h"
#include "gossip/open_round.h"
#include "gossip/scratch.h"
#include "gossip/update/lookahead.h"
#include "kernels/convert.h"

namespace gossamer {

class SnapshotStore {
 public:
  // The most chunks that share a conversion. Each further one costs two fp32 temporaries.
  static constexpr std::size_t kChunksPerLaunch = 3;

  // Allocates the snapshots of the bucket with the index `bucket`, which has `size` elements. If `chunks` is
  // empty, the bucket is one fp32 chunk. `setup` and `stream` must outlive this object. Throws
  // std::bad_alloc.
  SnapshotStore(const EngineSetup& setup, const MixerTraits& traits, std::uint32_t bucket, std::size_t size,
                std::span<const Bucket> chunks, Stream& stream, std::shared_ptr<ScratchPool> scratch);

  // Replaces the chunks, after the EngineSetup has changed. Discards all snapshots and corrections.
  void set_chunks(std::span<const Bucket> chunks);

  std::size_t chunk_count() const { return chunks_.size(); }
  // Whether `round` exchanges this chunk. It always does unless there are several fragments.
  bool takes_part(std::size_t chunk, Round round) const {
    return setup_.fragments.includes(round, chunks_[chunk].offset, size_);
  }
  // Whether all hops of all rounds mix in place, so that there are no snapshots.
  bool always_in_place() const { return always_in_place_; }
  // Whether an asynchronous mixer adds its corrections to the permanent snapshot by itself.
  bool mixes_permanent_snapshot() const { return traits_.asynchronous && traits_.mixes_in_one_pass; }
  // Returns an fp32 temporary of the chunk's size, which takes memory only once it is used.
  Scratch temporary(std::size_t chunk) const { return {scratch_, &stream_, chunks_[chunk].size}; }
  // Appends the memory for snapshots that is not in use.
  void add_idle_memory(std::vector<std::span<float>>& blocks) const;

  // --- Starting a round ---

  // In place: remembers the trainer's vector, which must stay valid while hops mix it.
  void borrow(VectorView vector) { borrowed_ = vector; }
  VectorView borrowed() const { return borrowed_; }
  // Delayed: gives the round's exchanges their snapshots of `vector`. After prepare_lookahead(), these hold
  // the predicted vector instead.
  void take(OpenRound& round, VectorView vector);
  // Asynchronous: copies `vector` into the permanent snapshot.
  void refresh(VectorView vector);
  std::span<const float> permanent_snapshot(std::size_t chunk) const {
    return chunks_[chunk].permanent.span();
  }

  // --- Passing a chunk to the mixer ---

  // Returns the values for Mixer::begin(). A chunk that has yet to be staged gets the unspecified contents of
  // `placeholder`, which suffice for the mixer to plan its payloads.
  std::span<const float> initial_values(ChunkExchange& exchange, Scratch& placeholder);
  // Converts the first of these adjacent chunks to fp32, unless that is unnecessary or has been done, and
  // maybe some of the others. Returns the converted ones, for which the caller must repeat Mixer::begin()
  // with staged_values().
  std::span<ChunkExchange> stage(std::span<ChunkExchange> exchanges);
  std::span<float> staged_values(ChunkExchange& exchange) const;
  // Sets RoundInfo::lent_snapshot, for a mixer that overwrites it (EngineSetup::lends_snapshots). Call it
  // again after stage().
  void lend(ChunkExchange& exchange, std::uint64_t published);
  // Returns the snapshot if it is stored as an fp32 array, and otherwise an empty span.
  std::span<float> flat_snapshot(ChunkExchange& exchange);

  // --- Finishing a chunk ---

  // In place: returns the values to change, or nothing if they are lent. REQUIRES: stage() was called.
  std::span<float> in_place_values(ChunkExchange& exchange);
  // In place: stores those values in the trainer's vector, if they were staged. With `same_on_all_peers`, all
  // peers round them identically.
  void write_back(ChunkExchange& exchange, bool same_on_all_peers, std::uint64_t published);
  // Frees the exchange's snapshot, if it has one, so that its correction can reuse the memory.
  void release(ChunkExchange& exchange);
  // Composes x -> a * x + add with the chunk's pending correction.
  void store_correction(ChunkExchange& exchange, double a, Scratch add);
  // Likewise if the mixer has overwritten the lent snapshot with `add`. REQUIRES: the chunk has no pending
  // correction.
  void store_snapshot_as_correction(ChunkExchange& exchange, double a);
  // Returns the permanent snapshot, whose changes until apply() become the chunk's correction. However many
  // exchanges there are, each then takes a single pass. REQUIRES: mixes_permanent_snapshot().
  std::span<float> snapshot_to_change(std::size_t chunk);
  // Completes write_back() and store_correction(). Call it once all chunks have finished their hops.
  void flush();
  // Call when a round closes. The trainer acknowledges even an in-place round with apply().
  void round_closed();

  // --- Corrections ---

  // Whether the trainer has to call apply().
  bool correction_ready() const { return correction_ready_; }
  // Applies the pending corrections, if any, to `vector`.
  void apply(VectorView vector, std::uint64_t published);
  // Save and restore the pending corrections. Errors: corrupt.
  void save_corrections(const StateWriter& to) const;
  Result<> load_corrections(const StateReader& from);

  // --- Lookahead: a delayed round mixes the vector that the optimizer's momentum predicts ---

  // Like apply(), and then copies `vector` before the optimizer changes it. Returns the copy. In between, a
  // fragment that has been mixed takes the step of its outer momentum. `round` is the next round.
  std::vector<VectorSegment> prepare_lookahead(VectorView vector, std::span<const MomentumRange> momentum,
                                               Round round);
  // Returns FragmentMomentum::attach() of an optimizer's `updates`. They stay as they are unless
  // can_predict().
  std::vector<TensorUpdate> with_outer_momentum(std::span<const TensorUpdate> updates);
  // Whether that copy exists and has not been turned into a prediction.
  bool can_predict() const { return momentum_.has_value(); }
  // Overwrites the copy of the next round's fragment with the prediction from the updated `vector`. take()
  // does so if the caller has not. Unless it is null, `max_bits` receives the largest magnitude of each
  // tensor; see Engine::predict().
  void predict(VectorView vector, const Layout& layout, std::uint32_t* max_bits);

 private:
  struct Chunk {
    VectorView range_of(VectorView vector) const { return vector.subspan(offset, size); }

    std::size_t offset;  // in elements, from the start of the bucket
    std::size_t size;
    ChunkStore store;
    std::vector<std::size_t> tensor_ends = {};  // from the start of the chunk
    Buffer<float> permanent = {};               // the snapshot of an asynchronous peer
    Buffer<float> unmixed = {};                 // its values before snapshot_to_change(), until apply()
    Buffer<float> before_update = {};           // the copy of prepare_lookahead(), until take()
  };

  // The fp32 result of a chunk, which has yet to be converted.
  struct Unwritten {
    std::size_t chunk;
    Buffer<float> values;
    std::optional<double> factor = {};  // of a correction; otherwise the values replace the trainer's
    std::optional<std::uint64_t> rounding = {};
  };

  void share_memory_between_fragments();
  void reserve();

  VectorView stored_snapshot(ChunkExchange& exchange);
  bool can_lend_in_place(const Chunk& chunk) const;
  bool needs_staging(const ChunkExchange& exchange) const;
  bool converts_on_device(VectorView vector) const;
  bool stages_at_once() const;
  std::size_t chunks_per_launch() const;
  void queue_write(Unwritten result);
  void take_predictions(OpenRound& round, VectorView vector);
  void take_in_one_launch(OpenRound& round, VectorView vector);
  void store_snapshot_changes();
  void apply_adjacent_together(VectorView vector, std::uint64_t published);
  bool has_outer_momentum() const { return outer_ && outer_->started(); }
  std::vector<ExtrapolatedRange> within_next_fragment(std::span<const ExtrapolatedRange> ranges) const;
  std::vector<VectorSegment> segments_before_update();
  std::optional<std::uint64_t> rounding_seed(const Chunk& chunk, std::uint64_t source,
                                             std::uint64_t published) const;

  const EngineSetup& setup_;
  const MixerTraits traits_;
  const std::uint32_t bucket_;
  const std::size_t size_;
  bool always_in_place_ = false;
  Stream& stream_;
  std::shared_ptr<ScratchPool> scratch_;

  std::vector<Chunk> chunks_;
  VectorView borrowed_;
  std::vector<Unwritten> unwritten_;  // of adjacent chunks, and all of one kind
  bool correction_ready_ = false;
  std::optional<std::vector<MomentumRange>> momentum_;  // from prepare_lookahead() to predict()
  Round predicted_round_ = 0;                           // the round that will mix that prediction
  std::optional<FragmentMomentum> outer_;               // for gradual fragments
};

}  // namespace gossamer
