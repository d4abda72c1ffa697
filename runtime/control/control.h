// The control plane: rendezvous, point-to-point messages and failure detection for the peers of a run.
//
// Each peer has one Control, owned by its ExchangeSession. The Control listens on a TCP port, joins the run
// through the address of any other peer, and exchanges transport addresses. Heartbeats, membership changes
// and broadcasts then use an overlay with O(log N) connections per peer. See docs/control-plane.md.
//
// Usage: start(), join(), then send() and receive() while polling deaths() and rejoined(), and finally
// leave(). The roster that join() returns lists every rank with its addresses.
//
// Incarnations: every rank starts as incarnation 1. In an elastic run, a rank that died or left can be
// restarted, and rejoins as the next incarnation.
//
// Thread safety: a Control owns one background thread. All methods except the destructor are thread safe.
//
// Blocking: no call blocks beyond its timeout, and calls without a timeout do not block. The exception is
// start(), which may wait for the system resolver.
//
// Ordering: messages between two live peers are delivered exactly once and in order. Messages from different
// senders are unordered. For each rank, events are reported in this order: the death of an incarnation, the
// rejoin of the next one, its messages, its death. If an incarnation dies before this peer learns that it
// joined, only the death is reported. Messages never cross incarnations.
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
#include "runtime/control/key.h"

namespace gossamer {

class SharedPort;  // transports/tcp/shared_port.h

// A setting that must be equal on all peers. Values starting with # are hashes, which errors do not print.
struct ConfigField {
  std::string name;  // shown in mismatch errors
  std::string value;
};

// What a former member of an elastic run needs to rejoin it, or to form it again if no member is left.
struct FormerRun {
  std::vector<PeerId> members;         // the ranks that it last knew to be members, sorted
  std::string address;                 // its own host:port, at which the others look for it
  std::vector<std::string> addresses;  // host:port of the other peers
  std::uint64_t progress = 0;          // its steps plus one, or 0 if its state cannot continue the run
  bool lost_quorum = false;            // too few members were reachable; false if it was evicted
  Duration delay{};                    // how long to wait before the first request to join
  bool outbound_only = false;          // as in Roster::Entry
};

struct ControlOptions {
  PeerId rank = 0;
  std::size_t peers = 1;  // world size

  // The host:port of any other peer. If it is empty or this peer's own address, this peer is the rendezvous
  // coordinator. Rank 0 also becomes the coordinator, and binds the rendezvous port, if the host is local and
  // `port` is 0. Launchers such as torchrun and Slurm can therefore give all peers the same address.
  // A peer also coordinates once a request shows that a gateway maps this address to it.
  std::string rendezvous;
  // Lets a rank other than 0 bind the rendezvous port, for launchers that name a host but not its ranks.
  bool first_on_host = false;

  // Identifies the launcher job, such as a Slurm step; empty if started manually. A launcher does not replace
  // a misconfigured process, so a mismatch within one job fails the run unless it is elastic.
  std::string launch;

  // The interface ("eth0"), address or host name to bind and advertise. If empty, the peer binds all
  // interfaces and advertises the source address of its connection to the coordinator.
  std::string host;
  std::uint16_t port = 0;  // 0 selects a free port
  // If nonzero, this peer shares that port with the other processes of its host, instead of taking a free
  // one. Its address is then host:port/slot, where the slot is the first free one from `first_slot` on. Rank
  // 0 starts at the slot of `rendezvous`. An address without a slot leads to slot 1.
  std::uint16_t shared_port = 0;
  std::uint16_t first_slot = 1;
  // The host or host:port to advertise instead of the bound address, for example behind NAT. With a port,
  // this peer binds `shared_port`, which defaults to the advertised port.
  std::string advertise;
  std::uint64_t machine = 0;  // if nonzero, replaces the detected Roster::Entry::machine
  // Receives the data connections that arrive at this peer's port, and opens those to others; may be null.
  std::shared_ptr<SharedPort> data_port;

  // Pre-shared key for authentication and encryption. If empty, connections use plain TCP, which is meant for
  // single-host runs and tests.
  Key key;

  std::uint64_t run_hash = 0;              // peers with a different hash are rejected
  std::vector<ConfigField> config_fields;  // used to explain a run_hash mismatch
  std::string software_version;            // peers with a different version are rejected
  bool elastic = false;                    // allows restarted peers to rejoin; must be equal on all peers

