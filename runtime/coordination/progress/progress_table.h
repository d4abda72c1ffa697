// Tells peers how far the others have come, so that they can end loops and evaluations together.
//
// Each peer has one record of its own progress, and keeps the latest record that it has received from each
// other peer. A record travels in two ways, so nothing is sent in an ordinary step:
//
//   - send_to() sends it once, to one peer or to all.
//   - A peer that has called watch() gets it whenever it changes, also while its owner computes.
//
// The readers are the Evaluator, the LoopFollower and, in an asynchronous run, JobProgress.
//
// Obtain it from RunConnection::peer_progress(). Only answer() may run on the background thread. Errors:
// corrupt for a malformed message; those of Group::send().
#pragma once

#include <compare>
#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <set>
#include <vector>

#include "runtime/group/group.h"

namespace gossamer {

// The steps of the job that a loop covers. If all peers run the same loops, any two of those either have the
// same end or are disjoint, however far apart the peers are.
struct LoopRange {
  std::uint64_t begin = 0;
  std::uint64_t end = 0;

  bool conflicts_with(const LoopRange& other) const;
  auto operator<=>(const LoopRange&) const = default;
};

// The record of one peer. It covers that peer's current session.
struct PeerProgress {
  // The table sets these two from the session, until `finished`.
  std::uint64_t position = 0;  // see runtime/group/data_plane/position.h
  CallId last_call;            // between steps: the latest collective that the peer has begun
  // The table sets this for a watcher: the first iteration from its `since` on that had a collective.
  std::optional<std::uint64_t> next_collective_step;

  std::optional<std::uint64_t> epoch_step;  // the step at which the latest epoch began
  bool finished = false;                    // the program has ended its training at `position`
  std::uint64_t evaluations_ended = 0;      // counts only joint evaluations

  // Only in asynchronous runs; see job_progress.h.
  LoopRange loop;                                 // the latest loop that has a total
  bool loops_differ = false;                      // the peer has found two loops that conflict
  std::optional<std::uint64_t> first_collective;  // the step in which its loop made the first collective call

  bool operator==(const PeerProgress&) const = default;
};

class ProgressTable final : public Protocol {
 public:
  // `group` must outlive the last call of this object.
  explicit ProgressTable(Group& group) : group_(group) {}

  Result<> answer() override;

  // ---- This peer's record.

  PeerProgress own() const;
  // Applies `change` to the record, and tells the watchers.
  Result<> update(const std::function<void(PeerProgress&)>& change);
  // Tells the watchers at once if the position has changed. They would otherwise learn it from the next
  // answer().
  Result<> tell_watchers();
  // Records that the iteration `step` makes a collective call.
  void note_collective(std::uint64_t step);
  // `to` may be kAllPeers.
  Result<> send_to(PeerId to);

  // ---- The records of the others.

  // Returns the latest record of `peer`, unless that is from an earlier process of its rank.
  std::optional<PeerProgress> of(PeerId peer) const;
  // Returns all of those.
  std::vector<PeerProgress> records() const;
  // Returns every record that has arrived since the last call, including those that others have replaced.
  std::vector<PeerProgress> take_news();

  // Asks `peer` for its record, and for each later change. Does nothing if it has been asked with the same
  // `since`, which is the step of this peer's state.
  Result<> watch(PeerId peer, std::uint64_t since);
  // Returns the last reply to that request, if there is one.
  std::optional<PeerProgress> watched(PeerId peer) const;

 private:
  // Messages to all peers are not ordered with direct ones, so a record says how new it is.
  struct Received {
    Incarnation incarnation = 0;
    std::uint64_t version = 0;
    PeerProgress record;
  };

  // The two ends of a watch.
  struct Watch {
    std::uint64_t since = 0;
    std::optional<PeerProgress> last_reply = {};
  };

  Result<> receive_records();
  Result<> receive_requests();
  void read_position();
  std::optional<std::uint64_t> next_collective_step(std::uint64_t since) const;
  // `since` is set in a reply to a watcher.
  Result<> send_record(PeerId to, const PeerProgress& record, std::optional<std::uint64_t> since);

  Group& group_;

  // Guarded by Group::exclude_background().
  PeerProgress own_;
  std::uint64_t sent_records_ = 0;
  std::set<std::uint64_t> collective_steps_;  // the recent iterations that had a collective call
  std::uint64_t remembered_from_ = 0;         // earlier ones have been dropped from that set
  std::map<PeerId, Received> received_;
  std::vector<PeerProgress> news_;
  std::map<PeerId, Watch> watched_;   // by this peer
  std::map<PeerId, Watch> watchers_;  // of this peer
};

}  // namespace gossamer
