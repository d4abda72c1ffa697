#include "runtime/node/nccl.h"

#include <fmt/format.h>

#include "base/dynamic_library.h"
#include "transports/factory/transports.h"

namespace gossamer::nccl {
namespace {

constexpr const char* kRemedy =
    "install it (`pip install nvidia-nccl-cu12`, or NVIDIA's libnccl2 package), or run one peer per GPU";

}  // namespace

Result<Library> open(const char* name) {
  load_rdma_libraries();
  // Reuses the copy that PyTorch may have loaded. A second one would start its own threads and buffers.
  auto library = DynamicLibrary::open({name});
  if (!library)
    return fail(Errc::unsupported,
                fmt::format("multi-GPU peers require NCCL ({}); {}", library.error().message, kRemedy));
  Library found;
  library->bind(found.ncclGetErrorString, "ncclGetErrorString");
#define GOSSAMER_FIND(name, parameters) library->bind(found.name, #name);
  GOSSAMER_NCCL_FUNCTIONS(GOSSAMER_FIND)
#undef GOSSAMER_FIND
  if (found.ncclGetVersion == nullptr || found.ncclGetVersion(&found.version) != kSuccess) found.version = 0;
  const std::string& missing = library->missing();
  if (!missing.empty() || found.version < kVersionMin)
    return fail(
        Errc::unsupported,
        fmt::format("NCCL {} is too old{}; multi-GPU peers require version {} or later: {}",
                    version_text(found.version), !missing.empty() ? fmt::format(" (no {})", missing) : "",
                    version_text(kVersionMin), kRemedy));
  return found;
}

Result<const Library*> load() {
  static const Result<Library> library = open("libnccl.so.2");
  if (!library) return Failure(library.error());
  return &*library;
}

std::string version_text(int version) {
  return fmt::format("{}.{}.{}", version / 10000, version / 100 % 100, version % 100);
}

}  // namespace gossamer::nccl
