// A fabric over UCX: InfiniBand, RoCE, shared memory, TCP, and whatever else UCX finds on the machine.
//
// To another machine, a put is an active message: its header names the target and carries the notice. Small
// puts are sent eagerly. With RDMA, large puts go straight into the target by rendezvous. Puts arrive only
// while the receiver polls.
//
// On one machine, if shared memory is among the transports, neighbours map memory from allocate(). A put is
// then a copy by the sender's thread, and its notice goes through a ring in shared memory (neighbours.h).
// Memory of the caller always goes through UCX, with one more copy at the receiver: if the caller frees the
// memory, a transfer into it could not be recalled.
//
// An Ended with ok means that the source may be written again, not that the peer has seen the notice.
//
// When a peer dies:
// - Over a network, UCX notices it: the links go down, and the puts under way end with peer_gone.
// - Over shared memory, UCX notices nothing, but the kernel reports the end of a process (a pidfd). If a peer
//   is only stopped, would_block limits the puts to it. To give up such a peer, destroy its link; its puts
//   end soon afterwards with peer_gone. UCX may still read their sources afterwards. The fabric keeps its own
//   regions mapped for that; memory passed to add_region() must then stay mapped until the fabric is
//   destroyed.
//
// A fabric that is destroyed says goodbye to its peers, so that their links go down at once.
//
// One fabric is one UCX context with one worker. A process may have several fabrics on different threads.
#pragma once

#include <chrono>
#include <cstddef>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "transports/device_memory.h"
#include "transports/fabric.h"

namespace gossamer {

struct UcxOptions {
  // UCX's transports, for example "tcp,self", "posix,sysv,self" or "rc,sm,self". Empty: UCX_TLS, or all that
  // UCX finds. Two peers need a transport in common.
  std::string tls;
  // Chooses the network by an interface, a subnet or an address ("eth0", "10.1.0.0/16"). Any other text is
  // taken as names of devices, comma-separated ("mlx5_0:1"). Empty: UCX_NET_DEVICES, or all.
  std::string interface;
  // Further UCX settings, named without UCX_, for example {"RNDV_THRESH", "64K"}. They override the
  // environment.
  std::vector<std::pair<std::string, std::string>> settings;

  // The limit of unfinished puts per link, whose Ended poll() has not returned. At the limit, put() returns
  // would_block. A higher limit hides more latency and pins more memory on both sides.
  std::size_t puts_in_flight_max = 64;
  // False: never map memory of neighbours on this machine; reach it by messages, as if it could not be
  // mapped.
  bool map_neighbours = true;
  // The device for allocate_device(). With DevicePath::direct, UCX accesses its memory itself (cuda_copy,
  // cuda_ipc, GPUDirect). make_ucx() fails if this UCX or the chosen transports do not support that.
  Device device;
  // The timeout for opening a connection over an RDMA device; then its links go down.
  std::chrono::milliseconds wire_up_timeout = std::chrono::seconds(30);
  // How many calls of poll() to wait for the puts of a destroyed link before they are reported as peer_gone.
  // Applies where UCX does not notice that the peer is gone.
  std::size_t abandon_polls = 1000;
};

// Errors: unsupported if this build has no UCX, or UCX finds no usable transport (the message has the
// remedy); invalid_argument for settings that UCX refuses.
Result<std::unique_ptr<Fabric>> make_ucx(const UcxOptions& options = {});

// For example "1.13.1"; empty if this build has no UCX.
std::string ucx_version();

// True if UCX supports memory of a CUDA device on this machine; without a driver it does not. `tls` as in
// UcxOptions.
bool ucx_knows_cuda(const std::string& tls = {});

}  // namespace gossamer
