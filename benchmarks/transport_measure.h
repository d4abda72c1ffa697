// What `gossamer bench transport` measures of Gossamer's fabrics, and of libfabric without them.
//
// A measurement has two sides, which exchange their addresses over a socket. Each side is a process,
// or over the loopback transport a thread. Both spin while they wait, so that the transport is measured and
// not the scheduler. Only wakes() and idle() let them sleep.
#pragma once

#include <cstddef>
#include <memory>
#include <string>
#include <vector>

#include "base/result.h"
#include "transports/factory/transports.h"

namespace gossamer::bench {

// A way to move bytes between two sides, and the options of both.
struct Wire {
  std::string name;           // "ucx-shm"
  FabricOptions fabric;       // without the loopback's hub
  std::string ucx_tls;        // UCX_TLS of ucx_perftest; empty: not measured
  std::string ucx_devices;    // its UCX_NET_DEVICES; empty: UCX's choice
  std::string bare_provider;  // of the bare libfabric loop; empty: not measured
  std::string served_as;      // the name for the other side, with the kind of memory
};
// All wires, between memory of `device` or, if there is none, of the host.
std::vector<Wire> all_wires(const Device& device = {});

struct Amount {
  std::size_t size = 0;   // of one put
  std::size_t count = 0;  // of puts, or of round trips
};

// The side that measures. The other side serves until this object is destroyed.
class Measurement {
 public:
  virtual ~Measurement() = default;
  // Microseconds of half a round trip, median.
  virtual Result<double> latency(Amount amount) = 0;
  // Bytes per second over all links, until the other side has all of it.
  virtual Result<double> bandwidth(Amount amount) = 0;
};

// Microseconds from put() at this side until poll() returns the notice at the other side, which was asleep.
struct Wakes {
  double median = 0, p99 = 0;
};

class FabricMeasurement : public Measurement {
 public:
  virtual Result<Wakes> wakes(std::size_t count) = 0;
  // The share of one core that this process uses while all links are open and nothing arrives.
  virtual Result<double> idle(double seconds) = 0;
};

// Gossamer's own fabric, with `links` fabrics on the other side.
Result<std::unique_ptr<FabricMeasurement>> measure_fabric(const Wire& wire, std::size_t links,
                                                          std::size_t size_max);

// How the bare libfabric loop moves bytes: by messages, by one-sided writes (bandwidth only), or by messages
// with a completion queue on which a process can sleep. Gossamer's fabric has such a queue, which makes
// every message slower. Errors: unsupported if the provider has no such queue, or the sizes are too large
// for it.
enum class Bare { send, write, send_with_descriptor };
Result<std::unique_ptr<Measurement>> measure_bare_libfabric(const Wire& wire, Bare kind,
                                                            std::size_t size_max);

// The other side, as a process. `what` is the text after `gossamer bench transport --serve`, and standard
// input is the socket.
Result<> serve(const std::string& what);

}  // namespace gossamer::bench
