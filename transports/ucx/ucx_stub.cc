// Replaces the UCX backend in builds without the UCX headers.
#include "transports/ucx/ucx.h"

namespace gossamer {

Result<std::string> load_ucx() {
  return fail(
      Errc::unsupported,
      "this build has no UCX support; install libucx-dev (Debian, Ubuntu) or ucx-devel (Fedora, RHEL) "
      "1.13 or newer, and rebuild with -Ducx=enabled");
}

Result<std::unique_ptr<Fabric>> make_ucx(const UcxOptions&) { return Failure(load_ucx().error()); }

std::string ucx_version() { return {}; }

UcxResources ucx_resources() { return {}; }

void load_ucx_plugins() {}

bool ucx_supports_cuda(const std::string&) { return false; }

}  // namespace gossamer
