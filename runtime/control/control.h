// The control plane: the peers of a run find each other, start together, exchange small messages and notice
// which peers are gone.
//
// Each peer has one Control, which belongs to its Session (runtime/session/session.h).  The Control listens
// on a port, joins the run through the address of any other peer, and exchanges the transports' addresses.
// Then each peer watches the next peers in rank order by heartbeats, so the cost per peer does not grow with
// the run. docs/control-plane.md describes all steps.
//
// Incarnations: the first start of every rank has incarnation 1.  If the run is elastic, a rank that is gone
// may be started again, and joins the running run as its next incarnation.
//
// Threads: a Control runs one thread of its own.  Every member function except the destructor may be called
// from any thread, also at the same time as others.
//
// Time: no call blocks beyond its deadline, and a call without a deadline does not block.  start() may look
// up the name of the rendezvous, which takes as long as the machine's resolver allows.
//
// Ordering: messages from one peer to another arrive in order and once, while both are alive.  Messages from
// different senders have no order.  For each rank, the caller sees in this order: the death of an
// incarnation, the return as the next one, its messages, its death.  The exception is an incarnation that
// ended before this peer heard of its start.  A message to or from one incarnation never reaches another one.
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

// Something that must be equal at all peers.  A value that begins with # is a hash: errors do not show it.
struct ConfigField {
  std::string name;  // as in "its NAME is VALUE"
  std::string value;
};

struct ControlOptions {
  std::optional<PeerId> rank;  // empty: any free one, assigned at join
  std::size_t peers = 1;       // of the whole run

  // host:port of any other peer of the run.  If this is empty or this peer's own address, this peer is the
  // collector.  Rank 0 is also the collector if the host is this machine and `port` is 0: it then listens at
  // the rendezvous.  So launchers such as torchrun and Slurm can give all peers the same address.
  std::string rendezvous;
  // The same for a peer of another rank, where a launcher names a host without saying which rank is there.
  bool first_on_host = false;

  // Names what has started this process and others with it, as a step of Slurm; empty: a person.  If one of
  // them does not fit the run, none can come in its place.  So unless the run is elastic, it ends for all.
  std::string launch;

  // The interface ("eth0"), address or host name to listen on, which is also told to the others.  Empty:
  // listen on all interfaces, and tell the address from which the other peers see this one.
  std::string host;
  std::uint16_t port = 0;  // 0: any free one

  // Connections are encrypted, and only processes with this key can be peers.  Empty: plain TCP, for peers on
  // one machine and for tests.
  Key key;

  std::uint64_t run_hash = 0;    // peers with a different hash are refused
  std::vector<ConfigField> config_fields;       // with which the refusal can say what is different
  std::string software_version;  // peers with a different version are refused
  // Peers that are gone may be started again and join the running run.  Equal at all peers.
  bool elastic = false;

  Duration join_timeout = std::chrono::seconds(60);
  Duration heartbeat_interval = std::chrono::seconds(1);
  // A peer that sends nothing for so long is declared dead.
  Duration heartbeat_timeout = std::chrono::seconds(10);

  // Limits of memory.  A single message may exceed either limit; it is then sent alone.
  // Bytes that wait for one peer; beyond them send() returns would_block.
  std::size_t send_limit = std::size_t{256} << 20;
  // Bytes that arrived and were not received; beyond them the senders wait.
  std::size_t inbox_limit = std::size_t{256} << 20;
};

// The host of a rendezvous (host:port) if it is a loopback address or `localhost`, else empty.  Other names
// may stand for a loopback address on one machine alone.
std::string loopback_host(std::string_view rendezvous);

// The address by which other machines reach this one: that of the interface, subnet or host name `network`,
// or without it the source address of the default route.
Result<std::string> advertised_address(const std::string& network);

struct Roster {
  struct Entry {
    PeerId rank = 0;
    std::string host;     // the machine's name: equal for peers of one machine
    std::string address;  // where its control port is reached
    std::uint16_t control_port = 0;
    std::int64_t pid = 0;
    Incarnation incarnation = 0;
    std::string transport_address;
    bool alive = true;  // false: dead or left when this roster was made
  };
  PeerId self = 0;
  std::vector<Entry> peers;  // the entry of rank r is peers[r]
  bool started = false;      // this peer joined a run that was already running
};

struct Message {
  PeerId from = 0;
  std::string topic;
  std::string bytes;
};

struct Death {
  enum class Cause : std::uint8_t {
    connection_reset,  // its connections ended without a farewell, as when a process is killed
    heartbeat_timeout,          // no answer within the silence deadline: stopped, or its host or network is gone
    process_exited,     // no process listens on its port any more
    protocol_violation,    // it sent bytes that no peer sends
  };
  PeerId rank = 0;
  std::string host;
  std::int64_t pid = 0;
  Duration silent{};  // from its last message until it was declared dead
  Cause cause = Cause::connection_reset;
  PeerId witness = 0;           // the peer that noticed
  Incarnation incarnation = 0;  // the one that ended
};

std::string_view name(Death::Cause cause);

