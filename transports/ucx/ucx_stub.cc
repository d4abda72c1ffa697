// Replaces the UCX backend in builds without the UCX headers.
#include "transports/ucx/ucx.h"

namespace gossamer {

Result<std::unique_ptr<Fabric>> make_ucx(const UcxOptions&) {
  return fail(
      Errc::unsupported,
      "this build has no UCX: install libucx-dev (Debian, Ubuntu) or ucx-devel (Fedora, RHEL), 1.13 or "
      "newer, and build again with -Ducx=enabled");
}

bool ucx_supports_cuda(const std::string&) { return false; }

std::string ucx_version() { return {}; }

}  // namespace gossamer
