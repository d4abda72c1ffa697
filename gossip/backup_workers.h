// Straggler mitigation with backup workers: a round may finish without the payloads of its slowest senders.
//
// With EngineSetup::backup_workers = b, a peer mixes once all but b of the awaited payloads, and at least
// one, have arrived. This class decides when to stop waiting, and remembers the skipped payloads so that they
// can be dropped when they arrive. It also bounds staleness: the peer opens no new round while a skipped
// payload is more than EngineSetup::max_lag rounds old. With b = 0, nothing is ever skipped.
//
// BucketEngine calls skip_missing() for an incomplete phase, take_late() for every payload that arrives, and
// lagging_sender() before it opens a round. Not thread-safe.
#pragma once

#include <cstddef>
#include <optional>
#include <set>
#include <span>

#include "base/clock.h"
#include "base/result.h"
#include "gossip/engine_setup.h"
#include "gossip/open_round.h"

namespace gossamer {

class BackupWorkers {
 public:
  explicit BackupWorkers(const EngineSetup& setup)
      : self_(setup.self), max_missing_(setup.backup_workers), max_lag_(setup.max_lag) {}

  // Varies the order of the plan's receivers from round to round. Otherwise the same ones would always be
  // served last, and would always skip this peer's payload.
  void rotate_receivers(Plan& plan, Round round) const;

  // Whether a phase may lack this many payloads.
  bool tolerates(std::size_t missing) const { return missing <= max_missing_; }
  // Returns whether the current phase of `exchange` should now be mixed without the `missing` payloads. If
  // so, rescales the round's mixing weights to make up for them. If not, call again when a payload arrives,
  // or at exchange.grace_deadline if that is set. REQUIRES: tolerates(missing.size()).
  bool skip_missing(OpenRound& round, ChunkExchange& exchange, std::span<const Await> missing, Time now);

  // Records the arrival of a payload. Returns true if it was skipped, so that the caller must drop it.
  bool take_late(const Inbox::Key& key) { return skipped_.erase(key) > 0; }
  // Stops expecting the skipped payloads of a peer that has left.
  void forget(PeerId peer);

  // Returns a sender that is too far behind for this peer to open `next_round`, if there is one.
  std::optional<PeerId> lagging_sender(Round next_round) const;
  // Adds the peers whose skipped payloads have yet to arrive.
  void add_senders(std::set<PeerId>& senders) const;
  // Fails with peer_gone if one of those peers is in `gone`.
  Result<> check_senders(const std::set<PeerId>& gone) const;

 private:
  const PeerId self_;
  const std::size_t max_missing_;
  const std::size_t max_lag_;
  std::set<Inbox::Key> skipped_;  // payloads that have not arrived yet, oldest round first
};

}  // namespace gossamer
