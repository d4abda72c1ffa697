// Selects a libfabric provider and queries its capabilities. Internal.
#pragma once

#include <rdma/fabric.h>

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

struct Provider {
  Info info;
  bool writes = false;   // the provider has one-sided writes
  bool ordered = false;  // a message arrives after all writes that were posted before it
  bool local_only = false;
  bool loopback = false;  // its address is valid on this host only
};

// Errors: as for make_ofi().
Result<Provider> select_provider(const OfiOptions& options);

// Implements Fabric::tcp_fallback_cause() for the `selected` provider. `available` is ofi_providers().
std::string explain_socket_provider(const std::string& selected, const std::vector<std::string>& available);

// Formats a libfabric error code as "<what>: Invalid argument (22)".
std::string format_error(const std::string& what, long error);

}  // namespace gossamer::ofi
