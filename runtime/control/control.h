// The control plane lets the processes of a training job find each other, exchange messages and detect
// failures. Models travel over a separate data transport. See also runtime/control/PROTOCOL.md.
//
// Terms:
// - A "run" is one distributed job, and a "peer" is one of its N processes, identified by a "rank" in [0, N).
//   Each peer has a Control, normally owned by its ExchangeSession (runtime/session/session.h).
// - The "rendezvous" starts a run. Every peer registers with one of them, the "coordinator", and receives the
//   "roster", which lists all ranks with their addresses. The coordinator has no special role afterwards.
// - A peer is a "member" from the time it joins until it leaves or dies. It "leaves" by calling leave() or
//   abort(), and "dies" when another member declares it dead. A peer that learns that it was declared dead,
//   for example after it was suspended, is "evicted". Its Control cannot return to the run.
// - In an "elastic" run, a rank that is not a member can join the run in progress with a new Control. This is
//   a "rejoin". It increments the rank's "incarnation", a number that starts at 1.
// - The "overlay" connects each member to O(log N) others. It carries heartbeats (periodic checks that a peer
//   responds), membership changes and broadcasts.
// - The processes of a host can share one TCP port. Each then has a number, its "slot", and the address
//   "host:port/slot". On a shared port, "host:port" means slot 1.
//
// Usage:
// 1. Call Control::start() to listen on a TCP port, the "control port".
// 2. Call join() to obtain the roster, or decline() if this peer has failed to initialize.
// 3. Use send() and receive(). Regularly call deaths(), then rejoined(), departed() and membership_status().
// 4. Call leave() at the end of the run, or abort() to quit early. Then destroy the Control.
//
// Thread safety: a Control owns one background thread. All methods except the destructor are thread safe.
//
// Blocking: start() may wait for name resolution, join() and decline() wait for other peers, and the
// destructor waits for the background thread. Other methods block only if they take a timeout.
//
// Ordering: as long as both peers are members, messages sent to a specific rank are delivered exactly once
// and in order. Messages from different senders are unordered. For each rank, the death of an incarnation is
// reported before the rejoin of the next, and that rejoin before the new incarnation's messages and death.
// receive() may still return messages from a peer whose death has been reported. A message sent to one
// incarnation is never delivered to another.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "base/clock.h"
#include "base/ids.h"
#include "base/log.h"
#include "base/result.h"
#include "base/shared_vector.h"
#include "runtime/control/key.h"

namespace gossamer {

class SharedPort;  // transports/tcp/shared_port.h

// A setting that is named in the error message if ControlOptions::run_hash differs between peers. A value
// that starts with '#' is a hash, which is omitted when the message reports two different values.
struct ConfigField {
  std::string name;  // shown in mismatch errors
  std::string value;
};

// The field of a job that keeps spare ranks. Its value is the number of the other ranks.
inline constexpr std::string_view kRegularPeersField = "the job's --peers";

// Checksums of what peers should have in common. A difference may be intended, as with a local path in the
// script, so it causes only a warning. Zero means unknown.
struct Fingerprints {
  std::string script_name;  // for the warning; it is not sent
  std::uint32_t script = 0;
};

// What a process remembers about an elastic run of which it is no longer a member. It needs this to rejoin
// the run, or to form it again if no member is left. See ControlOptions::former_run.
struct FormerRun {
  // The ranks that this peer last knew to be members, sorted. Control ignores this field. After forming the
  // run again, the session waits for enough of these ranks to return.
  std::vector<PeerId> members;
  // This peer's previous address. It tries to bind that port again, because the others look for it there.
  std::string address;
  // The addresses of the other peers that accept connections.
  std::vector<std::string> addresses;
  // This peer's training step plus one, or 0 if it must not be chosen to form the run again.
  std::uint64_t progress = 0;
  // True if this peer stopped because it could reach too few members to continue training. If false, the
  // others may have finished without it, so it forms the run again only if another former member is waiting.
  bool lost_quorum = false;
  Duration delay{};            // how long to wait before the first request to join
  bool outbound_only = false;  // as in Roster::Entry
};

struct ControlOptions {
  // This peer's rank. Must be less than `peers`.
  PeerId rank = 0;
  // The number of ranks in the run, from 1 to 100000. Must be equal on all peers.
  std::size_t peers = 1;

