// Simulated network and its Fabric implementation.
//
// A put takes the time that Wires (wires.h) gives it. The bytes are then copied and the notification is
// delivered. The sender sees the completion one latency later. A lost put completes at the usual time, and
// may have written any prefix of its bytes.
//
// Peers interact only through transports/fabric.h. Runs on the event queue's thread.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "base/ids.h"
#include "base/random.h"
#include "kernels/device/stream.h"
#include "simulator/emulation.h"
#include "simulator/events.h"
#include "simulator/network_options.h"
#include "simulator/wires.h"
#include "transports/fabric.h"

namespace gossamer::sim {

// Message counters, summed over all peers.
struct NetworkCounts {
  std::uint64_t puts = 0;
  std::uint64_t notifications = 0;  // without a put
  std::uint64_t lost = 0;
  std::uint64_t duplicated = 0;
  std::uint64_t reordered = 0;
  std::uint64_t rejected = 0;
  std::uint64_t broken = 0;
  std::uint64_t resets = 0;
};

class SimFabric;

class Network {
 public:
  // `wake` is called when a peer's fabric has events. All references must outlive the network.
  Network(EventQueue& queue, const NetworkOptions& options, const FaultPlan& faults, std::size_t peers,
          std::uint64_t seed, std::function<void(PeerId)> wake);
  ~Network();

  // Each call starts a new incarnation of the peer. The fabric must be destroyed before the network.
  std::unique_ptr<Fabric> make_fabric(PeerId peer);

  // Charges payloads the bytes of a larger model. Notifications are not scaled.
  void emulate(const EmulatedPayloads& payloads) { emulated_ = payloads; }

  // Lets the fabrics allocate memory on this GPU, through a stream that must outlive the network. Call it
  // before make_fabric().
  void use_device(std::shared_ptr<DeviceMemory> device, DeviceStream& stream) {
    device_ = std::move(device);
    device_stream_ = &stream;
  }
  // The first failure of a copy on that GPU.
  const Result<>& device_status() const { return device_status_; }

  // Sets how long a connection over a broken link takes to fail.
  void set_link_timeout(Duration timeout) { link_timeout_ = timeout; }

  // Disconnects the peer. Its neighbours see their links go down after `noticed_after`.
  void crash(PeerId peer, std::optional<Duration> noticed_after);

  // Completes all in-flight puts so that transports can be destroyed. The queue must not run afterwards.
  void close();

  const NetworkCounts& counts() const { return counts_; }
  // Current and peak registered memory of a peer, in bytes.
  std::size_t memory(PeerId peer) const;
  std::size_t peak_memory(PeerId peer) const;
  std::size_t links(PeerId peer) const;
  // Number of puts and notifications in flight.
  std::uint64_t in_flight() const { return in_flight_; }
  // Number of source buffers modified during a put. A nonzero value indicates a transport bug. Those on a
  // GPU are not checked.
  std::uint64_t sources_modified() const { return sources_modified_; }

 private:
  friend class SimFabric;
  friend class SimLink;
  struct Endpoint;
  struct Transfer;

  using Path = Wires::Path;

  Path& path(PeerId from, PeerId to);
  std::size_t counted(const Transfer& put) const;  // size in bytes after scaling
  bool partitioned(PeerId from, PeerId to) const;
  bool broken(PeerId from, PeerId to) const;
  bool have_closed_ports(PeerId a, PeerId b) const;
  void report_reset(const Transfer& transfer, Duration delay);
  // A message passes through these stages in order.
  void launch(std::shared_ptr<Transfer> transfer);
  void draw_loss(Transfer& transfer, Path& way);
  void draw_delays(Transfer& transfer, Path& way);
  void write_data(const Transfer& transfer);
  void land(const std::shared_ptr<Transfer>& transfer);
  void end(Transfer& transfer);
  void abandon(Endpoint& endpoint);
  void deliver(PeerId to, std::uint64_t incarnation, std::span<const std::byte> notification,
               std::uint64_t bytes);

  std::shared_ptr<DeviceMemory> device_;
  DeviceStream* device_stream_ = nullptr;
  Result<> device_status_;
  EventQueue& queue_;
  const NetworkOptions& options_;
  std::optional<EmulatedPayloads> emulated_;
  const FaultPlan& faults_;
  bool reliable_;
  Duration link_timeout_{};
  std::uint64_t seed_;
  std::function<void(PeerId)> wake_;
  std::vector<std::shared_ptr<Endpoint>> endpoints_;
  std::vector<std::shared_ptr<Endpoint>> past_;  // earlier incarnations
  std::map<std::pair<PeerId, PeerId>, Path> paths_;
  Wires wires_;
  NetworkCounts counts_;
  std::uint64_t incarnations_ = 0;
  std::uint64_t in_flight_ = 0;
  std::uint64_t sources_modified_ = 0;
};

}  // namespace gossamer::sim
