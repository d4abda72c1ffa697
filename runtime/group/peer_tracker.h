// Tracks which peers are alive and which are members. It is the session's event handler for the control
// plane.
//
// After rendezvous(), the session calls poll() in every step and while it waits. poll() fetches messages and
// reports of failures, and advances the protocols that this class owns: Elastic, Barrier and
// ControlAllReduce. With fixed membership, a lost peer becomes an error. In an elastic run it leads to a new
// view, which is a numbered list of the members, and to an event for the SessionObserver.
//
// Threads. While the training thread of an elastic run computes, the background thread of the ProtocolDriver
// handles the events, so that membership changes do not wait for the end of a step. What it finds, including
// errors, reaches known() and the observer only in the training thread's next poll(). With fixed membership,
// that thread only fetches the messages for the driver's protocols.
#pragma once

#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <set>
#include <vector>

#include "runtime/group/barrier.h"
#include "runtime/group/control_all_reduce.h"
#include "runtime/group/data_plane/data_plane.h"
#include "runtime/group/data_plane/messenger.h"
#include "runtime/group/data_plane/position.h"
#include "runtime/group/elastic.h"
#include "runtime/group/protocol_driver.h"

namespace gossamer {

class PeerTracker {
 public:
  // The references must outlive this object.
  PeerTracker(const SessionOptions& options, const SessionEnv& env, const SessionPosition& position,
              Messenger& messenger, DataPlane& data)
      : options_(options),
        env_(env),
        position_(position),
        messenger_(messenger),
        data_(data),
        protocols_(env, position) {}

  // Blocks until all peers have joined.
  Result<> rendezvous();
  // Starts the membership protocol of an elastic run, or continues it after a dry run.
  void start_elastic(ModelState& state, PlanTransfer plan);

  ProtocolDriver& protocols() { return protocols_; }
  // Starts the background thread of protocols().
  void start_background();
  // In an elastic run, all methods require this lock of protocols(), except poll(), rank(), size(),
  // is_elastic(), known(), known_peer() and known_host().
  [[nodiscard]] std::unique_lock<std::recursive_mutex> exclude_background() const {
    return protocols_.exclude_background();
  }
  // See Group::greet_joiners().
  void set_greeting(const std::string& topic, std::string bytes);
  // Keeps views from changing between the calls that publish the buckets of one round.
  void set_publishing(bool publishing) { publishing_ = publishing; }
  // Whether the background thread has handled events since the last poll().
  bool is_ahead() const { return is_ahead_; }

  // The run as of the last poll(). It stays consistent with the events that the observer has received.
  struct Known {
    std::size_t members = 0;  // the peers that are admitted
    std::uint32_t view = 0;
    std::optional<PeerId> aggregator;
  };
  struct KnownPeer {
    Incarnation incarnation = 0;
    Incarnation admitted = 0;  // the one that is a member, which may be an earlier one; 0 if none is
    bool alive = false;
  };
  const Known& known() const { return known_; }
  KnownPeer known_peer(PeerId peer) const {
    if (is_elastic()) return known_peers_[peer];
    return {roster_.peers[peer].incarnation, initial_[peer], known_presence_[peer] == Presence::alive};
  }
  const std::string& known_host(PeerId peer) const {
    return is_elastic() ? known_hosts_[peer] : roster_.peers[peer].host;
  }
  // Whether the background thread has seen a later incarnation of `peer` than known() has.
  bool restarted_unnoticed(PeerId peer) const {
    return is_ahead_ && known_peer(peer).incarnation != roster_.peers[peer].incarnation;
  }

