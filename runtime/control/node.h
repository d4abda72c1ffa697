// The state machine behind Control.  All functions run on the control thread, except the constructor,
// listen() and address(), which are called before that thread starts.
//
// Connections: a peer that has a message for another one opens a connection to it (`out`).  The other peer
// answers on the same connection (its `in`).  So two peers have at most two connections, and neither has to
// be negotiated.  Each peer is always connected to the next kWatched living peers in rank order, and watches
// them by heartbeats.  Deaths, departures and returns are passed along these connections, and sent first on
// each new one.
//
// Incarnations: only the latest known incarnation of a rank counts, and its end counts more than its start.
// So news may arrive in any order and more than once.  A connection belongs to one incarnation at either
// side.
#pragma once

#include <boost/asio/io_context.hpp>
#include <boost/asio/ip/tcp.hpp>
#include <boost/asio/steady_timer.hpp>
#include <chrono>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <set>
#include <string>
#include <string_view>
#include <vector>

#include "base/log.h"
#include "runtime/control/addresses.h"
#include "runtime/control/control.h"
#include "runtime/control/control.pb.h"
#include "runtime/control/rendezvous_state.h"
#include "runtime/control/send_window.h"
#include "runtime/control/link.h"
#include "runtime/control/mailbox.h"
#include "runtime/control/membership_updates.h"
#include "runtime/control/warnings.h"

namespace gossamer::control {

inline constexpr std::size_t kWatched = 3;
// Bytes sent to one peer and not yet acknowledged.
inline constexpr std::uint64_t kWindow = std::uint64_t{4} << 20;
inline constexpr std::uint64_t kMessageLimit = std::uint64_t{4} << 30;
inline constexpr std::size_t kTopicLimit = 255;
// How long the last frames on a connection may take.
inline constexpr Duration kFarewellTimeout = std::chrono::seconds(2);

class Node final : public Link::Owner {
 public:
  using Done = std::function<void(Result<>)>;
  using Joined = std::function<void(Result<Roster>)>;

  Node(boost::asio::io_context& io, ControlOptions options, Log& log, Mailbox& mailbox, SendWindow& send_window);
  ~Node();

  Result<> listen();
  std::string address() const;

  void begin();  // accepts connections and starts the heartbeat
  void join(std::string transport_address, Joined done);
  void decline(std::string why, Done done);  // instead of join()
  void send(PeerId to, Incarnation incarnation, std::string topic, std::shared_ptr<const std::string> bytes);
  void drained();
  // `how` is a farewell.
  void leave(wire::Departure::Kind how, Duration deadline, Done done);
  void stop();  // ends all connections at once

 private:
  using Instant = std::chrono::steady_clock::time_point;
  using Tcp = boost::asio::ip::tcp;
  using LinkPtr = std::shared_ptr<Link>;
  using Timer = boost::asio::steady_timer;

  enum class State : std::uint8_t { idle, seeking, collecting, member, leaving, over, closed };
  enum class Presence : std::uint8_t { here, left, died };

  struct OutMessage {
    std::string topic;
    std::shared_ptr<const std::string> bytes;
    std::uint64_t offset = 0;
  };
  struct Unacked {
    std::uint64_t end = 0;  // of the message, in `sent`
    std::size_t cost = 0;   // in the ledger
  };
  struct Peer {  // its latest known incarnation
    Roster::Entry entry;
    std::uint64_t instance = 0;
    bool loopback_only = false;
    Presence presence = Presence::here;
    Instant heard;
    bool watched = false;

    LinkPtr in;
    LinkPtr out;
    bool wanted = false;             // `out` exists or is being connected
    bool ready = false;              // `out` has received its Welcome
    std::optional<Instant> rejected;  // since when connections have been refused
    std::unique_ptr<Timer> retry;
    std::uint64_t told = 0;  // news_ up to this number was sent to the peer

    std::deque<OutMessage> outbox;
    std::deque<Unacked> unacked;
    std::uint64_t sent = 0;

    std::uint64_t acked = 0;
    std::string assembly;
    std::string assembly_topic;
    bool assembling = false;
    std::uint64_t taken = 0;  // cost of the pieces received from the peer
    bool owes_ack = false;
  };
  struct RejoiningPeer {
    LinkPtr link;
    wire::Join join;
  };
  struct Parked {
    LinkPtr link;
    wire::Frame frame;
  };

