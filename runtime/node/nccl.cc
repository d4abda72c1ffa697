#include "runtime/node/nccl.h"

#include <dlfcn.h>
#include <fmt/format.h>

namespace gossamer::nccl {
namespace {

constexpr const char* kRemedy =
    "install it (`pip install nvidia-nccl-cu12`, or NVIDIA's libnccl2 package), or run one peer per GPU";

}  // namespace

Result<Library> open(const char* name) {
  // Two copies in one process would each start threads and reserve memory of the device.
  void* library = ::dlopen(name, RTLD_NOW | RTLD_NOLOAD);
  if (library == nullptr) library = ::dlopen(name, RTLD_NOW | RTLD_LOCAL);
  if (library == nullptr)
    return fail(Errc::unsupported,
                fmt::format("multi-GPU peers require NCCL ({}); {}", ::dlerror(), kRemedy));
  Library found;
  const char* missing = nullptr;
  const auto find = [&](auto& function, const char* name) {
    function = reinterpret_cast<std::remove_reference_t<decltype(function)>>(::dlsym(library, name));
    if (function == nullptr) missing = name;
  };
  find(found.ncclGetErrorString, "ncclGetErrorString");
#define GOSSAMER_FIND(name, parameters) find(found.name, #name);
  GOSSAMER_NCCL_FUNCTIONS(GOSSAMER_FIND)
#undef GOSSAMER_FIND
  if (found.ncclGetVersion == nullptr || found.ncclGetVersion(&found.version) != kSuccess) found.version = 0;
  if (missing != nullptr || found.version < kVersionMin)
    return fail(
        Errc::unsupported,
        fmt::format("NCCL {} is too old{}; multi-GPU peers require version {} or later: {}",
                    version_text(found.version), missing ? fmt::format(" (no {})", missing) : "",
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
