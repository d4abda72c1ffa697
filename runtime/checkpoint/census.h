// Finds the step boundary at which the peers of a fixed run save or stop, and whether their loops end
// together. Asynchronous peers have no common boundary, and use roll_call.h.
//
// A peer that wants something opens a numbered census by sending its standing to peer 0, which queries the
// others. Until the decision, they report every change, and leave only the boundaries before the target of
// the last query. The target is the furthest next boundary of any peer, so no peer waits at a boundary that
// another one has left, and a collective of the script cannot deadlock the census.
//
// A Census has no thread, clock or socket, and sends nothing while no peer wants anything. A peer that does
// not answer never counts as present.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "base/ids.h"
#include "base/result.h"

namespace gossamer {

// Where one peer is.
struct Standing {
  enum class Place : std::uint8_t { training, at_boundary, loop_ended, finished };

  Place place = Place::training;
  std::uint64_t next_boundary = 0;  // the number of boundaries that the peer has left
  std::uint64_t earliest_end = 0;   // no loop of the peer ends before this step
  std::uint64_t collectives = 0;    // the number that the peer has begun
  bool stalled = false;             // the peer has waited for others for longer than timeouts.stall
  std::uint8_t wants = 0;           // caller-defined reasons to gather at a boundary

  friend bool operator==(const Standing&, const Standing&) = default;
};

// Releases the peers that wait at a boundary, or those whose loop has ended at the step `loop_end`.
struct BoundaryDecision {
  std::optional<std::uint64_t> loop_end = {};
  std::uint8_t reasons = 0;  // the union of the peers' wants
  bool common = false;       // all peers are there
};

struct BoundaryPlan {
  std::uint64_t target = 0;  // the peers may leave all earlier boundaries
  std::optional<BoundaryDecision> decision = {};
};

// `answers` has no value for silent peers. `target` is that of the previous plan of this census, or 0.
BoundaryPlan decide_boundary(std::span<const std::optional<Standing>> answers, std::uint64_t target);

class Census {
 public:
  Census(PeerId self, std::size_t peers) : self_(self), answers_(self == 0 ? peers : 0) {}

  // The caller keeps it current, except for `next_boundary`. Only try_leave() ends a stay at a boundary or at
  // the end of a loop.
  Standing& own() { return own_; }
  // Returns no value while this peer must stay, and a decision without reasons if there is nothing to do.
  std::optional<BoundaryDecision> try_leave();

  // Messages between two peers must stay in order. Errors: corrupt.
  Result<> receive(PeerId from, std::string_view bytes);
  // Call after every change. Returns the messages to send, with their receivers.
  std::vector<std::pair<PeerId, std::string>> take_messages();

 private:
  bool takes_part() const { return target_ || own_.wants != 0 || own_.place == Standing::Place::loop_ended; }
  void report();
  void coordinate();
  void close(const BoundaryDecision& decision);
  void leave();

  const PeerId self_;
  Standing own_;
  std::uint64_t number_ = 0;                      // of the open or the next census
  std::optional<std::uint64_t> target_;           // set once peer 0 has queried
  std::optional<Standing> reported_;              // in this census
  std::optional<BoundaryDecision> decision_;      // until try_leave() returns it
  std::vector<std::optional<Standing>> answers_;  // on peer 0, by rank
  bool has_news_ = false;                         // `answers_` has changed
  std::vector<std::pair<PeerId, std::string>> messages_;
};

}  // namespace gossamer