// The control plane as a Session uses it.  Control connects processes; the simulator has an implementation on
// virtual time.
class ControlPlane {
 public:
  virtual ~ControlPlane() = default;

  // Returns when all peers have joined; see Control::join().  `interrupted` is called at least every 100 ms.
  // If it returns true, join() ends with Errc::interrupted.
  virtual Result<Roster> join(std::string transport_address, const std::function<bool()>& interrupted) = 0;
  // `bytes` are moved from only if there is no error.
  virtual Result<> send(PeerId to, std::string_view topic, std::string&& bytes) = 0;
  // Takes the messages that have arrived.
  virtual std::vector<Message> receive() = 0;
  virtual std::vector<Death> deaths() = 0;
  virtual std::vector<Roster::Entry> rejoined() = 0;
  virtual std::vector<PeerId> departed() const = 0;
  virtual bool run_ended() const = 0;
  virtual Result<> membership_status() const = 0;
  // True if messages, deaths, returns or departures wait to be taken, or standing() is an error.  Cheap.
  virtual bool has_events() const = 0;
  virtual int wake_fd() const = 0;
  virtual Result<> leave(Duration deadline) = 0;
  virtual Result<> abort(Duration deadline) = 0;
};

class Control final : public ControlPlane {
 public:
  // Begins to listen.  address_in_use: the port is taken.  `log` must outlive the Control.
  static Result<std::unique_ptr<Control>> start(ControlOptions options, Log& log);

  // Without leave() before it, the other peers see this peer as dead.
  ~Control() override;

  // host:port that other peers can use as their rendezvous.
  std::string address() const;

  // Blocks until all peers have joined.  If the run is elastic and already running, blocks until the earlier
  // incarnation of this rank is known to be gone (without a rank: of any rank).
  // timed_out: the join deadline passed.  The error names the missing ranks and the refused peers, or the
  // earlier incarnation.  peer_gone: a peer failed before it joined.  version: other software, another run
  // file or another key.  invalid_argument: the rank is taken or too large.  unsupported: the run has already
  // started and is not elastic.  finished: an elastic run ended while this peer waited to return.
  // `transport_address` may hold any bytes.  Call once.
  Result<Roster> join(std::string transport_address, const std::function<bool()>& interrupted = {}) override;

  // Instead of join(): tells the other peers that this one cannot join, and why.  Their join() ends with
  // peer_gone and that reason; in an elastic run they go on waiting for the rank.  Returns when the peers
  // know, or at the join deadline.  The options need no run_hash, if that is not known.  Call once.
  void decline(std::string why, const std::function<bool()>& interrupted = {});

  // Queues a message of up to 4 GiB; the topic has at most 255 bytes.  A peer may send to itself.
  // would_block: `send_limit` bytes already wait for that peer, and nothing was queued.
  // peer_gone: the peer died or left, and rejoined() has not reported its return.
  Result<> send(PeerId to, std::string_view topic, std::string&& bytes) override;

  // Takes the messages that have arrived; with a topic, only those.  Waits up to `deadline` for the first
  // one.  Returns earlier if a death or a return waits to be taken, or if this peer was expelled.
  std::vector<Message> receive(Duration deadline);
  std::vector<Message> receive() override { return receive(Duration::zero()); }
  std::vector<Message> receive(std::string_view topic, Duration deadline);

  // Takes the deaths noticed since the last call; each is reported once.  A peer that left is not dead.  If
  // the run is elastic, the death of an incarnation is held until rejoined() has reported its start.  An
  // incarnation that ended before this peer heard of its start is a death without a return, with pid 0.
  std::vector<Death> deaths() override;

  // Takes the peers that returned since the last call: each incarnation once, in the order of their return.
  // From then on send() reaches the new incarnation, and its messages can be received.  Messages from the
  // earlier incarnation that were not received are dropped.  A return is held until deaths() has reported the
  // earlier death, so call deaths() first.
  std::vector<Roster::Entry> rejoined() override;

  // The ranks that have left and not returned.
  std::vector<PeerId> departed() const override;

  // True once any peer has left by leave(), so that a newcomer finds no members any more.
  bool run_ended() const override;

  // An error if this peer cannot continue: the others declared it dead because it was stopped or
  // disconnected, or its control thread failed.
  Result<> membership_status() const override;
  bool has_events() const override;

  // Readable while a message, a death or a return waits to be taken, and after standing() has become an
  // error.  Use it with poll() and never read from it.
  int wake_fd() const override;

  // Waits until all sent messages have arrived, tells the other peers, and closes.  They see that this peer
  // left.  A join() that is still waiting ends with interrupted.  timed_out: the deadline passed before that
  // was done; the Control is closed nevertheless.
  Result<> leave(Duration deadline) override;

  // The same before the run has ended, which goes on without this peer if it is elastic.
  Result<> abort(Duration deadline) override;

 private:
  class Impl;
  explicit Control(std::unique_ptr<Impl> impl);
  std::unique_ptr<Impl> impl_;
};

}  // namespace gossamer
