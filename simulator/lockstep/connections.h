// The connections of a StepClock: what transports/channel.h does to the time of a payload.
//
// A receiver *grants* its sender a window of payloads, and returns one credit for each that it *releases*.
// Grants and credits are notifications, which share the wires with the payloads.
//
// Without a limit on the bandwidth, messages cannot delay each other. They then bypass the Wires, and all
// that land at the same time share one event. On a uniform network, those are the messages of a whole round.
//
// Runs on the event queue's thread.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <unordered_map>
#include <vector>

#include "simulator/events.h"
#include "simulator/lockstep/step_clock.h"
#include "simulator/wires.h"

namespace gossamer::sim {

// Whether any link, NIC or uplink has one.
bool has_bandwidth_limit(const NetworkOptions& network);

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
  // Null if the latency is all that matters, and is constant. That halves the memory of a dense graph.
  std::unique_ptr<Wires::Path> path = {};

  Duration draw_latency() const { return path ? path->route.draw_latency(path->random) : mean_latency; }
  bool has_credit() const { return sent < allowed; }
  Duration round_trip() const { return mean_latency + reverse->mean_latency; }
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

  // --- For the sender. ---

  // `payload` must stay valid until it has landed. REQUIRES: its connection has credit.
  void send(TimedPayload& payload, std::uint64_t step);
  // Starts the payloads that have waited for those of an earlier step.
  void poll(PeerId sender);
  // These two are for a RoundPacer.
  bool is_sending(PeerId from, PeerId to) const;
  Duration round_trip(PeerId from, PeerId to) const;

  // --- For the receiver. ---

  // Grants the window, unless that has happened.
  void open(const std::shared_ptr<Connection>& connection);
  void release(const TimedPayload& payload);
  // If the window is full of payloads that are needed only later, releases them all.
  void spill_if_full(const std::shared_ptr<Connection>& connection);

  // Whether transfers take time apart from their latency. If not, they cannot delay each other.
  bool limits_bandwidth() const { return limits_bandwidth_; }
  PeerCosts& costs(PeerId peer) { return hosts_[peer].costs; }

 private:
  class PayloadMessage;
  class CreditMessage;

  // A payload from send() until its sender knows that it has landed.
  struct Put {
    TimedPayload* payload = nullptr;  // valid until it lands
    PeerId to = 0;
    std::uint64_t step = 0;
    Duration round_trip{};
    Time ready;
    bool is_complete = false;
  };
  struct Host {
    Wires::Nic nic;
    PeerCosts costs;
    std::deque<Put> puts;     // the oldest first; only if the bandwidth is limited
    std::size_t started = 0;  // how many of them are on the wires
  };

  // A grant or an acknowledgement.
  struct Credit {
    std::shared_ptr<Connection> connection;
    std::uint64_t allowed = 0;
  };
  // The messages that land at one time; only if the bandwidth is not limited.
  struct Landings {
    std::vector<TimedPayload*> payloads;
    std::vector<Credit> credits;
  };

  Connection make_connection(PeerId from, PeerId to);
  static bool is_held_back(const Put& put, const Put& oldest);
  void launch(std::shared_ptr<Wires::Message> message, Connection& connection, std::size_t bytes);
  Landings& landings_of_next_message(Connection& connection);
  void land_together();
  void start(TimedPayload& payload, Put* put);
  Time land(TimedPayload& payload);
  static bool land(const Credit& credit);
  void complete(PeerId sender, Put& put);
  void send_credit(const std::shared_ptr<Connection>& connection, std::size_t bytes);

  EventQueue& queue_;
  Wires wires_;
  const std::uint32_t window_;
  const bool limits_bandwidth_;
  std::uint64_t seed_;  // changes when the connections are forgotten, so that no delays repeat
  std::function<void(PeerId)> wake_;
  std::vector<Host> hosts_;
  std::unordered_map<std::uint64_t, std::shared_ptr<Connection>> connections_;
  std::map<Time, Landings> landings_;  // each has an event
};

}  // namespace gossamer::sim
