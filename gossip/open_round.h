// The state of a round that has been published and has not closed yet.
//
// BucketEngine (bucket_engine.h) owns these records and drives them. It passes them to the classes that
// implement one aspect of a round each: SnapshotStore, AsyncRounds and BackupWorkers. Nothing here does any
// I/O.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <map>
#include <optional>
#include <set>
#include <vector>

#include "base/clock.h"
#include "gossip/inbox.h"
#include "gossip/mixer.h"
#include "kernels/buffer.h"

namespace gossamer {

// A payload that has not been sent to all of its receivers yet.
struct UnsentPayload {
  Outgoing what;                     // `what.to` lists the remaining receivers
  std::optional<SendBuffer> buffer;  // set once the payload is encoded
  PayloadHeader header;
  Stream::Mark encoded = 0;  // the buffer is filled when the stream reaches this mark
};

// The progress of one chunk in one round.
struct ChunkExchange {
  enum class State : std::uint8_t {
    deferred,  // starts by sending, and waits because too many chunks are in flight
    active,    // has started by sending, and counts towards EngineSetup::max_active_chunks
    passive,   // starts by receiving, so the limits of its senders already apply to it
    done,
  };

  // Starts the phase that the mixer has planned.
  void set_plan(Plan plan);
  // Identifies an awaited payload in the inbox.
  Inbox::Key key_of(const Await& await) const { return {info.round, info.chunk, await.phase, await.from}; }

  State state = State::passive;
  bool queued = false;    // it is in OpenRound::queue
  bool in_place = false;  // it mixes the trainer's vector instead of a snapshot
  RoundInfo info;
  std::uint64_t mixed_bytes = 0;     // of the payloads that it has received
  std::uint64_t expected_bytes = 0;  // what the mixer expects that to reach, or 0

  // What remains of the current phase.
  std::vector<UnsentPayload> sends;
  std::vector<Await> awaits;
  bool continues = false;  // see Plan::continues

  // Managed by SnapshotStore.
  Buffer<float> snapshot;  // empty in asynchronous and in-place rounds
  Buffer<float> staged;    // the values in fp32, if they are stored in another form

  // Set by BackupWorkers: when the current phase stops waiting for its slowest senders.
  std::optional<Time> grace_deadline;
};

struct OpenRound {
  // Schedules a visit to `exchange`, unless it is deferred, done or scheduled already.
  void enqueue(ChunkExchange& exchange);
  // Removes the edges to and from `peer` from all hops.
  void drop_edges(PeerId peer);
  // Adds the peers to `unaware` that the current phase of `exchange` awaits, but sends nothing to.
  void find_unaware_senders(const ChunkExchange& exchange);

  bool all_chunks_done() const { return first_unfinished == exchanges.size(); }
  // Whether the round may be waiting for a peer that has received no payload of it.
  bool needs_request() const;
  // The peers whose payloads a started exchange awaits, and does not find in `inbox`.
  std::set<PeerId> missing_senders(const Inbox& inbox) const;
  // The peers to which a started exchange has yet to send a payload.
  std::set<PeerId> unserved_receivers() const;
  // The bytes of the payloads that have been mixed.
  std::uint64_t mixed_bytes() const;
  // What mixed_bytes() will reach, according to the mixer or else to the chunks that are done.
  std::optional<std::uint64_t> expected_bytes() const;

  RoundInfo info;
  std::vector<Neighbourhood> hops;  // this peer's edges in each hop
  bool in_place = false;            // the current hops mix the trainer's vector
  bool cut_short = false;           // it has lost a neighbour that it still needed
  Time opened;

  std::vector<ChunkExchange> exchanges;  // by chunk
  std::deque<ChunkExchange*> queue;      // exchanges that may be able to make progress, in FIFO order
  std::size_t active = 0;                // number of active exchanges
  std::size_t next_deferred = 0;         // no exchange before this index is deferred
  std::size_t first_unfinished = 0;      // all exchanges before this index are done

  // A peer that has finished training opens a round only when it receives a payload or a request for it.
  std::set<PeerId> unaware;  // senders that get no payload from this peer, and so may need a request
  Duration request_interval{};
  Time request_due;

  // Managed by AsyncRounds.
  Time overdue;            // from then on, the round may be set aside
  bool set_aside = false;  // later rounds do not wait for it
};

// The open rounds of one bucket, by number.
using OpenRounds = std::map<Round, OpenRound>;

}  // namespace gossamer
