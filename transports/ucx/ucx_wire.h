// UCX-specific additions to transports/common/wire.h. Internal.
#pragma once

#include <string>
#include <string_view>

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
