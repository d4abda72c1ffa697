// Checks the kernels on the first GPU, for tests/gpu/run. It prints a line `RESULT {...}` for each result.
//
//   gpu_check results STRIDE          compares them with the host's; see device_cases() for STRIDE
//   gpu_check speed ELEMENTS [TEXT]   times those whose name contains the text against a device copy
#include <fmt/format.h>

#include <cstdio>
#include <cstdlib>
#include <nlohmann/json.hpp>
#include <string>
#include <vector>

#include "benchmarks/device_measure.h"
#include "kernels/cuda/cuda.h"
#include "tests/kernels/device_cases.h"

namespace gossamer {
namespace {

void report(const nlohmann::ordered_json& row) {
  fmt::print("RESULT {}\n", row.dump());
  std::fflush(stdout);
}

Result<> compare_results(unsigned stride) {
  GOSSAMER_TRY_ASSIGN(const auto stream, make_cuda_stream(0));
  int passed = 0, failed = 0;
  for (const DeviceCase& entry : device_cases(stride)) {
    const std::string mismatch = entry.run(*stream);
    ++(mismatch.empty() ? passed : failed);
    if (mismatch.empty()) continue;
    report({{"case", entry.name}, {"mismatch", mismatch}});
    GOSSAMER_TRY(stream->finish());  // after an illegal memory access, all later cases would fail
  }
  report({{"passed", passed}, {"failed", failed}});
  if (failed > 0) return fail(Errc::internal, "the GPU's results differ from the host's");
  return {};
}

Result<> measure_speed(std::size_t elements, const std::string& only) {
  GOSSAMER_TRY_ASSIGN(const auto stream, make_cuda_stream(0));
  return measure_device(*stream, {.elements = elements, .only = only}, [](const KernelRow& row) {
    report({{"case", row.name},
            {"elements", row.elements},
            {"ms", 1e3 * row.seconds},
            {"GB/s", row.bytes / row.seconds / 1e9},
            {"share of a copy", row.ratio}});
  });
}

Result<> check(const std::vector<std::string>& arguments) {
  const std::size_t number = arguments.size() < 2 ? 0 : std::strtoul(arguments[1].c_str(), nullptr, 10);
  if (number > 0 && arguments[0] == "results") return compare_results(static_cast<unsigned>(number));
  if (number > 0 && arguments[0] == "speed")
    return measure_speed(number, arguments.size() > 2 ? arguments[2] : "");
  return fail(Errc::invalid_argument, "usage: gpu_check results STRIDE | gpu_check speed ELEMENTS [TEXT]");
}

}  // namespace
}  // namespace gossamer

int main(int argc, char** argv) {
  const auto done = gossamer::check({argv + 1, argv + argc});
  if (!done) fmt::print(stderr, "gpu_check: {}\n", done.error().message);
  return done ? 0 : 1;
}