  // The address of any peer of the run, which redirects this peer if necessary. All peers may be given the
  // same address. If its host is this machine and `port` is 0, rank 0 tries to bind its port.
  //
  // This peer becomes the coordinator if the address is empty or leads to this peer. That includes a public
  // address that a NAT gateway forwards here, which this peer recognizes from incoming requests to join.
  std::string rendezvous;
  // If true, this peer tries to bind the port of `rendezvous` as rank 0 would. Set it on one process per host
  // if rank 0 may not be running on the host that `rendezvous` names.
  bool first_on_host = false;

  // Identifies the job of the launcher (such as Slurm or torchrun) that started this process; empty if it was
  // started manually. Peers with different nonempty values cannot join each other.
  //
  // Normally, a peer with the wrong version or configuration is rejected and the others keep waiting. If it
  // has the coordinator's nonempty `launch` and the run is not elastic, join() fails on all peers instead,
  // because the launcher will not replace the process.
  std::string launch;

  // The interface ("eth0"), IP address or host name to bind and to advertise, that is, to list in the roster.
  // If empty, this peer binds all interfaces and advertises the address that the coordinator sees it use.
  std::string host;
  // The control port. If 0, a free port is used unless another option selects one.
  std::uint16_t port = 0;
  // If nonzero, this peer shares this port with other processes of its host instead of taking a free port.
  std::uint16_t shared_port = 0;
  // On a shared port, this peer takes the first free slot starting at this one. Rank 0 and peers with
  // `first_on_host` start at the slot of `rendezvous` instead, and a former member at its previous slot.
  std::uint16_t first_slot = 1;
  // The host or host:port to advertise instead of the bound address, for example behind NAT. With a port,
  // this peer binds `shared_port`, which defaults to the advertised port.
  std::string advertise;
  std::uint64_t machine = 0;  // if nonzero, replaces the detected Roster::Entry::machine
  // Lets the data transport use the control port; may be null. The Control passes incoming data connections
  // to this object, and opens outgoing ones on its behalf.
  std::shared_ptr<SharedPort> data_port;
  // The nominal rate of this peer's adapter on the data network, in bytes per second. Zero if unknown.
  double bandwidth = 0;

  // Pre-shared key for authentication and encryption. If empty, connections use plain TCP, which is meant for
  // single-host runs and tests.
  Key key;

  // A hash of all settings that must be equal on all peers. Peers with a different hash are rejected.
  std::uint64_t run_hash = 0;
  std::vector<ConfigField> config_fields;  // used to explain a run_hash mismatch
  Fingerprints fingerprints;               // compared with those of the leading member
  std::string software_version;            // peers with a different version are rejected
  bool elastic = false;                    // allows restarted peers to rejoin; must be equal on all peers

  // For elastic runs: addresses besides `rendezvous` at which to look for a run in progress. If no other
  // option selects a port, this peer binds the first of them that is on this host and free.
  std::vector<std::string> fallback_addresses;
  // Set if this process was a member before. If the run has no members left, the former members that are
  // waiting in join() elect the one with the highest FormerRun::progress; the lower rank wins a tie. It gets
  // a roster in which only it is alive, and the others then join it. If none is eligible, join() fails with
  // peer_gone.
  std::optional<FormerRun> former_run;
  // Any run starts as soon as all ranks have joined. An elastic run also starts with fewer. Once `min_peers`
  // have joined, the coordinator waits for up to `last_call` for the number to reach `initial_peers`. It
  // waits at least three heartbeat intervals, in case the missing ranks are already running. If
  // `join_timeout` expires during this wait, the run starts then. The roster lists the missing ranks as not
  // alive, and they can join later.
  std::size_t initial_peers = 0;  // 0 means `peers`
  std::size_t min_peers = 0;      // 0 means `initial_peers`
  Duration last_call = std::chrono::seconds(30);
  // Replaces `min_peers` while rank 0 is missing, so that only one side of a network partition can start. If
  // it is 0, the run needs rank 0.
  std::size_t min_peers_without_rank_0 = 0;
  // If set, and no coordinator or member has answered for this long, this peer "stands in" as the
  // coordinator. It yields to any other that it finds at `rendezvous` or the fallback addresses.
  std::optional<Duration> stand_in_after = {};