  // Elastic runs: further addresses at which to look for a run in progress. If `port` is 0, a rank other than
  // 0 binds the first one that is local and free.
  std::vector<std::string> fallback_addresses;
  // Set if this process was a member before. If the run has no members left, the former members that wait to
  // rejoin elect the one with the most progress. It gets a roster in which it is alone, and the others then
  // join it. join() fails with peer_gone if none of them has a state that can continue the run.
  std::optional<FormerRun> former_run;
  // An elastic run starts once `initial_peers` have joined, or `last_call` after `min_peers` have. Rank 0 is
  // always required. The roster lists missing ranks as not alive, and they can join later.
  std::size_t initial_peers = 0;  // 0 means `peers`
  std::size_t min_peers = 0;      // 0 means `initial_peers`
  Duration last_call = std::chrono::seconds(30);

  Duration join_timeout = std::chrono::seconds(60);  // restarts whenever a further peer joins
  Duration heartbeat_interval = std::chrono::seconds(1);
  // A peer that sends nothing for this long is declared dead.
  Duration heartbeat_timeout = std::chrono::seconds(10);

  // The maximum number of bytes queued for one peer. Beyond it, send() returns would_block. A single message
  // may exceed this limit or the next one, and is then sent alone.
  std::size_t send_limit = std::size_t{256} << 20;
  // The maximum number of bytes waiting for receive(). Beyond it, senders are throttled.
  std::size_t inbox_limit = std::size_t{256} << 20;
};

// Returns the host part of `rendezvous` if it is a loopback address or `localhost`, and "" otherwise. Other
// names are not resolved, because they may map to loopback on one host only.
std::string loopback_host(std::string_view rendezvous);

// Returns the address at which other hosts reach this one: that of `network` (an interface, address or host
// name), or the source address of the default route if `network` is empty.
Result<std::string> advertised_address(const std::string& network);

// Returns the address of a process on the same host as `address` that has reserved the free port `number`. If
// `address` has a slot, the number serves as another slot of the same port.
std::string sibling_address(std::string_view address, std::string_view number);

struct Roster {
  struct Entry {
    PeerId rank = 0;
    std::string host;     // host name
    std::string address;  // IP address of the control port
    std::uint16_t control_port = 0;
    std::int64_t pid = 0;
    Incarnation incarnation = 0;
    std::string transport_address;
    bool alive = true;       // false if the peer had died, left or never joined when the roster was created
    std::uint16_t slot = 0;  // 0 if the control port is not shared
    std::uint64_t machine = 0;   // equal for processes that share a loopback interface
    bool outbound_only = false;  // other machines cannot connect to it, so they ask it to connect to them

    // Returns host:port, or host:port/slot.
    std::string endpoint() const;
  };
  PeerId self = 0;
  std::vector<Entry> peers;  // indexed by rank
  bool started = false;      // true if this peer joined a run in progress
  std::uint64_t id = 0;      // random number that the coordinator drew for this rendezvous
  // These describe the peers that started the run, so that those that join later get the same values.
  bool shares_hosts = false;  // there are several hosts, and one of them has several peers
  Duration round_trip{};      // the longest between the coordinator and another peer, without queueing
};

// Whether neither peer can connect to the other. They can exchange control messages, but no models.
inline bool are_separated(const Roster::Entry& a, const Roster::Entry& b) {
  return a.outbound_only && b.outbound_only && a.machine != b.machine;
}

// An empty message with this topic reports that the connection to `from` broke and has been restored.
inline constexpr std::string_view kReconnectedTopic = "reconnected";

// The maximum size of a message to kAllPeers, in bytes.
inline constexpr std::size_t kBroadcastLimit = std::size_t{64} << 10;

struct Message {
  PeerId from = 0;
  std::string topic;
  std::string bytes;
};

struct Death {
  enum class Cause : std::uint8_t {
    connection_reset,    // a connection broke and a new one was refused, e.g. after SIGKILL
    heartbeat_timeout,   // the process is suspended, or its host or network is down
    process_exited,      // the process no longer listens on its port
    protocol_violation,  // the peer sent an invalid frame
  };
  PeerId rank = 0;
  std::string host;
  std::int64_t pid = 0;
  Duration silent{};  // time from the last frame until the peer was declared dead
  Cause cause = Cause::connection_reset;
  PeerId detected_by = 0;
  Incarnation incarnation = 0;
};

std::string_view name(Death::Cause cause);

// The interface that an ExchangeSession uses. Control implements it over TCP, and the simulator in virtual
// time. See Control for the semantics of each method.
class ControlPlane {
 public:
  virtual ~ControlPlane() = default;

