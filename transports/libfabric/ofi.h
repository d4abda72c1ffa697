// A fabric over libfabric (OFI): verbs, EFA, Slingshot, Omni-Path, TCP, shared memory, and whatever else its
// providers support.
//
// A fabric has one reliable-datagram endpoint. How a put travels depends on what the provider offers, never
// on its name:
// - A large put into memory from allocate() is a one-sided write, followed by a message with the notice. If
//   the provider orders messages behind writes (FI_ORDER_SAW), the message is sent at once, otherwise after
//   the write has been delivered.
// - A small put is one message that carries its bytes.
// - A put into memory of the caller is a series of such messages: if the caller frees the memory, a write
//   into it could not be recalled. The same holds for providers without one-sided writes.
// - On one machine, neighbours map memory from allocate(). A put is then a copy by the sender's thread, and
//   its notice goes through a ring in shared memory (neighbours.h).
//
// An Ended with ok means that the source may be written again, not that the peer has seen the notice.
//
// If a peer on this machine dies, the kernel reports it (a pidfd), and its links go down. If a peer on
// another machine dies, libfabric reports at most that puts under way have failed. To give up a peer, destroy
// its link; its puts then end with peer_gone. Messages are numbered: if one was lost, the next one to arrive
// breaks the link. A fabric that is destroyed says goodbye to its peers, so that their links go down at once.
//
// One fabric is one domain with one endpoint. A process may have several fabrics on different threads.
#pragma once

#include <cstddef>
#include <memory>
#include <string>
#include <vector>

#include "transports/device_memory.h"
#include "transports/fabric.h"

namespace gossamer {

struct OfiOptions {
  // "tcp", "net", "shm", "verbs;ofi_rxm", "efa", ... Empty: libfabric chooses.
  std::string provider;
  // The network: the name of an interface or of a libfabric domain, a subnet, or an address. Empty: the
  // provider's first network that is not a loopback, if there is one.
  std::string interface;

  // The limit of unfinished puts per link, whose Ended poll() has not returned. At the limit, put() returns
  // would_block.
  std::size_t puts_in_flight_max = 64;
  // False: never map memory of neighbours on this machine; reach it through libfabric, as if it could not be
  // mapped.
  bool map_neighbours = true;
  // The device for allocate_device(). With DevicePath::direct, a provider is chosen that supports its memory
  // (FI_HMEM), and large puts are one-sided writes from device to device. If there is no such provider,
  // make_ofi() fails.
  Device device;
  // How many calls of poll() to wait for the puts of a lost peer or a destroyed link before they are reported
  // as peer_gone.
  std::size_t abandon_polls = 100;
};

// Errors: unsupported if this build has no libfabric, or no provider fits (the message lists the providers);
// invalid_argument if the provider does not have this interface.
Result<std::unique_ptr<Fabric>> make_ofi(const OfiOptions& options = {});

// For example "1.17"; empty if this build has no libfabric.
std::string ofi_version();

// The providers of this machine that a fabric can use, each with its networks: "tcp;ofi_rxm (eth0, lo)".
std::vector<std::string> ofi_providers();

// The names of the providers that claim to support device memory (FI_HMEM). Whether they support the device
// of this machine shows only when its memory is registered.
std::vector<std::string> ofi_device_providers();

}  // namespace gossamer
