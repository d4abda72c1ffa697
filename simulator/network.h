// A network in virtual time, and the Fabric through which each simulated peer uses it.
//
// A put passes the sender's card (card_bandwidth), the link (bandwidth), the uplinks of both racks if they
// differ, the latency and the receiver's card. Cards, links and uplinks carry one thing after another.  Then
// the bytes are copied from the source, and the notice is delivered.  One latency later the sender's fabric
// reports the put as ended.  A lost put ends at the same time as it would have otherwise; any first part of
// its bytes may land before that.
//
// Peers share only what transports/fabric.h promises, and see each other only through what arrives.
//
// One thread: that of the event queue.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "base/ids.h"
#include "base/random.h"
#include "simulator/events.h"
#include "simulator/network_options.h"
#include "transports/fabric.h"

namespace gossamer::sim {

// What happened to all messages, summed over all peers.
struct NetworkCounts {
  std::uint64_t puts = 0;
  std::uint64_t notifications = 0;  // without a put
  std::uint64_t lost = 0;
  std::uint64_t duplicated = 0;
  std::uint64_t reordered = 0;
  std::uint64_t rejected = 0;
  std::uint64_t broken = 0;
};

class SimFabric;

class Network {
 public:
  // `wake` is called when a peer's fabric has something to poll for.  All references outlive the Network.
  Network(EventQueue& queue, const NetworkOptions& options, const FaultPlan& faults, std::size_t peers,
          std::uint64_t seed, std::function<void(PeerId)> wake);
  ~Network();

  // Each call starts a new incarnation of the peer.  The fabric must be destroyed before the network.
  std::unique_ptr<Fabric> make_fabric(PeerId peer);

  // A small model is taken for a large one: from now on a payload counts as `plain` times its bytes if it has
  // plain floats, and as `encoded` times if it has a codec.  Notices do not grow.
  void enlarge(double plain, double encoded);

  // From now on no message leaves or reaches this peer.  After `noticed_after` the peers linked to it see
  // their links go down.
  void crash(PeerId peer, std::optional<Duration> noticed_after);

  // Ends all puts at once, so that transports can be destroyed while puts are under way.  The queue must not
  // run afterwards.
  void close();

  const NetworkCounts& counts() const { return counts_; }
  // Bytes that this peer's fabric has registered now, and the most that it ever had.
  std::size_t memory(PeerId peer) const;
  std::size_t peak_memory(PeerId peer) const;
  std::size_t links(PeerId peer) const;
  // Puts and notices that have left and not arrived.
  std::uint64_t in_flight() const { return in_flight_; }
  // Sources that were modified while a put still read from them.  If this is not 0, a transport is wrong.
  std::uint64_t sources_disturbed() const { return sources_disturbed_; }

 private:
  friend class SimFabric;
  friend class SimLink;
  struct Endpoint;
  struct Flight;

  struct Path {  // of one direction between two peers
    Random random;
    Time free;          // when the link has carried all that was sent so far
    Time last_arrival;  // with in_order, later messages arrive no earlier
    LinkOptions link;
    std::size_t up, down;  // the racks of both ends if they differ, else racks.size()
  };
  struct Uplink {  // when it has carried all that was sent so far
    Time up, down;
  };
  Path& path(PeerId from, PeerId to);
  std::size_t counted(const Flight& put) const;  // its bytes, after enlarge()
  bool parted(PeerId from, PeerId to) const;
  Time cross_racks(const Path& way, std::size_t bytes);
  void launch(std::shared_ptr<Flight> flight);
  void send_piece(const std::shared_ptr<Endpoint>& from);
  void leave(const std::shared_ptr<Flight>& flight);
  void reach(const std::shared_ptr<Flight>& flight);
  void land(const std::shared_ptr<Flight>& flight);
  void end(Flight& flight);
  void abandon(Endpoint& endpoint);
  void deliver(PeerId to, std::uint64_t incarnation, std::span<const std::byte> notification, std::uint64_t bytes);

  EventQueue& queue_;
  const NetworkOptions& options_;
  double plain_ = 1, encoded_ = 1;  // of enlarge()
  const FaultPlan& faults_;
  bool reliable_;
  std::uint64_t seed_;
  std::function<void(PeerId)> wake_;
  std::vector<std::shared_ptr<Endpoint>> endpoints_;
  std::vector<std::shared_ptr<Endpoint>> past_;  // of earlier incarnations
  std::map<std::pair<PeerId, PeerId>, Path> paths_;
  std::vector<Uplink> uplinks_;  // by rack
  NetworkCounts counts_;
  std::uint64_t incarnations_ = 0;
  std::uint64_t in_flight_ = 0;
  std::uint64_t sources_disturbed_ = 0;
};

}  // namespace gossamer::sim