  // Blocks until all peers have joined. Polls `interrupted` at least every 100 ms, and fails with
  // Errc::interrupted if it returns true.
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
  // Returns true if messages, deaths, rejoins or departures are pending, or membership_status() is an error.
  // Cheap enough to call on every step.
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

  // Returns the host:port that other peers can use as their rendezvous address.
  std::string address() const;

  // Blocks until all peers have joined. When rejoining an elastic run, blocks until the previous incarnation
  // of this rank has died or left. `transport_address` is an opaque byte string. Call at most once.
  //
  // Errors:
  // - timed_out: the message lists the missing ranks and rejected peers, or the previous incarnation.
  // - aborted: another peer failed before it joined.
  // - version: the software version, configuration or key differs.
  // - invalid_argument: the rank is taken or out of range.
  // - unsupported: the run has already started and is not elastic.
  // - finished: the members called leave() while this peer was waiting to rejoin.
  Result<Roster> join(std::string transport_address, const std::function<bool()>& interrupted = {}) override;

  // Call instead of join() to report that this peer failed to start. join() on the other peers fails with
  // `aborted` and `reason`; in an elastic run they wait for a replacement instead. Returns once the failure
  // is delivered or the join timeout expires. ControlOptions::run_hash may be 0 if it is unknown.
  void decline(std::string reason, const std::function<bool()>& interrupted = {});

  // Queues a message of up to 4 GiB with a topic of up to 255 bytes. A peer may send to itself. The
  // first message to a peer opens a connection, so only a coordinator should address every peer in turn.
  //
  // A message to kAllPeers is flooded over the overlay instead. It reaches the live peers that the sender
  // knows of, at most once and before its graceful departure. It is not ordered with direct messages, and a
  // later broadcast with the same sender and topic may replace it.
  //
  // Errors:
  // - would_block: the queue for that peer has reached `send_limit`. Nothing was queued.
  // - peer_gone: the peer died or left, and rejoined() has not reported a new incarnation.
  Result<> send(PeerId to, std::string_view topic, std::string&& bytes) override;

  // Returns the pending messages, optionally only those with `topic`. Waits up to `timeout` for the first
  // one. Returns early if a death or rejoin is pending, or if this peer was evicted.
  std::vector<Message> receive(Duration timeout);
  std::vector<Message> receive() override { return receive(Duration::zero()); }
  std::vector<Message> receive(std::string_view topic, Duration timeout);

  // Returns the deaths detected since the last call. A graceful leave is not a death. The death of a
  // restarted peer is withheld until rejoined() has reported it. If this peer never learned that the
  // incarnation joined, the death is reported without a rejoin and with pid 0.
  std::vector<Death> deaths() override;

  // Returns the peers that rejoined since the last call, in order. From then on, send() and receive() refer
  // to the new incarnation, and unread messages from the previous one are dropped. A rejoin is withheld until
  // deaths() has reported the previous death, so call deaths() first.
  std::vector<Roster::Entry> rejoined() override;

  // Returns the ranks that have left and not rejoined.
  std::vector<PeerId> departed() const override;

  // Returns true once any peer has called leave(), which means that it is too late to rejoin training.
  bool run_ended() const override;

  // Returns an error if this peer cannot continue: it was evicted after being suspended or disconnected, it
  // has left, or its control thread failed.
  Result<> membership_status() const override;
  bool has_events() const override;

  // Returns a descriptor that is readable while a message, death or rejoin is pending, or membership_status()
  // is an error. Use it with poll(); do not read from it.
  int wake_fd() const override;

  // Waits until all sent messages are delivered, notifies the other peers and closes all connections. A
  // pending join() fails with `interrupted`. Errors: timed_out; the Control is closed in that case too.
  Result<> leave(Duration timeout) override;

  // Like leave(), but for a peer that quits before the end of the run. An elastic run continues without it.
  Result<> abort(Duration timeout) override;

 private:
  class Impl;
  explicit Control(std::unique_ptr<Impl> impl);
  std::unique_ptr<Impl> impl_;
};

}  // namespace gossamer
