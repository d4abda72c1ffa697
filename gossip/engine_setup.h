// The settings and counters of an Engine. engine.h explains the terms that they use.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <limits>
#include <map>

#include "base/clock.h"
#include "base/ids.h"
#include "base/result.h"
#include "gossip/fragment_schedule.h"

namespace gossamer {

struct EngineSetup {
  PeerId self = 0;
  std::size_t peers = 0;        // the number of ranks, including those that are not members
  std::size_t vector_size = 0;  // elements
  // How many synchronous rounds may be in flight at once. Must match MixerSetup::max_open_rounds.
  std::size_t max_open_rounds = 1;
  // Asynchronous algorithms: how many consecutive publish() calls may skip their exchange because the
  // previous one is still open.
  std::size_t max_skips = 8;
  // How many payloads may be missing when a phase completes. At least one must arrive.
  std::size_t backup_workers = 0;
  std::size_t max_lag = 0;  // maximum age of such a missing payload, in rounds
  // The trainer does not access the vector between publish() and apply(). Unless rounds overlap or are
  // asynchronous, step() then mixes the vector in place, without a snapshot.
  bool trainer_waits = false;
  // If `trainer_waits` is false: the first this many hops of a round still mix in place, and the trainer
  // waits until Engine::mixes_in_place() is false. Requires a mixer with more hops, and `max_open_rounds`
  // of 1.
  std::uint32_t blocking_hops = 0;
  // How many chunks may be in flight, over all buckets and rounds.
  std::size_t max_active_chunks = std::numeric_limits<std::size_t>::max();
  // The mixers overwrite each snapshot with its correction (RoundInfo::lent_snapshot), so a chunk needs no
  // fp32 temporary. If the trainer waits, they borrow its vector instead. Requires synchronous rounds, no
  // `blocking_hops`, and `max_open_rounds` of 1.
  bool lends_snapshots = false;
  // A round exchanges only the chunks that start in its fragment of their bucket, and all rounds of a sweep
  // use the same graphs. Several fragments require `max_open_rounds` of 1, and a gradual schedule if the
  // algorithm is asynchronous.
  FragmentSchedule fragments = {};
  bool fragment_momentum = true;  // delayed rounds on a gradual schedule keep a FragmentMomentum
  // Priority scheduling: submit only enough payloads to keep the network busy, and always send the waiting
  // bucket with the lowest index next, which the forward pass needs first.
  bool prioritize_first_buckets = false;
  // Lets the channels hold a hop back until the previous one has arrived. That can outlast the round, so
  // step() must also be called between rounds.
  bool orders_hops = false;
  // All peers exchange along the edges that the topology has for each round. If these vary, the engine then
  // opens them ahead of time (edge_opener.h), and sends one round after the other (round_pacer.h).
  bool follows_schedule = false;
  // step() fails with timed_out if a round stays open for this long.
  Duration round_timeout = std::chrono::seconds(60);
  bool elastic = false;       // a lost peer is not an error; rounds wait for the next view
  bool has_messages = false;  // see Engine::messages()
  // Optional. Runs at the start of step(), so an error prevents published vectors from being sent.
  std::function<Result<>()> before_step = {};
};

struct EngineStats {
  Round rounds = 0;                 // closed by every bucket
  Duration round_time{};            // for which they were open, in total
  Round cut_short = 0;              // rounds during which a neighbour left
  Round skipped = 0;                // asynchronous exchanges skipped because the previous one was open
  std::uint64_t dropped = 0;        // payloads that arrived after their round had closed
  double correction_norm = 0;       // 2-norm of the last correction of the whole vector
  std::uint64_t payloads_sent = 0;  // summed over all buckets
  std::uint64_t payloads_received = 0;
  std::map<PeerId, Round> last_from;  // latest round received from each sender
};

}  // namespace gossamer
