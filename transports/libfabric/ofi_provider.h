// Chooses libfabric's provider for a fabric, and finds out what it offers. Private to the libfabric backend.
#pragma once

#include <rdma/fabric.h>

#include <memory>
#include <string>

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

struct Offer {
  Info info;
  bool writes = false;   // the provider has one-sided writes
  bool ordered = false;  // a message arrives after all writes that were posted before it
  bool this_machine_only = false;
  bool loopback = false;  // its address is valid on this machine only
};

// Errors: as for make_ofi().
Result<Offer> choose(const OfiOptions& options);

// Formats an error of libfabric: "cannot open the domain: Invalid argument (22)".
std::string say(const std::string& what, long error);

}  // namespace gossamer::ofi