  // How long join() waits without progress. The timeout restarts whenever the number of joined peers reaches
  // a new maximum, so join() can take longer in total.
  Duration join_timeout = std::chrono::seconds(60);
  Duration heartbeat_interval = std::chrono::seconds(1);
  // A peer that does not respond for this long is declared dead. Must be at least 3 * heartbeat_interval.
  Duration heartbeat_timeout = std::chrono::seconds(10);

  // The maximum number of bytes sent to one peer that it has not yet acknowledged. send() returns would_block
  // rather than exceed it, but accepts a larger message if nothing else is outstanding for that peer.
  std::size_t send_limit = std::size_t{256} << 20;
  // Once this many bytes in total are waiting for receive(), this peer stops acknowledging messages, which
  // makes their senders pause. Data in flight, broadcasts and messages to itself are still accepted.
  std::size_t inbox_limit = std::size_t{256} << 20;
};

// Returns the host part of `rendezvous` if it is a loopback address or `localhost`, and "" otherwise. Other
// names are not resolved, because they may map to loopback on one host only.
std::string loopback_host(std::string_view rendezvous);

// Returns the IP address, without a port, that this host should advertise: that of `network` (an interface,
// address or host name) or, if `network` is empty, preferably the source address of the default route.
Result<std::string> advertised_address(const std::string& network);

// Returns the address of another process on the same host, by replacing the slot of `address` with `number`,
// or the port if there is no slot. With "7000", "a:5000" becomes "a:7000" and "a:5000/2" "a:5000/7000".
std::string sibling_address(std::string_view address, std::string_view number);

// The peers of a run at the time this peer joined. A Roster is a copy, which the Control does not update.
struct Roster {
  struct Entry {
    PeerId rank = 0;
    std::string host;     // host name
    std::string address;  // IP address of the control port
    std::uint16_t control_port = 0;
    std::int64_t pid = 0;
    // At least 1, even for a rank that has never joined. Such a rank joins as incarnation 2.
    Incarnation incarnation = 0;
    // The bytes that the peer passed to join().
    std::string transport_address;
    bool alive = true;       // false if the peer had died, left or never joined when the roster was created
    std::uint16_t slot = 0;  // 0 if the control port is not shared
    std::uint64_t machine = 0;  // equal for processes that share a loopback interface
    // True if a check at the time it joined found that other machines cannot connect to this peer. They ask
    // it to connect to them instead.
    bool outbound_only = false;

    // Returns host:port, or host:port/slot.
    std::string endpoint() const;
  };
  // This peer's rank.
  PeerId self = 0;
  SharedVector<Entry> peers;  // indexed by rank; the peers of a simulation share one list
  bool started = false;       // true if this peer joined a run in progress
  std::uint64_t id = 0;       // random identifier of the run; equal on all peers

  // The next fields are computed once, from the peers that started the run. Peers that join later receive
  // the same values.
  bool shares_hosts = false;  // there are several hosts, and one of them has several peers
  // The round-trip time between the coordinator and the most distant peer, using the minimum that TCP
  // measured on each connection. Zero if unknown.
  Duration round_trip{};
  double bandwidth = 0;  // the lowest ControlOptions::bandwidth that is known, or zero
};

// Returns true if neither peer can connect to the other. A third peer relays their control messages, but they
// cannot send models to each other.
inline bool are_separated(const Roster::Entry& a, const Roster::Entry& b) {
  return a.outbound_only && b.outbound_only && a.machine != b.machine;
}

// The Control adds an empty message with this topic to its own pending messages when it has restored its
// outgoing connection to Message::from. The caller does not need to send anything again.
inline constexpr std::string_view kReconnectedTopic = "reconnected";

// The maximum size of a message to kAllPeers, in bytes.
inline constexpr std::size_t kBroadcastLimit = std::size_t{64} << 10;

// Fails with invalid_argument if the topic or the message is too long for Control::send().
Result<> check_message_size(PeerId to, std::string_view topic, std::size_t bytes);

struct Message {
  PeerId from = 0;
  // A label that the sender chooses, by which receive() can filter.
  std::string topic;
  std::string bytes;
};

// Reports that one incarnation of a rank was declared dead.
struct Death {
  enum class Cause : std::uint8_t {
    connection_reset,    // a connection broke and could not be restored, e.g. after SIGKILL
    heartbeat_timeout,   // the process is suspended, or its host or network is down
    process_exited,      // new connections are refused, or reach a different process
    protocol_violation,  // the peer sent invalid data, or two processes joined with its rank
  };
  PeerId rank = 0;
  std::string host;
  std::int64_t pid = 0;
  // How long the peer `detected_by` had received nothing from it when it declared it dead.
  Duration silent{};
  Cause cause = Cause::connection_reset;
  PeerId detected_by = 0;
  Incarnation incarnation = 0;
  // The peer has left on purpose, so `cause` does not apply. That is reported here only if its arrival was
  // missed, because departed() could not name its incarnation.
  bool announced = false;
};

// Returns a description for messages, such as "heartbeat timeout".
std::string_view name(Death::Cause cause);

// The interface that an ExchangeSession uses. Control implements it over TCP, and the simulator in virtual
// time. See Control for the semantics of each method.
class ControlPlane {
 public:
  virtual ~ControlPlane() = default;

