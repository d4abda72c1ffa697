// UCX-specific additions to transports/common/wire.h. Internal.
#pragma once

#include <string>
#include <string_view>

#include "transports/common/wire.h"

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

// True if this value of UCX_TLS allows UCX to use shared memory.
bool allows_shared_memory(std::string_view tls);

// True if this value of UCX_TLS can reach other processes only through shared memory.
bool needs_shared_memory(std::string_view tls);

// True if this value of UCX_NET_DEVICES names loopback interfaces only.
bool are_loopback(std::string_view devices);

// The IP addresses that this value of UCX_NET_DEVICES allows UCX to use, for `gossamer run --verbose`. UCX
// advertises loopback addresses only on the same host.
std::string advertised(std::string_view devices);

}  // namespace gossamer::ucx
