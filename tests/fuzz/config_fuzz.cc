// Fuzzes the config parser. An accepted config must survive a round trip through to_yaml().
#include <cstdint>
#include <cstdlib>
#include <string_view>

#include "runtime/config/run_config.h"

using namespace gossamer;

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  Overrides overrides;
  overrides.environment.emplace();  // ignore this process's environment variables
  const auto run = parse_run_config({reinterpret_cast<const char*>(data), size}, "fuzz.yaml", overrides);
  if (!run) {
    if (run.error().message.empty()) std::abort();
    return 0;
  }
  const std::string written = to_yaml(*run);
  const auto again = parse_run_config(written, "again.yaml", overrides);
  if (!again || to_yaml(*again) != written) std::abort();
  return 0;
}
