// This peer's view of the run: the latest known incarnation of each rank and whether it is alive.
//
// An incarnation is one process that has held a rank. Its number grows each time that the rank is restarted.
// A higher incarnation supersedes a lower one, and the departure of an incarnation supersedes its arrival.
// Changes can therefore be applied in any order and more than once. The table performs no I/O: it appends
// each change to its log(), which the owner forwards to other peers, and notifies the Observer.
//
// Use it only on the control thread.
#pragma once

#include <optional>
#include <set>
#include <string>
#include <vector>

#include "runtime/control/control.h"
#include "runtime/control/mesh/membership_log.h"

namespace gossamer::control {

// Returns true if the peer announced the departure itself.
bool is_graceful(wire::Departure::Kind kind);
std::string_view describe(wire::Departure::Kind kind);
// Checks that the fields of a received member are in range.
bool is_valid(const wire::Member& member, std::size_t peers);

class MemberTable {
 public:
  enum class Status : std::uint8_t { alive, left, dead };
  // The life cycle of the local peer.
  enum class Phase : std::uint8_t { joining, active, leaving, evicted, stopped };

  class Observer {
   public:
    // A live member died or left.
    virtual void on_departure(const wire::Departure& departure) = 0;
    // An incarnation departed whose arrival this peer never saw.
    virtual void on_unseen_departure(const wire::Departure& departure) = 0;
    virtual void on_arrival(PeerId rank) = 0;
    virtual void on_broadcast(const wire::Broadcast& broadcast) = 0;
    // The log has grown. Follows each of the events above.
    virtual void on_membership_changed() = 0;
    virtual void on_evicted(const std::string& reason) = 0;

   protected:
    ~Observer() = default;
  };

  MemberTable(bool elastic, Observer& observer) : elastic_(elastic), observer_(observer) {}

  // Enters the active phase. REQUIRES: `roster` has been validated.
  void initialize(const wire::Roster& roster, PeerId self);
  void begin_leaving() { phase_ = Phase::leaving; }
  void evict_self(const std::string& reason);
  void stop() { phase_ = Phase::stopped; }

  Phase phase() const { return phase_; }
  bool active() const { return phase_ == Phase::active; }
  bool in_run() const { return active() || phase_ == Phase::leaving; }

  std::uint64_t run_id() const { return run_id_; }
  const wire::InitialNetwork& network() const { return network_; }
  PeerId self() const { return self_; }
  std::size_t size() const { return members_.size(); }
  const wire::Member& operator[](PeerId rank) const { return members_[rank]; }
  const wire::Member& local() const { return members_[self_]; }
  Status status(PeerId rank) const { return status_[rank]; }
  bool alive(PeerId rank) const { return status_[rank] == Status::alive; }
  bool shares_machine(PeerId rank) const {
    return members_[rank].place().machine() == local().place().machine();
  }
  // Whether this peer can connect to the member.
  bool can_dial(PeerId rank) const { return !members_[rank].outbound_only() || shares_machine(rank); }
  // Whether neither can connect to the other, so that a third member must relay their messages.
  bool is_separated(PeerId rank) const { return !can_dial(rank) && local().outbound_only(); }
  void set_address(PeerId rank, const std::string& address) { members_[rank].set_address(address); }
  // Whether the member has left because the run is ending.
  bool ends_run(PeerId rank) const;
  const MembershipLog& log() const { return log_; }
  // Set if the local peer joined a run in progress.
  const std::optional<wire::Arrival>& local_arrival() const { return local_arrival_; }

  // The nearest live peers after this one on the ring of ranks (overlay.h).
  std::set<PeerId> successors() const { return nearest_alive(true); }
  // The live peers to which this one's long links across the ring lead.
  std::set<PeerId> far_successors() const { return far_alive(true); }
  // Both of the above, and the corresponding peers in the opposite direction.
  std::set<PeerId> neighbours() const;
  // Whether a departure has shown that all other peers are about to leave as well.
  bool run_is_ending() const { return run_is_ending_; }
  // Returns the rank that admits rejoining peers: the lowest live rank not known to be leaving. Ranks that
  // accept no connections come last. They all stay connected to the leader, which forwards calls to them.
  std::optional<PeerId> leader() const;

  // Merges a change into the table. Stale and invalid changes are ignored.
  void apply(const wire::Departure& departure);
  void apply(const wire::Arrival& arrival);
  void apply(const wire::Broadcast& broadcast);
  // Records a failure that this peer detected. Does nothing if the rank has already departed.
  void declare_dead(PeerId rank, wire::Departure::Kind kind, Duration silent = {});
  // Adds a new incarnation of a departed rank.
  void add(const wire::Arrival& arrival);
  // Appends a message from the local peer to the log.
  void broadcast(std::string topic, std::string content);
  // Appends the local peer's own departure to the log.
  void log_local_departure(wire::Departure::Kind kind) { log_.add(make_departure(self_, kind)); }

 private:
  PeerId rank_at(std::size_t distance, bool ascending) const;
  std::set<PeerId> nearest_alive(bool ascending) const;
  std::set<PeerId> far_alive(bool ascending) const;
  wire::Departure make_departure(PeerId rank, wire::Departure::Kind kind) const;
  void remove(PeerId rank, wire::Departure departure);

  const bool elastic_;
  Observer& observer_;
  Phase phase_ = Phase::joining;
  std::uint64_t run_id_ = 0;
  wire::InitialNetwork network_;
  PeerId self_ = 0;
  std::vector<wire::Member> members_;
  std::vector<Status> status_;
  MembershipLog log_;
  std::uint64_t broadcasts_ = 0;  // sent by the local peer
  bool run_is_ending_ = false;
  std::optional<wire::Arrival> local_arrival_;
};

}  // namespace gossamer::control
