// Replaces bare_libfabric.cc in builds without the libfabric headers.
#include <memory>
#include <string>

#include "benchmarks/bare_libfabric.h"
#include "benchmarks/transport_measure.h"

namespace gossamer::bench {

Result<> serve_bare_libfabric(const TransportConfig&, bool, std::size_t, int) {
  return fail(Errc::unsupported, "this build has no libfabric support; rebuild with -Dlibfabric=enabled");
}

std::string bare_address(const TransportConfig&) { return {}; }

Result<std::unique_ptr<Measurement>> measure_bare_libfabric(const TransportConfig&, Bare, std::size_t) {
  return fail(Errc::unsupported, "this build has no libfabric support; rebuild with -Dlibfabric=enabled");
}

}  // namespace gossamer::bench
