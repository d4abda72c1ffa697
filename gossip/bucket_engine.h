// Runs the rounds of one bucket. The topology selects the neighbours, the mixer encodes and decodes payloads,
// and the transport carries them. The correction is stored here until the trainer applies it.
//
// Engine (engine.h) owns one BucketEngine per bucket, polls the shared transport and dispatches payloads. The
// rules for rounds and views in engine.h apply to each bucket separately.
//
// Not thread-safe.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <span>
#include <string>
#include <vector>

#include "base/clock.h"
#include "base/memory.h"
#include "base/result.h"
#include "gossip/engine.h"
#include "gossip/mixer.h"
#include "gossip/view.h"
#include "kernels/buffer.h"
#include "topologies/topology.h"
#include "transports/channel.h"

namespace gossamer {

class BucketEngine {
 public:
  // `bucket` is the ID used in payload headers and `size` the number of elements. All references must outlive
  // this object.
  BucketEngine(const EngineSetup& setup, std::uint32_t bucket, std::size_t size, const Clock& clock,
               const Topology& topology, Mixer& mixer, Transport& transport, Stream& stream);

  Mixer& mixer() { return mixer_; }
  const MixerTraits& traits() const { return traits_; }

  // See the Engine methods of the same names.
  bool can_publish() const;
  void resume(Round next_round);
  void enter(const View& view, Round first_round);
  void install(const View& view);
  const View& view() const { return views_.back().view; }
  std::vector<PeerId> neighbours() const;
  bool needs_publish() const {
    return traits_.asynchronous && !published_ && (setup_.elastic || requested_ || !early_.empty());
  }
  bool needs_exchange() const { return traits_.server && owed_ && open_.empty(); }
  void publish(std::span<const float> vector, double learning_rate);
  std::size_t open_rounds() const { return open_.size(); }
  bool correction_ready() const { return pending_ || !unmixed_.empty(); }
  // Serializes the pending correction, if any. REQUIRES: !EngineSetup::trainer_waits.
  void save_correction(Writer& to) const;
  void load_correction(Reader& from);
  std::span<float> apply(std::span<float> vector);
  std::vector<PeerId> waiting_for() const;
  const EngineStats& stats() const { return stats_; }
  Round next_round() const { return next_round_; }
  std::optional<Round> requested_round() const;

  // Engine::step() calls these, in this order.
  void lost(std::span<const PeerId> peers);
  void listen();  // async only: opens channels for incoming requests
  Result<> take(const Arrival& arrival);
  void take(const Request& request);
  Result<> advance();
  Result<> make_room();

  // The time at which advance() must run even if nothing arrives.
  Time next_deadline() const;
  // Whether all replies to asynchronous requests have been sent.
  bool replies_sent() const { return replies_.empty(); }

 private:
  // Time to wait for a payload before requesting it. The timeout quadruples after each request.
  static constexpr Duration kRequestAfter = std::chrono::milliseconds(10);
  static constexpr Duration kRequestAfterMax = std::chrono::minutes(1);

  struct Key {
    Round round;
    Phase phase;
    PeerId from;
    friend auto operator<=>(const Key&, const Key&) = default;
  };
  struct Pending {  // a payload not yet sent to all of its receivers
    Outgoing what;
    std::optional<SendBuffer> buffer;  // set when the payload is encoded
    PayloadHeader header;
    bool kept = false;  // the buffer belongs to the round (OpenRound::kept)
  };
  struct OpenRound {
    RoundInfo info;
    Neighbourhood edges;
    std::vector<Pending> sends;
    std::vector<Await> awaits;
    Buffer<float> snapshot;          // only if rounds overlap
    std::optional<SendBuffer> kept;  // the payload, if it serves as the snapshot
    std::vector<Arrival> last;       // payloads that apply() will mix
    Time opened;
    std::optional<Time> grace_deadline;  // backup workers: end of the wait for stragglers
    std::vector<PeerId> unaware;         // senders that learn of this round only through a request
    Duration timeout = kRequestAfter;
    Time request_due;
  };
  struct Reply {  // reply to an asynchronous request
    RoundInfo info;
    std::vector<Pending> sends;
  };

