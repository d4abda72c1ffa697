// Simulated control plane with the guarantees of runtime/control/.
//
// SimControlBus connects all peers, and each incarnation accesses it through a SimControl. Messages between
// live peers arrive in order and exactly once. Each peer learns of failures, departures and rejoins after an
// independent random delay. For any rank it observes the old incarnation's failure, then the rejoin, then the
// new incarnation's messages.
//
// Unread messages from, and in-flight messages to, an old incarnation are dropped. A crash loses a random
// suffix of the peer's messages. If an incarnation ends before its rejoin was observed, its end may go
// unreported.
//
// Runs on the event queue's thread.
#pragma once

#include <algorithm>
#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "base/ids.h"
#include "base/random.h"
#include "runtime/control/control.h"
#include "simulator/events.h"
#include "simulator/network_options.h"

namespace gossamer::sim {

class SimControlBus {
 public:
  // `wake` is called when a peer has pending events. `round_trip` and `bandwidth` are those of the roster.
  SimControlBus(EventQueue& queue, Delay delay, std::size_t peers, std::uint64_t seed,
                std::function<void(PeerId)> wake, Duration round_trip, double bandwidth,
                std::set<PeerId> closed_ports);

  // Registers a join request. The run starts when all peers have registered. Later, a peer may rejoin once
  // its previous incarnation is known to be gone.
  void arrive(PeerId peer, std::string address, std::optional<FormerRun> former = {});
  // Withdraws the request of a process that has exited.
  void withdraw(PeerId peer) { arrived_[peer].reset(); }
  bool has_arrived(PeerId peer) const { return arrived_[peer].has_value(); }
  // The waiting peer that forms the run again once it is over(), if any.
  std::optional<PeerId> elected() const;
  // Makes that peer the only live one.
  Roster form_run(PeerId peer);
  bool partitioned() const { return !partitions_.empty(); }
  // Starts the run if at least `min_peers` have registered.
  void start_with(std::size_t min_peers);
  // Starts a new run in place of one that is over(), if at least `min_peers` new processes have registered
  // and no former member has.
  void relaunch_with(std::size_t min_peers);
  std::uint64_t relaunches() const { return relaunches_; }
  // Returns nullopt until the peer is admitted.
  std::optional<Roster> joined(PeerId peer);
  bool begun() const { return begun_; }
  bool over() const {
    return begun_ && std::none_of(now_.begin(), now_.end(), [](const State& one) { return one.alive; });
  }

  // Declares the peer's current incarnation dead. The others are notified after at least `noticed_after`, and
  // the peer has been silent for `silent` until now.
  void died(PeerId peer, Duration noticed_after, Death::Cause how, Duration silent = {});
  // Records a graceful departure, at or before the end of the run.
  void left(PeerId peer, bool run_ended);

  // Holds the messages that cross `cut`, and admits no peer, until it ends. If it outlasts `timeout`, each
  // side declares the other dead. `cut` must outlive the bus.
  void partition(const PartitionFault& cut, Duration timeout);
  // Whether a partition made the current incarnations of two peers declare each other dead.
  bool separated(PeerId a, PeerId b) const {
    return separated_.contains({a, incarnation(a), b, incarnation(b)});
  }

  Incarnation incarnation(PeerId peer) const { return now_[peer].incarnation; }
  bool alive(PeerId peer) const { return now_[peer].alive; }

  // Returns false if the sender knows that the receiver is gone.
  bool send(PeerId from, PeerId to, std::string topic, std::string bytes);
  // The number of ranks to or from which `peer` has had a direct message, each of which needs a connection.
  // Broadcasts and membership changes do not count, because they use the overlay.
  std::size_t connections(PeerId peer) const { return peer_states_[peer].connected.size(); }
  // The number of calls of send() so far, by topic.
  const std::map<std::string, std::uint64_t>& messages_sent() const { return messages_sent_; }

  // Call these in the order declared.
  std::vector<Death> take_deaths(PeerId peer);
  std::vector<Roster::Entry> take_returns(PeerId peer);
  std::vector<Message> take_messages(PeerId peer);
  std::vector<PeerId> departed(PeerId peer);
  bool run_ended() const { return run_ended_; }

  // Whether `peer` has pending events or messages.
  bool waits(PeerId peer) const;

 private:
  enum class UpdateKind : std::uint8_t { died, left, returned };
  struct State {  // packed, because there are two for each pair of peers
    Incarnation incarnation : 30 = 1;
    bool alive : 1 = true;
    bool left : 1 = false;  // left gracefully

