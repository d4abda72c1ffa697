#include "transports/factory/transports.h"

namespace gossamer {

Result<std::unique_ptr<Fabric>> make_fabric(const FabricOptions& options) {
  if (options.kind == "tcp") return make_tcp(options.tcp);
  if (options.kind == "ucx") return make_ucx(options.ucx);
  if (options.kind == "libfabric") return make_ofi(options.ofi);
  if (options.kind == "loopback") {
    if (!options.hub)
      return fail(Errc::invalid_argument,
                  "the loopback backend only connects threads that share a LoopbackHub; use `tcp`, `ucx` or "
                  "`libfabric` between processes");
    return make_loopback(options.hub, options.loopback);
  }
  return fail(Errc::invalid_argument, "unknown transport backend `" + options.kind +
                                          "`; choose `tcp`, `ucx`, `libfabric` or `loopback`");
}

}  // namespace gossamer
