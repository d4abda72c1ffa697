// The checks of `gossamer doctor` that load a library: the transports, CUDA and NCCL.
#include "cli/doctor.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cctype>
#include <filesystem>
#include <initializer_list>
#include <nlohmann/json.hpp>
#include <numeric>
#include <set>

#include "base/dynamic_library.h"
#include "base/file.h"
#include "cli/trial_round.h"
#include "kernels/cuda/cuda.h"
#include "runtime/config/launch_info.h"
#include "transports/device_memory.h"
#include "transports/factory/transports.h"
#include "transports/libfabric/ofi.h"
#include "transports/ucx/ucx.h"

namespace gossamer {
namespace {

using State = Finding::State;

// Looks up `name` in the first of `libraries` that can be loaded. Returns null if there is none.
template <class F>
F* function_of(std::initializer_list<const char*> libraries, const char* name) {
  const auto library = DynamicLibrary::open(std::vector<std::string>(libraries.begin(), libraries.end()));
  return library ? library->find<F>(name) : nullptr;
}

// CUDA encodes version 12.4 as 12040.
std::string format_cuda_version(int version) {
  return fmt::format("{}.{}", version / 1000, version % 1000 / 10);
}

// NCCL encodes version 2.8.4 as 2804, but from 2.9 on uses a further digit, as in 21403 for 2.14.3.
std::string format_nccl_version(int version) {
  const int major_unit = version < 10000 ? 1000 : 10000;
  return fmt::format("{}.{}.{}", version / major_unit, version % major_unit / 100, version % 100);
}

// Under a launcher, the other GPUs belong to other processes, and may accept only one context.
std::vector<int> gpus_to_test(int count) {
  if (const auto rank = local_rank(process_environment())) return {gpu_of(*rank).value_or(0)};
  std::vector<int> all(static_cast<std::size_t>(count));
  std::iota(all.begin(), all.end(), 0);
  return all;
}

// Compresses and mixes a model on a GPU, and compares the result with the CPU's.
Result<> test_kernels(int gpu) {
  GOSSAMER_TRY_ASSIGN(const auto stream, make_cuda_stream(gpu));
  const Result<> round = run_local_trial_round(*stream);
  if (round) return {};
  return fail(round.error().code, fmt::format("GPU {} cannot run the kernels: {}; {}", gpu,
                                              round.error().message, kBrokenGpuRemedy));
}

Finding find_ucx(const TransportBackend& backend) {
  const auto path = load_ucx();
  if (!path)
    return {.name = std::string(backend.title),
            .state = State::missing,
            .detail = std::string(backend.summary),
            .remedy = path.error().message};
  const auto [transports, has_verbs, verbs_error] = ucx_resources();
  const bool supports_cuda = ucx_supports_cuda();
  Finding finding{
      .name = std::string(backend.title),
      .detail =
          fmt::format("{} ({}{}), host memory{}", ucx_version(), *path,
                      has_verbs ? "" : ", no InfiniBand support", supports_cuda ? " and CUDA memory" : ""),
      .items = {transports.begin(), transports.end()},
  };
  if (!supports_cuda && make_cuda_memory())
    finding.remedy =
        "for direct GPU transfers, install a UCX with CUDA support (`conda install -c conda-forge ucx`) and "
        "add its directory to LD_LIBRARY_PATH";
  if (!verbs_error.empty()) finding.items.push_back("the InfiniBand module cannot be loaded: " + verbs_error);
  const bool reaches_others = std::any_of(transports.begin(), transports.end(),
                                          [](const std::string& name) { return !name.starts_with("self"); });
  if (!reaches_others) {
    finding.state = State::problem;
    finding.remedy =
        "no inter-process transport is available; check UCX_TLS and UCX_NET_DEVICES, and that /dev/shm or a "
        "network interface exists";
  }
  return finding;
}

Finding find_libfabric(const TransportBackend& backend) {
  if (ofi_version().empty())
    return {.name = std::string(backend.title),
            .state = State::missing,
            .detail = "not installed, or not included in this build",
            .remedy =
                "for fabrics that UCX does not support, install libfabric 1.17 or later (libfabric1); a "
                "build from source also needs its headers (libfabric-dev)"};
  Finding finding{.name = std::string(backend.title),
                  .detail = ofi_version() + ", host memory",
                  .items = ofi_providers()};
  // GPU memory support depends on how libfabric was built, and only registering memory reveals it.
  if (const auto device = make_cuda_memory()) {
    const auto direct = make_ofi({.device = {*device, DevicePath::direct}});
    if (direct)
      finding.detail += " and CUDA memory";
    else
      finding.remedy = "direct GPU transfers are unavailable: " + direct.error().message;
  } else if (const auto offering = ofi_device_providers(); !offering.empty()) {
    finding.detail += fmt::format(" (GPU memory support reported by {}; not tested: no GPU found)",
                                  fmt::join(offering, ", "));
  }
  if (finding.items.empty()) {
    finding.state = State::problem;
    finding.remedy =
        "no provider supports reliable datagrams (FI_EP_RDM) on this machine; `fi_info -l` lists the "
        "providers";
  }
  return finding;
}

}  // namespace

Finding find_backend(const TransportBackend& backend) {
  // These libraries can also list their versions, devices and plugins.
  if (backend.name == "ucx") return find_ucx(backend);
  if (backend.name == "libfabric") return find_libfabric(backend);

  Finding finding{.name = std::string(backend.title), .detail = std::string(backend.summary)};
  const auto fabric = backend.make({.tcp = {.key = "any"}});
  if (fabric) return finding;
  finding.state = fabric.error().code == Errc::unsupported ? State::missing : State::problem;
  finding.detail = "unavailable";
  finding.remedy = fabric.error().message;
  return finding;
}

Finding find_cuda_driver(std::vector<Gpu>* gpus) {
  const auto driver = {"libcuda.so.1"};
  const auto init = function_of<int(unsigned)>(driver, "cuInit");
  const auto get_version = function_of<int(int*)>(driver, "cuDriverGetVersion");
  const auto get_count = function_of<int(int*)>(driver, "cuDeviceGetCount");
  const auto get_name = function_of<int(char*, int, int)>(driver, "cuDeviceGetName");
  const auto get_bus = function_of<int(char*, int, int)>(driver, "cuDeviceGetPCIBusId");
  if (init == nullptr || get_version == nullptr || get_count == nullptr || get_name == nullptr ||
      get_bus == nullptr)
    return {.name = "CUDA driver",
            .state = State::missing,
            .detail = "no libcuda.so.1",
            .remedy = "to use GPUs, install the NVIDIA driver; start containers with --gpus all"};
  int version = 0;
  int devices = 0;
  get_version(&version);
  const std::string cuda = "CUDA " + format_cuda_version(version);
  const int error = init(0);
  constexpr int kStubLibrary = 34;  // CUDA_ERROR_STUB_LIBRARY
  constexpr int kNoDevice = 100;    // CUDA_ERROR_NO_DEVICE
  if (error != 0 && error != kStubLibrary && error != kNoDevice)
    return {.name = "CUDA driver",
            .state = State::problem,
            .detail = fmt::format("{}, fails to initialize (error {})", cuda, error),
            .remedy = "check nvidia-smi and dmesg; hosts with NVSwitch also need nvidia-fabricmanager"};
  if (error != 0 || get_count(&devices) != 0 || devices == 0)
    return {.name = "CUDA driver",
            .state = State::missing,
            .detail = fmt::format("{}, no usable device (error {})", cuda, error),
            .remedy = "check nvidia-smi and CUDA_VISIBLE_DEVICES"};
  for (int device = 0; device < devices; ++device) {
    char name[256] = {};
    char bus[64] = {};
    if (get_name(name, sizeof name, device) != 0 || get_bus(bus, sizeof bus, device) != 0) continue;
    std::ranges::transform(bus, bus, [](unsigned char c) { return static_cast<char>(std::tolower(c)); });
    gpus->push_back({.name = name, .bus = bus, .nics = {}, .nic_location = {}});
  }
  const std::vector<int> tested = gpus_to_test(devices);
  for (const int gpu : tested)
    if (const Result<> works = test_kernels(gpu); !works)
      return {
          .name = "CUDA driver", .state = State::problem, .detail = cuda, .remedy = works.error().message};
  return {.name = "CUDA driver",
          .detail = cuda,
          .items = {fmt::format("the kernels give the CPU's results on GPU {}", fmt::join(tested, ","))}};
}

Finding find_cuda_toolkit() {
  Finding finding{.name = "CUDA toolkit"};
  int version = 0;
  const auto get_version = function_of<int(int*)>(
      {"libcudart.so", "libcudart.so.13", "libcudart.so.12", "/usr/local/cuda/lib64/libcudart.so"},
      "cudaRuntimeGetVersion");
  if (get_version != nullptr && get_version(&version) == 0)
    finding.items.push_back("runtime " + format_cuda_version(version));
  std::error_code ignored;
  if (std::filesystem::exists("/usr/local/cuda/bin/nvcc", ignored)) {
    finding.items.push_back("compiler /usr/local/cuda/bin/nvcc");
    // {"cuda": {"name": "CUDA SDK", "version": "13.0.1"}, ...}
    const auto about = nlohmann::json::parse(
        read_file("/usr/local/cuda/version.json", 1 << 20).value_or("{}"), nullptr, false);
    if (about.is_object()) finding.detail = about.value(nlohmann::json::json_pointer("/cuda/version"), "");
  }
  if (finding.items.empty())
    return {.name = "CUDA toolkit",
            .state = State::missing,
            .detail = "neither libcudart nor /usr/local/cuda/bin/nvcc",
            .remedy = "to build the GPU kernels, install the CUDA toolkit (12 or later)"};
  return finding;
}

Finding find_nccl() {
  int version = 0;
  const auto get_version = function_of<int(int*)>({"libnccl.so.2"}, "ncclGetVersion");
  if (get_version == nullptr || get_version(&version) != 0)
    return {.name = "NCCL",
            .state = State::missing,
            .detail = "no libnccl.so.2",
            .remedy = "for multi-GPU nodes, install libnccl2; CUDA builds of PyTorch include it"};
  Finding finding{.name = "NCCL", .detail = format_nccl_version(version)};
  constexpr int kFirstVersionThatAborts = 21400;
  if (version < kFirstVersionThatAborts) {
    finding.state = State::missing;
    finding.remedy = "this version cannot abort a collective after a failure; install 2.14 or later";
  }
  return finding;
}

}  // namespace gossamer