  struct Early {  // asynchronous request received before the first publish()
    Arrival arrival;
    Buffer<std::byte> bytes;  // a copy, because the average needs the mailbox
  };

  struct ViewGraph {  // a view and the graph of its members
    View view;
    std::unique_ptr<Topology> reduced;  // set if some ranks are not members
  };

  const Topology& graph(const ViewGraph& view) const { return view.reduced ? *view.reduced : topology_; }
  ViewGraph with_graph(const View& view) const;
  bool view_ends() const;
  void next_view();
  void forget(PeerId peer);
  Result<> reply(const Arrival& arrival);
  Result<> keep(const Arrival& arrival);
  Buffer<std::byte> copy_of(const Arrival& arrival);
  void release(const Arrival& arrival);
  void reply_to_early_requests();
  Failure unexpected_payload(const Arrival& arrival) const;
  void drop_gone(std::vector<Pending>& sends);
  void drop_served(std::vector<Pending>& sends);
  Result<bool> advance(OpenRound& round);
  Result<> encode(const RoundInfo& info, Pending& pending);
  void finish(OpenRound& round);
  bool mixes_late() const;
  bool vector_moves() const {
    return mixes_late() && traits_.payload_is_snapshot && size_ == setup_.vector_size;
  }
  std::span<float> elsewhere(std::span<float> vector, std::optional<SendBuffer>* buffer);
  void move_home(std::optional<SendBuffer> buffer);
  Result<bool> pump_sends(const RoundInfo& info, std::vector<Pending>& sends);
  Result<bool> pump_arrivals(OpenRound& round);
  bool skip_missing(OpenRound& round, const std::vector<Await>& missing);
  bool lag_limit_reached() const;
  Result<> check_missing() const;
  void collect_result(const RoundInfo& info);
  bool awaited(const Key& key) const;
  void request(OpenRound& round);
  Result<> check(const OpenRound& round) const;
  std::string describe_waiting(const OpenRound& round) const;
  std::vector<PeerId> waiting_for(const OpenRound& round) const;

  EngineSetup setup_;
  std::uint32_t bucket_;
  std::size_t size_;
  const Clock& clock_;
  const Topology& topology_;
  Mixer& mixer_;
  const MixerTraits traits_;
  Transport& transport_;
  Stream& stream_;

  std::deque<ViewGraph> views_;  // the front applies to the next round
  bool published_ = false;       // publish() has been called
  bool owed_ = false;            // the last publish() was skipped
  Round next_round_ = 0;
  std::size_t skips_ = 0;  // consecutive skipped exchanges
  std::map<Round, OpenRound> open_;
  std::vector<Buffer<float>> snapshots_;  // free list
  std::vector<std::size_t> slots_;        // free list
  std::vector<Reply> replies_;
  std::vector<Early> early_;

  // Allocated when first used.
  Buffer<float> snapshot_;
  Buffer<float> add_;  // output of Mixer::result()
  Buffer<float> sum_;  // accumulated pending correction
  double a_ = 1;
  bool pending_ = false;
  std::optional<SendBuffer> home_;  // the send buffer that holds the trainer's vector, if any
  bool home_shown_ = false;         // published, so neighbours may be reading it: do not modify
  std::span<float> first_home_;     // the trainer's memory
  std::map<Round, OpenRound>::node_type unmixed_;  // the closed round that apply() will mix
  std::optional<Error> failed_;                    // error in publish() or apply(), returned by advance()

  std::map<Key, Arrival> waiting_;           // early arrivals; they occupy mailbox slots
  std::map<Key, Buffer<std::byte>> copies_;  // early arrivals copied out by make_room()
  bool has_phases_ = false;                  // rounds have more than one phase
  std::set<Key> missing_;                    // late payloads of rounds that have already closed
  std::optional<Round> requested_;           // the latest round that a peer has requested
  std::vector<PeerId> requesters_;           // asynchronous: peers that may send requests
  std::set<PeerId> gone_;
  EngineStats stats_;
};

}  // namespace gossamer
