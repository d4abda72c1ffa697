// Lets the peers of a synchronous run share Adam's second moments.
//
// If each peer divides by its own second moments, the weight of its data in the mean update depends on the
// size of its gradients. That biases rare classes and tokens, and skewed shards. The bias vanishes once all
// peers divide by about the same values. They therefore average only the *factors* of each matrix, which are
// the means of its rows and columns (kernels/factored_moments.h); see MomentCorrection.
//
// Tensors are divided into *blocks* of rows, which take turns so that all steps send about the same:
//
//   1. After an update, a peer measures the factors of the blocks whose turn it is.
//   2. An AsyncAllReduce sums them in the background (reducible.h).
//   3. Some steps later, the peer adds the mean minus its own measurement to the block's current factors.
//      That *correction* keeps the gradients of the steps in between, which the first moment still holds.
//
// A turn that is lost, as in a change of the membership, is not repeated. The processes of a node that each
// hold the whole optimizer divide the first two stages among them, and all apply the same corrections.
//
// UpdateRule (runtime/worker/update/update_rule.h) decides when to share. Nothing here does I/O or is
// thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/memory.h"
#include "base/vector_view.h"
#include "gossip/update/host_values.h"
#include "gossip/update/parameter_groups.h"
#include "gossip/update/reducible.h"

namespace gossamer {

namespace stored {
class MomentSharingState;
}

struct MomentBlock {
  std::size_t offset = 0;  // of its first element within the tensor
  std::size_t rows = 0;
  std::size_t columns = 0;
  std::size_t earlier_factors = 0;  // of all blocks before it in the model
  bool is_measured_here = true;     // and not by another process of the node

  std::size_t factors() const { return rows + columns; }
};

// The key of a tensor (UpdateRule::scale()), and the index of one of its blocks.
using MomentBlockId = std::pair<std::uint32_t, std::uint32_t>;

// Divides the tensors into blocks, and gives each its turn. All peers compute the same schedule.
class MomentSchedule {
 public:
  // `replicas` processes of this peer hold the same `tensors`, and this one has the index `replica`.
  MomentSchedule(std::span<const ParameterTensor> tensors, std::size_t replica, std::size_t replicas);

  const std::vector<MomentBlock>& blocks(std::size_t tensor) const { return blocks_.at(tensor); }
  // Returns the number of exchanges from one turn of a block to its next. On average, a peer then sends at
  // most a fifth of `payload_bytes`, which is what one exchange of the tensors sends to one neighbour.
  std::uint64_t period(std::size_t peers, double payload_bytes, std::uint32_t local_steps) const;
  // Whether this process measures `block` before the exchange with that number.
  bool has_turn(const MomentBlock& block, std::uint64_t exchange, std::uint64_t period) const;

 private:
  std::vector<std::vector<MomentBlock>> blocks_;  // by tensor
  std::size_t block_count_ = 0;
  std::size_t factor_count_ = 0;
};

// How a block gets its corrected factors.
enum class MomentCorrection : std::uint8_t {
  rescale,  // each element keeps its ratio to their product, which is all that Adam has over Adafactor
  replace,  // by their product, for skewed shards, where those ratios differ between the peers too
};

// What to do with the second moments after one update.
struct MomentWork {
  struct Task {
    MomentBlockId id;
    MomentBlock block;
    std::size_t operand = 0;  // an index into `tensors`
    float min_share = 0;      // see correct_moment_factors()
  };

  std::vector<std::uint32_t> tensors;  // whose second moments run() needs; empty if there is nothing to do
  std::vector<Task> corrections;
  std::vector<Task> measurements;
  MomentCorrection correction = MomentCorrection::rescale;
  // The initial contents of the workspace: `result_size` zeros for the measurements, and then the
  // corrections. One that rescales is followed by as much scratch space.
  std::vector<float> workspace;
  std::size_t result_size = 0;

  // Corrects and measures `moments`, which has a segment for each of `tensors`. These and `values`, which is
  // a copy of `workspace`, are in the stream's memory. On a device, it only launches kernels.
  void run(Stream& stream, std::span<const VectorSegment> moments, std::span<float> values) const;
};

class MomentSharing final : public Reducible {
 public:
  // Returns the work that follows `update`, which the caller must run. If `period` is 0, it measures nothing.
  // See MomentSchedule::has_turn() for `exchange` and `period`.
  MomentWork take_work(const MomentSchedule& schedule, const ScaledUpdate& update, std::uint64_t exchange,
                       std::uint64_t period, MomentCorrection correction);
  // Takes the first `work.result_size` values of the workspace. They are read in the next step's
  // end_updates().
  void observe(const MomentWork& work, const HostValues& results);
  // Call once per step, when its optimizers are done.
  void end_updates();

  // The steps from one turn of a block to its next, or 0 if the caller has never offered its second moments.
  // The update rule needs it before the first update of a resumed job, so it is part of the state.
  std::uint64_t steps_per_turn() const { return steps_per_turn_; }
  void set_steps_per_turn(std::uint64_t steps) { steps_per_turn_ = steps; }

  // See Reducible.
  void publish(std::uint64_t step, bool aligned) override;
  const PendingMessages& pending() const override { return pending_; }
  // Returns the sum of two messages. An empty or malformed one is neutral.
  static std::string add(std::string_view first, std::string_view second);
  void complete(std::string_view others, std::size_t training, std::size_t peers) override;
  void abandon() override { pending_.erase(pending_.begin()); }

  // Replicas of an optimizer must stay equal, so corrections become due only in update(). It takes the
  // arrivals() of the replicas in this peer, if there are any.
  std::string arrivals() const { return encode(arrivals_); }
  void update(std::span<const std::string> arrivals);
  // For a process that has taken over the optimizer state of another replica.
  void copy_from_replica(const MomentSharing& source);

  // The results of observe() must be complete.
  void save(stored::MomentSharingState& to) const;
  // `own` is false for the state of another peer or run, whose factors are dropped.
  static MomentSharing load(const stored::MomentSharingState& from, bool own);

 private:
  struct Factors {
    std::uint32_t peers = 1;
    HostValues values = {};
  };
  using Blocks = std::map<MomentBlockId, Factors>;

  static std::string encode(const Blocks& blocks);
  static Blocks decode(std::string_view bytes);

  std::uint64_t steps_per_turn_ = 0;

  // A block passes through these in order.
  Blocks current_;   // measured in this step
  Blocks previous_;  // measured in the previous step
  Blocks ready_;     // for publish()
  PendingMessages pending_;
  Blocks arrivals_;     // corrections that await update()
  Blocks corrections_;  // those that await take_work()
};

}  // namespace gossamer
