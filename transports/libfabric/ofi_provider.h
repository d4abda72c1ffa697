// Selects a libfabric provider and queries its capabilities. Internal.
#pragma once

#include <rdma/fabric.h>

#include <array>
#include <memory>
#include <string>
#include <vector>

#include "base/result.h"
#include "transports/libfabric/ofi.h"

namespace gossamer::ofi {

struct CloseInfo {
  void operator()(fi_info* info) const { fi_freeinfo(info); }
};
using Info = std::unique_ptr<fi_info, CloseInfo>;

template <class Fid>
struct CloseFid {
  void operator()(Fid* object) const { (void)fi_close(&object->fid); }
};
template <class Fid>
using Owned = std::unique_ptr<Fid, CloseFid<Fid>>;

// The API version to request: that of the loaded library, up to the newest whose structures are known here.
// It changes behaviour. Below 1.18, EFA does not use its device's RDMA, and dma-buf needs 1.20.
std::uint32_t api_version();

// A zeroed libfabric structure with room for the fields of newer API versions than that of the headers.
template <class T>
struct Extended {
  T fields{};
  std::array<std::byte, 64> newer{};
};

struct Provider {
  std::vector<Info> rails;
  const fi_info& info() const { return *rails.front(); }
  std::string name() const { return info().fabric_attr->prov_name; }
  bool writes = false;   // the provider has one-sided writes
  bool ordered = false;  // a message arrives after all writes that were posted before it
  bool local_only = false;
  bool loopback = false;  // its address is valid on this host only
};

// Selects a provider that can access device memory if `direct` is set. Errors: as for make_ofi(); with
// `direct`, the message of an unsupported error is a FabricRoute::staging_cause.
Result<Provider> select_provider(const OfiOptions& options, bool direct);

// The adapter of a rail, such as "mlx5_0", or else the name of its domain.
std::string adapter_of(const fi_info& info);

// Implements Fabric::tcp_fallback_cause() for the `selected` provider. `available` is ofi_providers().
std::string explain_socket_provider(const std::string& selected, const std::vector<std::string>& available);

// Returns why no provider of the loaded libfabric can use CUDA memory, with a remedy, or an empty string.
std::string explain_missing_cuda();

// Formats a libfabric error code as "<what>: Invalid argument (22)".
std::string format_error(const std::string& what, long error);

}  // namespace gossamer::ofi
