// The libfabric (OFI) backend: verbs, EFA, Slingshot, Omni-Path, TCP and shared memory.
//
// The protocol for a put depends on the provider's capabilities, not on its name:
// - A large put into memory from allocate() is a one-sided write followed by a notification message. The
//   message is sent immediately if the provider orders sends after writes (FI_ORDER_SAW), and otherwise after
//   the write is delivered.
// - A small put is a single message with inline data.
// - Staged device memory is written from and to pinned host memory.
// - On providers without one-sided writes, a put is fragmented into messages.
// - Peers on the same host bypass libfabric; see transports/common/shm_transport.h.
//
// A successful Completion means that the source may be reused, not that the peer has seen the notification.
//
// The death of a local peer is detected by watch_process(). For a remote peer, libfabric at most reports that
// in-flight puts have failed; destroy the link to complete its puts with peer_gone. Messages carry sequence
// numbers, and a gap takes the link down. Destroying a fabric notifies its peers, so their links go down
// immediately.
//
// Each fabric owns one domain and one reliable-datagram endpoint per adapter (rail). Messages use the first
// rail, and writes are striped over all of them. A process may use several fabrics on different threads.
#pragma once

#include <cstddef>
#include <memory>
#include <string>
#include <string_view>
#include <vector>

#include "transports/device_memory.h"
#include "transports/fabric.h"

namespace gossamer {

struct OfiOptions {
  // "tcp", "net", "shm", "verbs;ofi_rxm", "efa", ... If empty, libfabric chooses.
  std::string provider;
  // Selects the network by interface, adapter, libfabric domain, subnet or address. A comma-separated list
  // opens one rail per entry, up to 8; rail i must be able to reach rail i of every peer. Defaults to the
  // provider's first network that is not a loopback, if there is one.
  std::string interface;

  // Maximum number of incomplete puts per link. Beyond it, put() returns would_block.
  std::size_t puts_in_flight_max = 64;
  // If false, peers on the same host also communicate through libfabric.
  bool use_shared_memory = true;
  // The device for allocate_device(). It is accessed directly if the provider supports its memory (FI_HMEM)
  // on every rail. Otherwise, with DevicePath::direct, make_ofi() fails.
  Device device;
  // Number of poll() calls after which the puts of a lost peer or destroyed link complete with peer_gone.
  std::size_t abandon_polls = 100;
};

// Errors: unsupported if libfabric is unavailable or has no suitable provider; invalid_argument if the
// provider does not support the interface.
Result<std::unique_ptr<Fabric>> make_ofi(const OfiOptions& options = {});

// Whether a provider such as "tcp;ofi_rxm" sends through the kernel's TCP or UDP sockets.
inline bool is_socket_provider(std::string_view provider) {
  const std::string_view core = provider.substr(0, provider.find_first_of("; "));
  return core == "tcp" || core == "net" || core == "sockets" || core == "udp";
}

// For example "1.17"; empty if libfabric is unavailable.
std::string ofi_version();

// The usable providers on this host and their networks, for example "tcp;ofi_rxm (eth0, lo)".
std::vector<std::string> ofi_providers();

// The providers that advertise device memory support (FI_HMEM). Registration may still fail for a particular
// device.
std::vector<std::string> ofi_device_providers();

}  // namespace gossamer
