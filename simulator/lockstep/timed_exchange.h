// The payloads of one exchange of a StepClock, and each peer's way through them.
//
// Runs on the event queue's thread.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "gossip/round_pacer.h"
#include "simulator/lockstep/connections.h"

namespace gossamer::sim {

using TimedPayloads = std::span<TimedPayload* const>;

// The payloads of one exchange, grouped by one of their ends. Each group is ordered by chunk and phase.
class PayloadsByPeer {
 public:
  PayloadsByPeer(std::span<TimedPayload> payloads, std::size_t peers, PeerId SentPayload::*end,
                 std::uint32_t SentPayload::*phase);

  TimedPayloads of(PeerId peer) const {
    return {sorted_.data() + starts_[peer], sorted_.data() + starts_[peer + 1]};
  }

 private:
  std::vector<TimedPayload*> sorted_;
  std::vector<std::size_t> starts_;
};

// A round, its blocking or its delayed hops, or an all-reduce of the warm-up.
struct TimedExchange {
  struct Rules {
    Round round = 0;
    std::size_t active_chunks = 0;  // of one peer at a time
    bool is_all_reduce = false;     // a sender waits for its receiver's request, and not for a RoundPacer
  };

  TimedExchange(std::vector<TimedPayload> all, std::size_t peers, Rules how);

  const Rules rules;
  std::vector<TimedPayload> payloads;
  const PayloadsByPeer sent;
  const PayloadsByPeer received;
};

// One peer's part of one exchange at a time.
class PeerExchange {
 public:
  // `connections` must outlive this object. `pacer` may be null.
  PeerExchange(PeerId rank, Connections& connections, std::unique_ptr<RoundPacer> pacer)
      : rank_(rank), connections_(connections), pacer_(std::move(pacer)) {}

  // REQUIRES: none is open.
  void open(std::shared_ptr<const TimedExchange> exchange);
  bool is_open() const { return exchange_ != nullptr; }
  // Sends and receives what it can, and closes the exchange if that was all.
  void advance();

 private:
  // The states are those of ChunkExchange (gossip/open_round.h).
  struct Chunk {
    enum class State : std::uint8_t { deferred, active, passive, done };

    // Returns false if there is none.
    bool begin_next_phase();

    TimedPayloads later_sends;
    TimedPayloads later_awaits;
    State state = State::deferred;
    // Of the current phase.
    TimedPayloads sends = {};  // empty once all are sent
    TimedPayloads awaits = {};
    TimedPayloads missing = {};  // the awaits from the first one that has not landed
    bool has_opened = false;
  };

  const Chunk* advance_chunks();
  bool advance_chunk(Chunk& chunk);
  bool send(TimedPayloads payloads);

  PeerId rank_;
  Connections& connections_;
  std::unique_ptr<RoundPacer> pacer_;
  std::shared_ptr<const TimedExchange> exchange_;
  std::vector<Chunk> chunks_;
  std::size_t active_chunks_ = 0;
};

}  // namespace gossamer::sim