  // Blocks until this peer has joined the run. Unless `interrupted` is empty, calls it on the calling thread
  // at least every 100 ms, and fails with Errc::interrupted if it returns true.
  virtual Result<Roster> join(std::string transport_address, const std::function<bool()>& interrupted) = 0;
  // `bytes` is moved from only on success.
  virtual Result<> send(PeerId to, std::string_view topic, std::string&& bytes) = 0;
  // Returns the pending messages without blocking.
  virtual std::vector<Message> receive() = 0;
  virtual std::vector<Death> deaths() = 0;
  virtual std::vector<Roster::Entry> rejoined() = 0;
  virtual std::vector<PeerId> departed() const = 0;
  virtual bool run_ended() const = 0;
  virtual Result<> membership_status() const = 0;
  // Returns true if a message, death or rejoin is pending, if a peer has left since the last call to
  // departed(), or if membership_status() is an error. Cheap enough to call on every training step.
  virtual bool has_events() const = 0;
  virtual int wake_fd() const = 0;
  virtual Result<> leave(Duration timeout) = 0;
  virtual Result<> abort(Duration timeout) = 0;
};

class Control final : public ControlPlane {
 public:
  // Starts listening. `log` must outlive the Control. Errors: invalid_argument, address_in_use, io.
  static Result<std::unique_ptr<Control>> start(ControlOptions options, Log& log);

  // Unless leave() or abort() was called, the other peers report this peer as dead.
  ~Control() override;

  // Returns the address that other peers can use as ControlOptions::rendezvous. It includes the slot if that
  // is greater than 1. The value is determined by start() and does not change.
  std::string address() const;

  // Blocks until the run starts, and returns the roster. An elastic run may start without some ranks; see
  // ControlOptions::initial_peers. If it is already in progress, blocks until the previous incarnation of
  // this rank has died or left. Call at most once.
  //
  // `transport_address` tells the other peers how to reach this peer's data transport. It may have up to 96
  // KiB, and is copied into the roster without being interpreted.
  //
  // Errors:
  // - timed_out: no run was found, ranks are missing, or the previous incarnation is still a member.
  // - interrupted: `interrupted` returned true, or another thread called leave() or abort().
  // - aborted: another peer called decline().
  // - version: the software version, configuration, launcher job or key differs.
  // - invalid_argument: the rank is taken or out of range, `transport_address` is too long, or this is a
  //   second call.
  // - unsupported: the run has already started and is not elastic, or it spans several hosts and a peer
  //   listens only on a loopback address.
  // - address_in_use: another program or job holds the rendezvous port that this peer tried to bind.
  // - corrupt: the contacted process sent an invalid reply.
  // - finished: the members called leave() while this peer was waiting to rejoin.
  // - peer_gone: no member is left, and the run cannot be formed again; see ControlOptions::former_run.
  Result<Roster> join(std::string transport_address, const std::function<bool()>& interrupted = {}) override;

  // Call instead of join() to report that this peer failed to start. join() on the other peers fails with
  // `aborted` and `reason`; in an elastic run they wait for a replacement instead. Returns once the failure
  // is delivered or the join timeout expires. ControlOptions::run_hash may be 0 if it is unknown.
  void decline(std::string reason, const std::function<bool()>& interrupted = {});

