// The UCX backend's additions to transports/common/wire.h. Private to it.
#pragma once

#include <string>
#include <string_view>

#include "transports/common/wire.h"

namespace gossamer::ucx {

using wire::Address;
using wire::Header;
using wire::Kind;
using wire::RegionKey;

// Id of the active message; any id is free, because the worker is private.
inline constexpr unsigned kMessageId = 17;

// Address::dialect of this UCX, "UCX 1.13". The version is part of it because UCX's worker addresses change
// between releases.
std::string protocol_id();

// True if connections may need a wire-up over an RDMA device (rc, dc) with this value of UCX_TLS.
bool may_wire_up(std::string_view tls);
// True if this machine has RDMA devices and this value of UCX_TLS allows UCX to use them.
bool may_use_rdma(std::string_view tls);

// True if this value of UCX_TLS allows UCX to use shared memory.
bool allows_shared_memory(std::string_view tls);

// True if this value of UCX_TLS leaves UCX no way to a process with which it shares no memory.
bool needs_shared_memory(std::string_view tls);

// True if this value of UCX_NET_DEVICES names loopback interfaces only.
bool are_loopback(std::string_view devices);

// The IP addresses that this value of UCX_NET_DEVICES allows UCX to use, for `gossamer run --verbose`. UCX
// advertises loopback addresses only on the same machine.
std::string advertised(std::string_view devices);

}  // namespace gossamer::ucx
