// Runs the rounds of a synchronous algorithm for all peers at once.
//
// Makes the calls that gossip/mixer.h describes, as an Engine does. A payload is encoded once, and its
// receivers read it where it is. The chunks take turns, so only the payloads of one are in memory.
// On the host, uncompressed D-PSGD on a dense graph bypasses the mixers; see dense_mixing.h.
//
// A delayed round also runs at once, but on snapshots. Its result waits for apply(), so the weights do not
// show when it ran.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "base/layout.h"
#include "base/memory.h"
#include "base/result.h"
#include "gossip/correction_norms.h"
#include "gossip/mixer.h"
#include "gossip/snapshot_store.h"
#include "kernels/buffer.h"
#include "runtime/config/buffer_plan.h"
#include "runtime/config/options.h"
#include "runtime/monitoring/metrics/records.h"
#include "simulator/lockstep/peer_threads.h"
#include "simulator/lockstep/step_clock.h"

namespace gossamer::sim {

class LockstepRounds {
 public:
  // Returns the model or the gradient of a peer.
  using Vectors = std::function<std::span<float>(PeerId)>;

  // The references must outlive this object. REQUIRES: `plan` has one bucket, and the run no fragments.
  LockstepRounds(const ExchangeOptions& options, const Topology& topology, const BufferPlan& plan,
                 PeerThreads& threads);

  // Creates the mixers for the model that all peers start with. Errors: those of compose_mixer().
  Result<> start(const Layout& layout, std::span<const float> model);
  // Starts them again from the common model at the end of the exact start.
  Result<> restart(std::span<const float> model);

  const MixerTraits& traits() const { return traits_; }
  std::size_t payload_capacity() const { return members_.front().mixer->payload_capacity(); }
  Round completed() const { return round_; }

  // Runs a round, and returns what the peers have sent. Only its blocking hops change the vectors.
  // Errors: those of the mixers. REQUIRES: the results of the previous round have been applied.
  Result<std::vector<SentPayload>> run(const Vectors& vectors, double learning_rate);

  // See the methods of Engine. Different groups of peers may call these at the same time.
  void correct_gradient(PeerId peer, std::span<float> gradient, double learning_rate);
  void apply(PeerId peer, std::span<float> vector);
  std::vector<VectorSegment> prepare_lookahead(PeerId peer, std::span<float> model,
                                               std::span<const MomentumRange> momentum);
  void announce_stage(PeerId peer, std::uint8_t stage) { members_[peer].announced_stage = stage; }
  std::uint8_t heard_stage(PeerId peer) const { return members_[peer].heard_stage; }
  SnapshotStore& snapshots(PeerId peer) { return *members_[peer].snapshots; }

  const CorrectionNorms& norms(PeerId peer) const { return members_[peer].norms; }
  Staleness staleness(PeerId peer) const;

 private:
  // An encoded payload. Its memory is used again once all receivers have mixed it.
  struct Encoding {
    Buffer<std::byte> memory;
    PayloadHeader header;
    std::vector<PeerId> to;  // emptied by deliver()
    std::optional<std::uint32_t> hop;
    std::size_t readers = 0;
  };
  // A payload that has reached a receiver.
  struct Received {
    Await key;
    Encoding* encoding = nullptr;
    std::size_t index = 0;  // into sent_
  };
  struct LastRound {
    PeerId sender = 0;
    Round round = 0;
  };
  struct Member {
    std::unique_ptr<Mixer> mixer;
    CorrectionNorms norms;
    EngineSetup setup = {};  // for `snapshots`
    std::unique_ptr<SnapshotStore> snapshots = {};
    OpenRound round = {};
    std::uint8_t announced_stage = 0;
    std::uint8_t heard_stage = 0;
    std::vector<std::unique_ptr<Encoding>> encodings = {};
    std::vector<LastRound> heard = {};  // ordered by sender

    // The state of the current chunk.
    ChunkExchange* exchange = nullptr;
    Plan plan = {};
    std::uint32_t phase = 0;  // counts the plans
    bool is_done = false;
    std::vector<Encoding*> outbox = {};
    std::vector<Received> inbox = {};
    std::vector<Encoding*> used = {};  // since the last deliver()
  };
  struct Group {
    std::unique_ptr<Compressor> codec;
    std::shared_ptr<ScratchPool> pool = std::make_shared<ScratchPool>();
  };

  void choose_edges(PeerId rank);
  bool is_dense_average() const;
  Result<> average_chunk(std::uint32_t chunk, const Vectors& vectors);
  Result<> run_hops(std::uint32_t first, std::uint32_t end, const Vectors& vectors, double learning_rate);
  void begin_hops(PeerId rank, std::uint32_t first, std::uint32_t end, std::span<float> vector,
                  double learning_rate);
  Result<> begin_chunk(PeerId rank, std::uint32_t chunk);
  Result<> set_plan(PeerId rank, Plan plan);
  Result<> receive(PeerId rank);
  Result<> mix(PeerId rank, std::span<const Arrival> arrivals);
  void collect_result(PeerId rank);
  template <class Item>
  void note_senders(Member& member, const std::vector<Item>& items, PeerId Item::*sender) const;
  bool deliver(std::uint32_t chunk);

  const ExchangeOptions& options_;
  const Topology& topology_;
  const BufferPlan& plan_;
  const std::vector<Bucket>& chunks_;
  PeerThreads& threads_;
  const bool uses_graph_;  // if not, its edges may be too many to list
  MixerTraits traits_;
  std::uint32_t blocking_hops_ = 0;  // the first ones of a round, which mix in place
  std::vector<Group> groups_;
  std::vector<Member> members_;  // by rank
  Round round_ = 0;
  std::vector<SentPayload> sent_;  // in the current round
};

}  // namespace gossamer::sim
