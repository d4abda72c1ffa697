// The time that a message takes on a simulated network.
//
// A message passes through the sender's NIC, the link (bandwidth), the uplinks of both racks
// if they differ, the propagation latency and the receiver's NIC. Each of these resources serializes its
// traffic. The caller draws the latency, and decides what the message carries.
//
// Runs on the event queue's thread.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <vector>

#include "base/ids.h"
#include "base/random.h"
#include "simulator/events.h"
#include "simulator/network_options.h"
#include "simulator/routing.h"

namespace gossamer::sim {

// The size of an acknowledgement (gossip/PROTOCOL.md). A simulated peer's traffic consists of its payloads,
// each with its header and one acknowledgement. The other notifications take time too, but are not counted,
// because their number depends on the timing.
inline constexpr std::size_t kAckBytes = 36;

class Wires {
 public:
  class Message;

  // Serves its links round-robin, one burst at a time.
  struct Nic {
    std::map<std::uint32_t, std::deque<std::shared_ptr<Message>>> sending;  // by link
    std::deque<std::uint32_t> turns;                                        // links waiting for the NIC
    bool is_busy = false;
    Time receive_idle;            // when its receive side becomes idle
    std::size_t moving_puts = 0;  // messages with `moves_data` on their way from or to it
  };

  // One direction between two peers.
  struct Path {
    Random random;
    Route route;
    Time free = {};          // when the link becomes idle
    Time last_arrival = {};  // with in_order, later messages arrive no earlier
  };

  class Message {
   public:
    virtual ~Message() = default;
    // Called when the last byte has left the sender's NIC.
    virtual void left(Time /*arrival*/) {}
    // Called when the last byte has passed the receiver's NIC.
    virtual void landed() = 0;

    // These three must stay valid for as long as the queue runs, or until landed() has been called.
    Nic* sender = nullptr;
    Nic* receiver = nullptr;
    Path* path = nullptr;
    std::uint32_t link = 0;  // identifies the connection among those of the sender
    std::size_t bytes = 0;
    bool is_put = false;      // otherwise a notification
    bool moves_data = false;  // a put that is not empty or lost
    Duration latency{};       // from the sender's NIC to the receiver's
    Duration held{};          // an extra delay, during which later messages overtake it

   private:
    friend class Wires;
    std::size_t unsent_ = 0;  // bytes that the NIC has yet to send
    std::size_t burst_ = 0;   // bytes in its latest burst
    Time link_free_;          // when the link has finished transmitting it
  };

  // The references must outlive this object. REQUIRES: validate() accepts `options` and `peers`.
  Wires(EventQueue& queue, const NetworkOptions& options, std::size_t peers);

  Path make_path(PeerId from, PeerId to, std::uint64_t seed);
  void send(std::shared_ptr<Message> message);

 private:
  Duration time_for(std::size_t bytes, double bandwidth) const;
  Time earliest_end(Duration sending, Duration receiving) const;
  Time cross_shared_links(const Route& route, std::size_t bytes);
  // A message passes through these stages in order. send_burst() is skipped if neither NIC has a limit.
  void send_burst(Nic& nic);
  void end_burst(const std::shared_ptr<Message>& message, Duration needed);
  void leave(std::shared_ptr<Message> message);
  void reach(const std::shared_ptr<Message>& message);
  static void land(Message& message);

  EventQueue& queue_;
  const NetworkOptions& options_;
  Router router_;
  std::vector<Time> shared_idle_;  // when each shared link becomes idle
};

}  // namespace gossamer::sim