  // The accessors from here on include what the background thread has seen, unlike known().
  const Roster& roster() const { return roster_; }
  PeerId rank() const { return roster_.self; }
  std::size_t size() const { return roster_.peers.size(); }
  bool is_elastic() const { return options_.exchange.membership.mode == MembershipMode::elastic; }
  bool is_member(PeerId peer) const {
    if (elastic_) return elastic_->view().has(peer);
    return peer < size() && initial_[peer] != 0;
  }
  // See Group::root().
  PeerId root() const;
  FormerRun former_run() const;
  // The members that take part in a collective at the current step. A joining peer does so from the beginning
  // of its first step on, and is its own only participant until then.
  View participants() const;
  bool is_alive(PeerId peer) const { return presence_[peer] == Presence::alive; }
  bool is_alive(PeerId peer, Incarnation incarnation) const;
  // Starts the next reduction among participants().
  ControlAllReduce& begin_all_reduce(std::string value);
  CallId all_reduce_id() const { return all_reduce_id_; }
  // Sends the reduction's pending messages.
  void flush_all_reduce();
  std::optional<PeerId> aggregator() const { return aggregator_; }
  std::uint32_t view() const { return view_.value_or(0); }
  Elastic* elastic() const { return elastic_.get(); }  // null until start_elastic()
  Barrier& barrier() { return barrier_; }
  // Whether this peer is still joining although the run has finished.
  bool missed_run() const;
  // Whether the run has failed because the training of another peer has diverged.
  bool ended_by_divergence() const { return ended_by_divergence_; }
  // Whether the final barrier is complete, or the aggregator has exited after completing it.
  bool may_leave() const { return barrier_.released() || (shutting_down_ && !is_alive(*aggregator_)); }

  // Handles pending events and messages, and lets protocols() answer; cheap if there are none. Joining peers
  // receive the state only if `between_steps` is set or training has ended. Takes the engine's lock.
  Result<> poll(bool between_steps = false);
  // The transport can detect a lost peer before the control plane, whose error is more informative. Waits
  // briefly for that error, and otherwise returns `error`.
  Error diagnose(Error error);
  // Sends the reason to the other peers and closes the control plane.
  void abort(const Error& error);
  // Sends the reason to the other peers, and makes every later poll() fail with it.
  void withdraw(const Error& error);
  void notify(const Event& event) const;

 private:
  enum class Presence : std::uint8_t { alive, failed, aborted, left };

  bool is_required(PeerId peer) const;
  const std::vector<Incarnation>& member_incarnations() const;
  Result<> check_interrupted() const;
  void update_known();
  bool begin_background_turn();
  void poll_in_background();
  void fetch_in_background();
  void pass_replies_to_watchdog();
  Result<> handle_events(Engine& engine, bool has_events, bool between_steps, bool in_background = false);
  Result<> handle_death(Engine& engine, const Death& death);
  void handle_restart(Engine& engine, const Roster::Entry& peer);
  Result<> handle_aborts(Engine& engine);
  Result<> handle_hangs();
  Result<> check_admission_possible() const;
  Result<> handle_outages();
  Result<> handle_departure(Engine& engine, PeerId peer);
  Result<> advance_elastic(bool between_steps);
  Result<> advance_barrier();
  void remove(Engine& engine, PeerId peer, Presence presence);

  const SessionOptions& options_;
  const SessionEnv& env_;
  const SessionPosition& position_;
  Messenger& messenger_;
  DataPlane& data_;
  ProtocolDriver protocols_;

  Roster roster_;
  std::vector<Presence> presence_;
  SharedVector<Incarnation> initial_;  // each rank's incarnation at the rendezvous; 0 if it was absent
  std::unique_ptr<Elastic> elastic_;
  Barrier barrier_{0, 1};
  ControlAllReduce all_reduce_{0, {}};
  CallId all_reduce_id_;
  std::optional<PeerId> aggregator_;
  std::optional<std::uint32_t> view_;
  std::map<std::string, std::string> greetings_;  // by topic
  std::optional<Error> withdrawal_;
  std::set<PeerId> crashed_;       // members whose program has failed, and that have not returned
  std::set<PeerId> newcomers_;     // joining peers whose rank has never been a member
  std::vector<Event> events_;      // delivered after the lock is released
  bool failure_reported_ = false;  // an error that names the failed peer was returned
  bool shutting_down_ = false;     // a peer has left after the final barrier
  bool ended_by_divergence_ = false;

  // Only the caller's thread uses these four.
  Known known_;
  std::vector<KnownPeer> known_peers_;    // only in an elastic run
  std::vector<std::string> known_hosts_;  // likewise
  std::vector<Presence> known_presence_;  // from which they were derived
  bool publishing_ = false;
  bool is_ahead_ = false;
  std::optional<Error> background_error_;  // returned by the next poll()
};

}  // namespace gossamer
