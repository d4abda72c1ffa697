// Standalone runner for the device tests (tests/kernels/device_cases.h) and the GPU kernel benchmark.
//
//   gpu_check tests [FIRST]            runs the cases starting at index FIRST, printing one line each
//   gpu_check bench TABLE [ELEMENTS]   writes the benchmark results to the Markdown file TABLE
//
// Exit codes: 0 on success, 1 on failure, 3 if a failure left the device unusable, 77 if there is no GPU.
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <memory>
#include <string>

#include "benchmarks/device_measure.h"
#include "kernels/cuda/cuda.h"
#include "tests/gpu/sort.h"
#include "tests/kernels/device_cases.h"

namespace gossamer {
namespace {

constexpr int kNoDevice = 77, kDeviceLost = 3;

int absent(const Error& error) {
  std::printf("skipped: %s\n", error.message.c_str());
  return error.code == Errc::unsupported ? kNoDevice : 1;
}

// Returns false after a sticky device error, such as an illegal memory access.
bool is_usable(DeviceStream& stream) {
  const int sent = 1234;
  int received = 0;
  const auto on_device = DeviceBuffer<int>::make(stream, 1);
  if (!on_device) return false;
  stream.upload(&sent, on_device->data(), sizeof sent);
  stream.download(on_device->data(), &received, sizeof received);
  return stream.finish() && received == sent;
}

int run_tests(std::size_t first) {
  const auto instance = make_cuda_stream(0);
  if (!instance) return absent(instance.error());
  DeviceStream& stream = **instance;
  int passed = 0, failed = 0;
  const std::vector<DeviceCase> cases = device_cases();
  for (std::size_t c = first; c < cases.size(); ++c) {
    const DeviceCase& one = cases[c];
    const std::string found = one.run(stream);
    std::printf("%s %s%s%s\n", found.empty() ? "passed" : "FAILED", one.name.c_str(),
                found.empty() ? "" : ": ", found.c_str());
    std::fflush(stdout);
    ++(found.empty() ? passed : failed);
    if (!found.empty() && !is_usable(stream)) return kDeviceLost;
  }
  std::printf("%d passed, %d failed\n", passed, failed);
  return failed == 0 ? 0 : 1;
}

// `size` is the length of the vectors, or 0 for the default ones.
int run_bench(const char* path, std::size_t size) {
  const auto devices = cuda_devices();
  if (!devices) return absent(devices.error());
  auto stream = make_cuda_stream(0);
  if (!stream) return absent(stream.error());
  std::FILE* const table = std::fopen(path, "w");
  if (table == nullptr) {
    std::perror(path);
    return 1;
  }
  const CudaDevice& device = devices->front();
  std::fprintf(table, "%s, compute capability %d.%d\n\n", device.name.c_str(), device.major, device.minor);
  std::fprintf(table,
               "| pass | elements | ms | GB/s | device copy GB/s | ratio |\n|---|---|---|---|---|---|\n");
  DeviceBench bench;
  if (size > 0) bench.elements = {size};
  bool all = true;
  bench.failed = [&](const std::string& name, std::size_t elements, const Error& why) {
    all = false;
    std::fprintf(table, "| %s | %zu | FAILED: %s | | | |\n", name.c_str(), elements, why.message.c_str());
    std::printf("FAILED %s of %zu: %s\n", name.c_str(), elements, why.message.c_str());
    std::fflush(table);
  };
  const auto done = measure_device(**stream, bench, [&](const KernelRow& row) {
    std::fprintf(table, "| %s | %zu | %.4f | %.0f | %.0f | %.2f |\n", row.name.c_str(), row.elements,
                 1e3 * row.seconds, row.bytes / row.seconds / 1e9, row.limit_bytes_per_second / 1e9,
                 row.ratio);
    std::fflush(table);
  });
  for (const std::size_t elements : bench.elements)
    if (const double seconds = cub_sort_seconds(elements); seconds > 0)
      std::fprintf(table, "| CUB radix sort, for comparison with top-k | %zu | %.4f | | | |\n", elements,
                   1e3 * seconds);
    else
      std::fprintf(table, "| CUB radix sort | %zu | failed | | | |\n", elements);
  std::fclose(table);
  if (!done) std::printf("FAILED: %s\n", done.error().message.c_str());
  return done && all ? 0 : 1;
}

}  // namespace
}  // namespace gossamer

int main(int argc, char** argv) {
  if ((argc == 2 || argc == 3) && std::strcmp(argv[1], "tests") == 0)
    return gossamer::run_tests(argc == 3 ? std::strtoul(argv[2], nullptr, 10) : 0);
  if ((argc == 3 || argc == 4) && std::strcmp(argv[1], "bench") == 0)
    return gossamer::run_bench(argv[2], argc == 4 ? std::strtoul(argv[3], nullptr, 10) : 0);
  std::fprintf(stderr, "usage: gpu_check tests [FIRST] | gpu_check bench TABLE [ELEMENTS]\n");
  return 2;
}
