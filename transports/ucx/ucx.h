// The UCX backend: InfiniBand, RoCE, shared memory and TCP.
//
// Over RDMA and CUDA IPC, a large put is a one-sided write (ucp_put_nbx) and a flush, followed by an active
// message with the notification. The sender asks for the target's key before its first write. Small puts, and
// all puts on lanes where UCX would only emulate writes, are active messages. Notifications arrive only while
// the receiver polls.
//
// If the transports include shared memory, peers on the same host bypass UCX; see
// transports/common/shm_transport.h.
//
// A successful Completion means that the source may be reused, not that the peer has seen the notification.
//
// Failure detection:
// - Over a network, UCX detects a dead peer. Its links go down, and in-flight puts complete with peer_gone.
// - Over shared memory, watch_process() reports the exit. Puts to a stopped peer eventually return
//   would_block; destroy the link to complete them with peer_gone. UCX may still read their sources, so the
//   fabric keeps that memory mapped.
// - Destroying a fabric notifies its peers, so their links go down immediately.
//
// All memory is registered when it is allocated, and UCX's registration cache is turned off.
//
// Each fabric owns one UCX context and one worker. A process may use several fabrics on different threads.
#pragma once

#include <chrono>
#include <cstddef>
#include <memory>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "transports/device_memory.h"
#include "transports/fabric.h"

namespace gossamer {

struct UcxOptions {
  // UCX's transports, for example "tcp,self", "posix,sysv,self" or "rc,sm,self". Defaults to UCX_TLS, or
  // to all available transports. Two peers need a transport in common.
  std::string tls;
  // Selects the network by interface, subnet or address ("eth0", "10.1.0.0/16"). Any other value is a
  // comma-separated list of devices ("mlx5_0:1"). If empty, uses UCX_NET_DEVICES or all devices.
  std::string interface;
  // Additional UCX settings without the UCX_ prefix, for example {"IB_SL", "3"}. They override the
  // environment.
  std::vector<std::pair<std::string, std::string>> settings;

  // Maximum number of incomplete puts per link. Beyond it, put() returns would_block. A higher limit hides
  // more latency but pins more memory on both sides.
  std::size_t puts_in_flight_max = 64;
  // If false, peers on the same host also communicate through UCX.
  bool use_shared_memory = true;
  // If true, large puts are writes over TCP as well. Lets tests run that protocol without RDMA.
  bool writes_over_tcp = false;
  // The device for allocate_device(). A connection is direct if one of its lanes can write from this device
  // to the peer's (cuda_ipc, GPUDirect RDMA), which needs UCX 1.16 or newer.
  Device device;
  // Timeout for establishing an RDMA connection, after which its links go down.
  std::chrono::milliseconds wire_up_timeout = std::chrono::seconds(30);
  // With RDMA, a background thread answers new connections once poll() has not been called for this long.
  std::chrono::milliseconds idle_poll_after = std::chrono::seconds(1);
  // Number of poll() calls after which the puts of a destroyed link complete with peer_gone, on transports
  // where UCX does not detect failures.
  std::size_t abandon_polls = 1000;
};

// Loads UCX once per process and returns the library's path. The other functions in this file call it
// implicitly. Uses the UCX on LD_LIBRARY_PATH, or else the first of these locations with UCX 1.13 or newer:
// 1. the dynamic loader's search path;
// 2. $CONDA_PREFIX/lib;
// 3. the PyPI package libucx-cu12 next to the gossamer package. It is last because it lacks InfiniBand.
// Errors: unsupported, with installation instructions.
Result<std::string> load_ucx();

// Errors: unsupported if UCX is unavailable or finds no usable transport or cannot open a selected device;
// invalid_argument if UCX rejects a setting. This function and Fabric::connect() also fail with unsupported
// if UCX describes its transports in an unknown format.
Result<std::unique_ptr<Fabric>> make_ucx(const UcxOptions& options = {});

// For example "1.13.1"; empty if UCX is unavailable.
std::string ucx_version();

struct UcxResources {
  std::set<std::string> transports;  // with their devices, such as "tcp (eth0)"
  bool has_verbs = false;            // the InfiniBand and RoCE plugin is loaded
  std::string verbs_error = {};      // the loader's message, if that plugin is installed but cannot be loaded
};

// What UCX can use on this host, regardless of UCX_TLS and UCX_NET_DEVICES. Empty if UCX is unavailable.
UcxResources ucx_resources();

// Loads UCX with its plugins and their libraries, if it is available, but opens no device.
void load_ucx_plugins();

// True if UCX supports CUDA memory on this host, which requires a driver. See UcxOptions for `tls`.
bool ucx_supports_cuda(const std::string& tls = {});

}  // namespace gossamer