  // Queues a message of up to 4 GiB with a topic of up to 255 bytes. `bytes` is moved from only on success.
  // The message may be lost if either peer dies or the receiver leaves. A peer may send to itself. Sending to
  // a peer opens a connection if there is none, so avoid having every peer send to every other.
  //
  // If `to` is kAllPeers, the message is a broadcast of up to kBroadcastLimit bytes, which the members
  // forward over the overlay. It reaches the other members that the sender knows of, but not the sender
  // itself. Each receives it at most once, and before it learns that the sender has left. A broadcast is not
  // ordered with direct messages, and a later one with the same sender and topic may replace it in transit.
  //
  // Errors:
  // - would_block: the message would exceed ControlOptions::send_limit. Nothing was queued; retry later.
  // - peer_gone: `to` is not a member, or rejoined() has not yet reported its new incarnation, or this peer
  //   has called leave() or abort().
  // - invalid_argument: join() has not succeeded, `to` is out of range, or the topic or message is too long.
  // - The error of membership_status(), if this peer was evicted or its background thread failed.
  Result<> send(PeerId to, std::string_view topic, std::string&& bytes) override;

  // Removes and returns the pending messages. If `topic` is given, messages with other topics stay pending.
  // Waits up to `timeout` for the first message. Returns early, possibly with no messages, if a death or
  // rejoin is pending or membership_status() is an error. Another peer's leaving does not end the wait.
  std::vector<Message> receive(Duration timeout);
  std::vector<Message> receive() override { return receive(Duration::zero()); }
  std::vector<Message> receive(std::string_view topic, Duration timeout);

  // Returns the deaths that have not been returned before, whichever member detected them. The death of a
  // peer that rejoined is withheld until rejoined() has reported that rejoin.
  //
  // Peers that leave are reported by departed() instead, with one exception: if this peer never learned that
  // an incarnation joined, its death or leaving is reported here, with pid 0 and without a rejoin.
  std::vector<Death> deaths() override;

  // Returns the peers that rejoined since the last call, in order. From then on, send() and receive() refer
  // to the new incarnation, and unread messages from the previous one are dropped. A rejoin is withheld until
  // deaths() has reported the previous death, so call deaths() first.
  std::vector<Roster::Entry> rejoined() override;

  // Returns all other ranks that have called leave() or abort() and have not rejoined. Unlike deaths(), this
  // includes ranks that earlier calls have returned.
  std::vector<PeerId> departed() const override;

  // Returns true once this peer has learned that another peer called leave(), which means that training is
  // ending. Neither abort() nor this peer's own leave() has that effect.
  bool run_ended() const override;

  // Returns OK, even before join(), unless this peer cannot continue. The errors are permanent:
  // - timed_out: this peer was evicted. It may also evict itself if no other machine answers it.
  // - peer_gone: this peer has left.
  // - internal: the background thread failed.
  Result<> membership_status() const override;
  bool has_events() const override;

  // Returns a file descriptor that is readable while a message, death or rejoin is pending, or
  // membership_status() is an error. Unlike has_events(), it does not signal that another peer has left. Use
  // it with poll(); do not read from it or close it.
  int wake_fd() const override;

  // Leaves at the end of the run, which makes run_ended() true on the other peers. Waits until their Controls
  // have acknowledged all direct messages, notifies them and closes all connections. If that takes longer
  // than `timeout`, closes the connections anyway and returns timed_out. The call may take 2 seconds longer
  // if the background thread does not respond.
  //
  // If this peer has not joined, only makes a pending join() fail with `interrupted`. If it was evicted,
  // returns the error of membership_status(). If it is already leaving or has left, returns OK immediately.
  Result<> leave(Duration timeout) override;

  // Like leave(), but for a peer that quits before the end of the run. The other peers see it in departed(),
  // but their run_ended() does not change. Their callers decide whether to continue without it.
  Result<> abort(Duration timeout) override;

 private:
  class Impl;
  explicit Control(std::unique_ptr<Impl> impl);
  std::unique_ptr<Impl> impl_;
};

}  // namespace gossamer