    friend bool operator==(const State&, const State&) = default;
  };
  struct MembershipUpdate {
    PeerId peer;
    Incarnation incarnation;
    UpdateKind what;
    Death::Cause how = Death::Cause::connection_reset;
    Duration silent{};  // see Death
  };
  struct Envelope {
    Message message;
    Incarnation incarnation;  // of its sender
  };
  struct PeerState {              // inbox of a peer's current incarnation
    std::vector<State> known;     // as observed by the peer
    std::vector<State> notified;  // `known` plus the pending updates
    std::vector<MembershipUpdate> updates;
    std::deque<Envelope> messages;
    std::vector<PeerId> departed;
    std::set<PeerId> connected;  // over all incarnations
  };
  struct Wire {  // one direction of one pair, for one incarnation of the sender
    explicit Wire(Random stream) : random(stream) {}
    Random random;
    Time last{};
    std::uint64_t sent = 0;
    std::uint64_t arrived = 0;
    std::optional<std::uint64_t> cut;  // messages from this number on never arrive
  };

  std::size_t count_arrived() const;
  void launch();
  void deliver_at(Time when, std::function<void()> deliver);
  bool transmit(PeerId from, PeerId to, std::string topic, std::string bytes);
  Wire& wire(PeerId from, Incarnation incarnation, PeerId to);
  Random update_stream(PeerId about, PeerId to) const;
  Wire& update_wire(PeerId about, PeerId to);
  Time arrival(Wire& wire, Duration after);
  bool has_member_with_open_port() const;
  // Whether the peer can connect to a member, and the lowest live rank knows that the previous incarnation is
  // gone.
  bool admits(PeerId peer) const;
  void admit(PeerId peer);
  Roster roster(PeerId peer, bool started);
  SharedVector<Roster::Entry> entries(const std::vector<State>& states) const;
  Roster::Entry entry(PeerId peer, Incarnation incarnation, bool alive) const;
  void end(const MembershipUpdate& update, Duration after);
  void announce(const MembershipUpdate& update, Duration after);
  void notify_after(PeerId to, const MembershipUpdate& update, Duration after);
  void notify(PeerId to, const MembershipUpdate& update);

  EventQueue& queue_;
  Delay delay_;
  std::uint64_t seed_;
  std::function<void(PeerId)> wake_;
  Duration round_trip_;
  double bandwidth_;
  std::set<PeerId> closed_ports_;  // see FaultPlan
  std::vector<State> now_;         // true current state of each rank
  std::vector<PeerState> peer_states_;
  std::map<std::tuple<PeerId, Incarnation, PeerId>, Wire> wires_;
  std::map<std::pair<PeerId, PeerId>, Wire> update_wires_;  // keyed by (subject, receiver)
  std::vector<const PartitionFault*> partitions_;           // those in progress
  std::set<std::tuple<PeerId, Incarnation, PeerId, Incarnation>> separated_;
  Random random_;
  bool begun_ = false;
  bool run_ended_ = false;
  std::uint64_t relaunches_ = 0;
  std::map<std::string, std::uint64_t> messages_sent_;
  std::vector<std::optional<std::string>> arrived_;                  // addresses of peers waiting to join
  std::vector<std::optional<FormerRun>> former_;                     // of their latest requests
  std::map<std::pair<PeerId, Incarnation>, std::string> addresses_;  // transport addresses
  std::vector<State> launched_;                                      // the states at the start of the run
  SharedVector<Roster::Entry> first_entries_;                        // their roster
};

// The control plane of one incarnation.
class SimControl final : public ControlPlane {
 public:
  struct Host {
    bool can_relaunch = false;                // new processes start the job again once no member is left
    std::function<void(Duration)> wait = {};  // suspends the peer until it is woken or the timeout expires
    std::function<bool()> awaits_evicted_peer = {};  // whether one may still come to form the run again
    std::function<void()> on_abort = {};
  };

  // Uses the rank, the join timeout and the elastic settings of `options`. Roster::id follows from its
  // run_hash.
  SimControl(SimControlBus& bus, ControlOptions options, Host host)
      : bus_(bus), self_(options.rank), options_(std::move(options)), host_(std::move(host)) {}

  Result<Roster> join(std::string transport_address, const std::function<bool()>& interrupted) override;
  Result<> send(PeerId to, std::string_view topic, std::string&& bytes) override;
  std::vector<Message> receive() override { return bus_.take_messages(self_); }
  std::vector<Death> deaths() override { return bus_.take_deaths(self_); }
  std::vector<Roster::Entry> rejoined() override { return bus_.take_returns(self_); }
  std::vector<PeerId> departed() const override { return bus_.departed(self_); }
  bool run_ended() const override { return bus_.run_ended(); }
  Result<> membership_status() const override;
  bool has_events() const override { return bus_.waits(self_) || !membership_status(); }
  int wake_fd() const override { return -1; }
  Result<> leave(Duration) override { return leave(true); }
  Result<> abort(Duration) override {
    host_.on_abort();
    return leave(false);
  }

 private:
  std::size_t peers_needed_after(Duration waited) const;
  Result<> leave(bool run_ended);

  SimControlBus& bus_;
  PeerId self_;
  Incarnation incarnation_ = 0;
  ControlOptions options_;
  Host host_;
};

}  // namespace gossamer::sim
