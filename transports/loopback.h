// A fabric between the peers of one process: threads of one program, or many peers on one thread.
//
// The fabric behaves like RDMA on one host. put() copies straight into the receiver's registered memory, on
// the sender's thread, and queues the notification for the receiver's next poll(). Nothing is lost, and
// nothing is reordered between two peers. The queues are bounded, so that would_block occurs as on a network.
#pragma once

#include <cstddef>
#include <memory>

#include "transports/device_memory.h"
#include "transports/fabric.h"

namespace gossamer {

struct LoopbackOptions {
  // Maximum number of incomplete puts per link. Beyond it, put() returns would_block.
  std::size_t puts_in_flight_max = 64;
  // The device for allocate_device(). `path` does not matter, because every put is one copy.
  Device device;
};

// Lets the loopback fabrics of one process find each other. Thread-safe.
class LoopbackHub {
 public:
  LoopbackHub();
  ~LoopbackHub();
  LoopbackHub(const LoopbackHub&) = delete;
  LoopbackHub& operator=(const LoopbackHub&) = delete;

 private:
  struct Directory;
  friend class LoopbackFabric;
  std::unique_ptr<Directory> directory_;
};

// Creates a fabric that can connect to the other fabrics of `hub`, which may run on different threads.
// Errors: invalid_argument if puts_in_flight_max is 0; io if file descriptors are exhausted.
Result<std::unique_ptr<Fabric>> make_loopback(std::shared_ptr<LoopbackHub> hub, LoopbackOptions options = {});

}  // namespace gossamer
