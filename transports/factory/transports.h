// Creates a fabric by backend name.
#pragma once

#include <memory>
#include <string>

#include "transports/fabric.h"
#include "transports/libfabric/ofi.h"
#include "transports/loopback.h"
#include "transports/tcp/tcp.h"
#include "transports/ucx/ucx.h"

namespace gossamer {

struct FabricOptions {
  std::string kind = "ucx";  // "tcp", "ucx", "libfabric", or "loopback" for threads of one process

  TcpOptions tcp;                    // used if kind is "tcp"
  UcxOptions ucx;                    // used if kind is "ucx"
  OfiOptions ofi;                    // used if kind is "libfabric"
  LoopbackOptions loopback;          // used if kind is "loopback"
  std::shared_ptr<LoopbackHub> hub;  // required if kind is "loopback"; shared by all peers of the process
};

// Errors: invalid_argument for an unknown backend; unsupported if the build or the host lacks it.
Result<std::unique_ptr<Fabric>> make_fabric(const FabricOptions& options);

}  // namespace gossamer
