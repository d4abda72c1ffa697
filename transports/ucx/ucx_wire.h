// UCX-specific additions to transports/common/wire.h. Internal.
#pragma once

#include <functional>
#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "transports/common/wire.h"
#include "transports/ucx/ucx.h"

namespace gossamer::ucx {

using wire::Address;
using wire::Header;
using wire::Kind;
using wire::RegionKey;

// Active-message ID. Any value works, because the worker is private.
inline constexpr unsigned kMessageId = 17;

// The value of Address::protocol_id, for example "UCX 1.13". It includes the version because the worker
// address format changes between releases.
std::string protocol_id();

// A transport on one device: a resource of a context, or a lane of an endpoint.
struct Lane {
  std::string transport;  // such as "rc_mlx5"
  std::string device;     // such as "mlx5_0:1"
  unsigned domain = 0;    // index of the memory domain
  // The remaining fields are set only for the lanes of an endpoint.
  unsigned remote_domain = 0;
  std::string component;  // of the memory domain: "ib", "cuda_ipc", ...
  bool writes = false;    // UCX has selected it for large one-sided operations
  bool sends = false;     // it carries the active messages

  bool is_rdma() const;
  bool is_connected_rdma() const { return transport.starts_with("rc_") || transport.starts_with("dc_"); }
};

// Parse the output of ucp_context_print_info() and ucp_ep_print_info(). UCX's query functions do not report
// memory domains or the purpose of a lane. Errors: unsupported if the text has an unknown format. The
// protocol of a connection depends on every lane, so none is skipped.
Result<std::vector<Lane>> parse_resources(const std::string& text);
Result<std::vector<Lane>> parse_lanes(const std::string& text);

// The parts of a key from ucp_rkey_pack(), by the memory domain that has registered the memory. The format is
// part of UCX's wire protocol. Returns nullopt if the key is truncated.
using DomainKeys = std::map<unsigned, std::string_view>;
std::optional<DomainKeys> parse_key(std::string_view packed);

// The inputs of choose_route().
struct RouteFacts {
  std::vector<Lane> lanes;
  bool is_local = false;         // the peer is on this host
  bool old_protocols = false;    // those before UCX 1.16, which write on every connected RDMA lane
  bool writes_over_tcp = false;  // see UcxOptions
  std::string staging_cause;     // see CoreState
  // Keys of device memory on both sides; empty for a side that stages it or has no device.
  std::string device_key;
  std::string remote_device_key;
  // True if this process can use one of the peer's DomainKeys. For CUDA IPC, that needs peer-to-peer access.
  std::function<bool(const std::string& component, std::string_view key)> can_unpack;
};

// Decides how puts travel on an endpoint. UCX accepts every put, but without a suitable lane it copies the
// data through the host in 8 KiB messages, and synchronizes the device for each of them.
FabricRoute choose_route(const RouteFacts& facts);

// The entries of `devices`, a value of UCX_NET_DEVICES, on which `tls` allows a transport.
std::vector<std::string> expected_devices(std::string_view devices, std::string_view tls);

// True if connections may need a wire-up over an RDMA device (rc, dc) with this value of UCX_TLS.
bool may_wire_up(std::string_view tls);
// True if this host has RDMA devices and this value of UCX_TLS allows UCX to use them.
bool may_use_rdma(std::string_view tls);

// Adds the CUDA transports to a value of UCX_TLS, unless it already decides about them.
std::string with_cuda(std::string_view tls);

// True if this value of UCX_TLS allows UCX to use shared memory.
bool allows_shared_memory(std::string_view tls);

// True if this value of UCX_TLS can reach other processes only through shared memory.
bool needs_shared_memory(std::string_view tls);

// True if this value of UCX_NET_DEVICES names loopback interfaces only.
bool are_loopback(std::string_view devices);

// The IP addresses that this value of UCX_NET_DEVICES allows UCX to use, for `gossamer run --verbose`. UCX
// advertises loopback addresses only on the same host.
std::string advertised(std::string_view devices);

// True if a space-separated word of `text` starts with the name of an RDMA transport, such as "rc_mlx5".
bool mentions_rdma_transport(const std::string& text);

// Explains why a context has no RDMA transport although the host has RDMA devices. `library` is the path of
// UCX; `tls` and `devices` are the effective UCX_TLS and UCX_NET_DEVICES.
std::string explain_missing_rdma(const UcxResources& resources, std::string_view library,
                                 std::string_view tls, std::string_view devices);

}  // namespace gossamer::ucx