  // Link::Owner
  void frame(Link& link, wire::Frame& frame, std::string& payload) override;
  void malformed(Link& link, const std::string& why) override;
  void closed(Link& link, Link::Ending how) override;
  void idle(Link& link) override;

  // node.cc: listening, the heartbeat, and frames by the role of their link
  Result<> bind(const Tcp::endpoint& endpoint, bool dual);
  void accept();
  void tick();
  void run_tick();
  void frame_from_stranger(Link& link, wire::Frame& frame);
  void frame_from_opener(Link& link, wire::Frame& frame, std::string& payload);
  void frame_from_acceptor(Link& link, wire::Frame& frame);
  void reject(Link& link, wire::Rejection::Code code, const std::string& why);
  void say_no(Link& link, wire::Rejection::Code code, const std::string& why);
  void park(Link& link, const wire::Frame& frame);
  void unpark();
  LinkPtr adopt(Tcp::socket socket, std::size_t body_limit, Link::Role role);
  void drop(const LinkPtr& link);
  bool drop_oldest_caller();
  Error other_key(const std::string& where) const;
  std::string remote_name(const Link& link) const;

  // node_join.cc and node_seek.cc: everything before the roster
  wire::Join own_join() const;
  void collect();
  void on_join(Link& link, const wire::Join& join);
  void gather_complete();
  void gather_failed(wire::Rejection::Code code, const Error& error);
  void tell_ending(Link& link, const wire::Join& join);
  void check_ending();
  void check_clock(const wire::Join& join);
  bool misfit_for_good(const wire::Join& join, const wire::Rejection& rejection) const;
  void tell_waiting();
  std::string awaited() const;
  void seek();
  void seek_at(HostPort target);
  void expect_answer(Duration timeout);
  void seek_connected(const HostPort& target, Tcp::socket socket);
  void seek_again(const std::string& why);
  void frame_from_coordinator(Link& link, wire::Frame& frame);
  void on_redirect(const wire::Redirect& redirect);
  void join_timeout();
  bool displaced(Errc code) const;
  void join_failed(Error error);
  Result<> become_member(const wire::Roster& roster, LinkPtr coordinator);

  // node_return.cc: peers that join a running run
  std::optional<PeerId> lowest_staying() const;
  void on_return(Link& link, const wire::Join& join);
  void admit_waiting();
  bool admit(const RejoiningPeer& rejoining_peer);
  void let_in(PeerId rank, const LinkPtr& link);
  Result<std::string> address_of(const wire::Join& join, const Link& link) const;
  std::string address_for(const Link& asker, const Peer& peer) const;
  std::vector<std::string> living_for(const Link& asker, PeerId asked) const;
  std::string obstacle(const wire::Join& join) const;
  void send_on(Link& link);
  void tell_rejoining_peer(const RejoiningPeer& rejoining_peer);
  void on_changes(const wire::Changes& changes);
  void on_departure(const wire::Departure& departure);
  void on_arrival(const wire::Arrival& arrival);
  void arrive(const wire::Arrival& arrival, const LinkPtr& link);
  void detach(LinkPtr& link);

  // node_invite.cc: the run tells a new collector at its rendezvous that it is still running
  void invite();
  void invite_at(const Tcp::endpoint& endpoint);
  void on_invitation(Link& link, const wire::Invitation& invitation);

  // node_links.cc: connections between peers, heartbeats and deaths
  void open(PeerId rank);
  void connect(PeerId rank);
  void open_again(PeerId rank, const std::string& why, bool rejected);
  void on_hello(Link& link, const wire::Hello& hello);
  void on_welcome(Link& link, const wire::Welcome& welcome);
  void out_ready(PeerId rank);
  std::vector<PeerId> next_living(int direction) const;
  std::set<PeerId> neighbours() const;
  void watch();
  void check_silence();
  void notification(PeerId rank, wire::Departure::Kind kind);
  void depart(const wire::Departure& departure);
  void send_news(Link& link, std::uint64_t told);
  void tell_news(PeerId rank);
  void spread_news();
  Link* usable(const Peer& peer) const;
  void evict(const std::string& why);
  bool member() const { return state_ == State::member || state_ == State::leaving; }
  Incarnation incarnation() const { return peers_[self_].entry.incarnation; }

