// The connections of a StepClock: what transports/channel.h does to the time of a payload.
//
// A receiver *grants* its sender a window of payloads, and returns one credit for each that it *releases*.
// Grants, credits and pings are notifications, which share the wires with the payloads.
//
// If all links are equal and have no limit on their bandwidth, messages cannot delay each other. Unless a
// RoundPacer may hold a payload back, the handshake is then only its grant, and the messages bypass the
// Wires. All that land at the same time share one event, which with a constant latency are those of a whole
// round.
//
// Runs on the event queue's thread.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <unordered_map>
#include <vector>

#include "simulator/events.h"
#include "simulator/lockstep/step_clock.h"
#include "simulator/lockstep/timed_handshake.h"
#include "simulator/wires.h"

namespace gossamer::sim {

// Whether any link, NIC or uplink has one.
bool has_bandwidth_limit(const NetworkOptions& network);

// A way across the Wires, and what its sender has measured.
struct MeasuredPath : Wires::Path {
  TimedHandshake handshake = {};
  std::uint64_t acknowledged = 0;  // payloads that the receiver has reported as landed
  // As in PacingState (transports/channel/peer.h).
  Duration hop_transfer_time{};
  int timed_transfers = 0;
  Time last_hop_arrival = {};
};

// One direction between two peers. The counts are of payloads.
struct Connection {
  PeerId from = 0;
  PeerId to = 0;
  Connection* reverse = nullptr;  // has the same lifetime
  bool is_open = false;           // the grant has been sent
  std::uint64_t allowed = 0;      // as far as the sender knows
  std::uint64_t sent = 0;
  std::uint64_t landed = 0;
  std::uint64_t released = 0;
  std::uint64_t spilled = 0;  // all up to this one have been released before their use
  Time busy_until = {};       // when the sender learns that the last one has landed
  Duration sending{};         // for which any was on its way
  Duration mean_latency{};
  // The latest all-reduce that the receiver has requested, and the latest of which the sender knows.
  std::optional<Round> request = {};
  std::optional<Round> known_request = {};
  // Null if the latency is all that matters, and is constant. That halves the memory of a dense graph.
  std::unique_ptr<MeasuredPath> path = {};

  Duration draw_latency() const { return path ? path->route.draw_latency(path->random) : mean_latency; }
  bool has_credit() const { return sent < allowed; }
};

// A SentPayload on its connection.
struct TimedPayload : SentPayload {
  std::shared_ptr<Connection> connection;
  std::uint64_t sequence = 0;  // on that connection, from 1; 0 until it is sent
  Time started = {};           // on the wires
  bool has_landed = false;
};

class Connections {
 public:
  // `wake` is called when a peer may be able to continue. `queue` and `network` must outlive this object.
  Connections(EventQueue& queue, const NetworkOptions& network, const StepClockSetup& setup,
              std::function<void(PeerId)> wake);

  std::shared_ptr<Connection> find(PeerId from, PeerId to);
  // Bounds the memory of a run whose edges rarely return. A connection lives on while it is in use.
  void forget_if_many();
  // Calls `wake` at that time. A peer may repeat the call.
  void wake_at(PeerId peer, Time when);

  // --- For the sender. ---

  // Begins the handshake, unless that has happened.
  void connect(const std::shared_ptr<Connection>& connection) {
    if (uses_wires_ && connection->allowed == 0) greet(connection, /*receive=*/false);
  }
  // `payload` must stay valid until it has landed. REQUIRES: its connection has credit.
  void send(TimedPayload& payload, Round round);
  // Answers the hellos and pings that have landed, and starts the payloads that have waited for those of an
  // earlier round or hop.
  void poll(PeerId sender);
  // These two are for a RoundPacer.
  bool is_sending(PeerId from, PeerId to) const;
  Duration round_trip(PeerId from, PeerId to) const;

  // --- For the receiver. ---

  // Grants the window, unless that has happened.
  void open(const std::shared_ptr<Connection>& connection);
  // Opens the connection, and asks for the payloads of an all-reduce, unless that has happened.
  void request(const std::shared_ptr<Connection>& connection, Round round);
  void release(const TimedPayload& payload);
  // If the window is full of payloads that are needed only later, releases them all.
  void spill_if_full(const std::shared_ptr<Connection>& connection);

  // Whether a message can be delayed by another one.
  bool uses_wires() const { return uses_wires_; }
  PeerCosts& costs(PeerId peer) { return hosts_[peer].costs; }

 private:
  class PayloadMessage;
  class CreditMessage;
  class ProbeMessage;

  // A hello, a ping or its reply. Unlike credits, they have an effect only once their receiver polls.
  struct Probe {
    std::shared_ptr<Connection> connection;  // on which it travels
    std::optional<TimedHandshake::Hello> hello = {};
    Time pinged = {};
    bool is_reply = false;
  };

  // A payload from send() until its sender knows that it has landed.
  struct Put {
    TimedPayload* payload = nullptr;  // valid until it lands
    std::shared_ptr<Connection> connection;
    std::uint64_t sequence = 0;
    Round round = 0;
    std::uint32_t chunk = 0;
    std::optional<std::uint32_t> hop;  // only if the hops are sent in order
    Time ready;
    std::optional<Time> started = {};  // on the wires
    bool is_overtaken = false;         // a later round has stopped waiting for it
    bool is_complete = false;
  };
  struct Host {
    Wires::Nic nic;
    PeerCosts costs;
    std::deque<Put> puts;     // the oldest first; only if uses_wires()
    std::size_t started = 0;  // how many of them, from the first on, have started
    std::deque<Put*> flying;  // those that are on the wires and not complete, in the order of their starts
    std::vector<Probe> unread;
    std::set<Time> alarms;  // see wake_at()
  };

  // A grant, an acknowledgement or a request.
  struct Credit {
    std::shared_ptr<Connection> connection;
    std::uint64_t allowed = 0;
    std::uint64_t landed = 0;
    std::optional<Round> request = {};
  };
  // The messages that land at one time; unless uses_wires().
  struct Landings {
    std::vector<TimedPayload*> payloads;
    std::vector<Credit> credits;
  };

  Connection make_connection(PeerId from, PeerId to);
  Time previous_round_deadline(const Put& put, Host& host) const;
  Time previous_hop_deadline(const Put& put, const Host& host) const;
  void launch(std::shared_ptr<Wires::Message> message, Connection& connection, std::size_t bytes);
  Landings& landings_of_next_message(Connection& connection);
  void land_together();
  void start(TimedPayload& payload, Put* put);
  Time land(TimedPayload& payload);
  static bool land(const Credit& credit);
  void complete(PeerId sender, Put& put);
  void greet(const std::shared_ptr<Connection>& connection, bool receive);
  void send_hello_if_due(const std::shared_ptr<Connection>& connection);
  void send_probe(Probe probe);
  void answer(const Probe& probe);
  void send_credit(const std::shared_ptr<Connection>& connection);

  EventQueue& queue_;
  Wires wires_;
  const std::uint32_t window_;
  const bool uses_wires_;
  const bool orders_hops_;
  const Duration resend_after_;
  std::uint64_t seed_;  // changes when the connections are forgotten, so that no delays repeat
  std::function<void(PeerId)> wake_;
  std::vector<Host> hosts_;
  std::unordered_map<std::uint64_t, std::shared_ptr<Connection>> connections_;
  std::map<Time, Landings> landings_;  // each has an event
};

}  // namespace gossamer::sim