  // node_leave.cc
  void check_leave();
  void say_farewell();
  void left(Result<> result);

  // node_messages.cc
  void pump(PeerId rank);
  void on_chunk(Link& link, const wire::Chunk& chunk, std::string& payload);
  void on_ack(Link& link, const wire::Ack& ack);
  void acknowledge(Peer& peer);

  boost::asio::io_context& io_;
  const ControlOptions options_;
  Log& log_;
  Mailbox& mailbox_;
  SendWindow& send_window_;
  const std::unique_ptr<Tls> tls_;  // if there is a key
  Warnings warnings_;
  const std::uint64_t instance_;
  const std::string machine_;

  Tcp::acceptor acceptor_;
  Timer accept_again_;
  Timer ticker_;
  Instant last_tick_;
  Listening listening_;
  std::uint16_t port_ = 0;
  HostPort rendezvous_;
  bool rendezvous_on_loopback_ = false;
  std::vector<IpAddress> rendezvous_addresses_;  // of its name, when this peer started
  bool coordinator_ = false;                       // this peer knows that it is the collector

  State state_ = State::idle;
  std::set<LinkPtr> links_;
  std::deque<std::weak_ptr<Link>> callers_;  // the latest connections that this peer accepted
  std::vector<Parked> parked_;

  // Joining
  std::string transport_address_;
  Joined joined_;
  Timer join_timer_;
  std::unique_ptr<RendezvousState> rendezvous_state_;
  std::map<std::uint64_t, LinkPtr> joiners_;  // by instance
  std::string failure_;                       // why this peer cannot join
  // At the collector, why the run cannot start.  Peers that come later are told, too.
  struct Ending {
    wire::Rejection::Code code = wire::Rejection::UNKNOWN;
    Error error;
    std::set<std::uint64_t> told;  // instances
  };
  std::optional<Ending> ending_;
  std::set<std::string> clocks_;  // hosts whose clocks were compared
  Tcp::resolver resolver_;
  Timer attempt_timer_;
  Timer backoff_timer_;
  std::uint64_t attempt_ = 0;
  std::size_t failures_ = 0;
  std::set<std::uint64_t> asked_;  // instances that redirected this peer in this attempt
  HostPort asking_;
  LinkPtr seeking_;
  std::vector<HostPort> living_;  // peers of a running run, to ask if the rendezvous does not answer
  std::size_t turn_ = 0;          // failed attempts: the rendezvous and living_ take turns
  bool accepted_ = false;
  bool overtime_ = false;   // the join deadline has passed
  bool in_flight_ = false;  // a running run has accepted this peer
  std::string missing_;
  Instant say_missing_;  // when people are told next
  std::string last_failure_;
  bool rendezvous_taken_ = false;  // this peer was to listen at its rendezvous, and found it in use

  // Member
  std::uint64_t run_ = 0;
  PeerId self_ = 0;
  std::vector<Peer> peers_;
  News news_;
  std::optional<wire::Arrival> arrival_;  // of this peer, if it joined a running run
  std::uint64_t pings_ = 0;

  std::shared_ptr<Tcp::socket> inviting_;  // being connected to the rendezvous
  Instant invited_;                        // when that connection was started
  std::vector<RejoiningPeer> rejoining_peers_;        // waiting to be accepted, in the order of their arrival

  // Leaving
  wire::Departure::Kind leaves_how_ = wire::Departure::LEFT;
  Done leave_done_;
  Timer leave_timer_;
  Instant leave_until_;
  bool farewell_said_ = false;
  std::uint64_t farewell_ = 0;  // the last number in news_ before the farewell
  std::set<PeerId> told_farewell_;
};

bool is_farewell(wire::Departure::Kind kind);  // the peer said itself that it leaves
std::string_view word(wire::Departure::Kind kind);
Death::Cause how_of(wire::Departure::Kind kind);
// Replaces `living` by these addresses, unless there are none.
void hear_of(const google::protobuf::RepeatedPtrField<std::string>& addresses, std::vector<HostPort>& living);
Roster::Entry entry_of(const wire::Member& member);
// True if a run of so many peers can have such a member.
bool plausible(const wire::Member& member, std::size_t peers);

}  // namespace gossamer::control
