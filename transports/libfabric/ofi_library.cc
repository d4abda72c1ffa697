// Forwards the non-inline libfabric functions to a library that is loaded on first use, so that Gossamer
// starts on hosts without libfabric.
#include <dlfcn.h>
#include <rdma/fabric.h>
#include <rdma/fi_errno.h>

#include <algorithm>
#include <cstdint>
#include <cstdlib>
#include <cstring>
#include <filesystem>

#include "base/dynamic_library.h"
#include "transports/gpu_affinity.h"
#include "transports/libfabric/ofi_provider.h"

namespace {

const gossamer::Result<gossamer::DynamicLibrary>& libfabric() {
  static const auto library = [] {
    // On older kernels EFA otherwise aborts a process that forks, as PyTorch's data loaders do.
    if (gossamer::has_efa()) ::setenv("FI_EFA_FORK_SAFE", "1", 0);
    // With verbs on those kernels, a fork would detach the parent's buffers from the adapter.
    if (std::error_code error; !std::filesystem::is_empty(gossamer::kRdmaSysfs, error) && !error)
      ::setenv("RDMAV_FORK_SAFE", "1", 0);
    return gossamer::DynamicLibrary::open({"libfabric.so.1"});
  }();
  return library;
}

// Returns a libfabric function, or null if libfabric is not installed.
template <class Function>
Function* in_libfabric(const char* name) {
  return libfabric() ? libfabric()->find<Function>(name) : nullptr;
}

// True if libfabric lists its settings, and those of its CUDA support are not among them.
bool is_built_without_cuda() {
  const auto get_settings = in_libfabric<decltype(fi_getparams)>("fi_getparams");
  const auto free_settings = in_libfabric<decltype(fi_freeparams)>("fi_freeparams");
  fi_param* settings = nullptr;
  int count = 0;
  if (get_settings == nullptr || free_settings == nullptr || get_settings(&settings, &count) != 0)
    return false;
  const bool has_cuda = std::any_of(settings, settings + count, [](const fi_param& setting) {
    return std::strcmp(setting.name, "FI_HMEM_CUDA_USE_GDRCOPY") == 0;
  });
  if (settings != nullptr) free_settings(settings);
  return !has_cuda;
}

}  // namespace

std::string gossamer::ofi::explain_missing_cuda() {
  if (!libfabric()) return {};
  const char* const kinds = std::getenv("FI_HMEM");
  if (kinds != nullptr && *kinds != '\0' && std::strstr(kinds, "cuda") == nullptr)
    return "FI_HMEM does not list cuda";
  if (is_built_without_cuda())
    return libfabric()->path() +
           " was not configured --with-cuda; use the libfabric of the EFA installer, of HPE or of your site";
  // Unless it is linked with the CUDA runtime, libfabric opens it under this name, with the loader's search.
  if (in_libfabric<void()>("cudaMemcpy") != nullptr || ::dlopen("libcudart.so", RTLD_NOW) != nullptr)
    return {};
  return std::string("libfabric cannot load the CUDA runtime: ") + ::dlerror() +
         "; pip does not install it under that name, so add a CUDA toolkit's libraries to LD_LIBRARY_PATH";
}

extern "C" {

std::uint32_t fi_version() {
  static const auto real = in_libfabric<decltype(fi_version)>("fi_version");
  return real != nullptr ? real() : 0;
}

int fi_getinfo(std::uint32_t version, const char* node, const char* service, std::uint64_t flags,
               const fi_info* hints, fi_info** info) {
  static const auto real = in_libfabric<decltype(fi_getinfo)>("fi_getinfo");
  return real != nullptr ? real(version, node, service, flags, hints, info) : -FI_ENOSYS;
}

void fi_freeinfo(fi_info* info) {
  static const auto real = in_libfabric<decltype(fi_freeinfo)>("fi_freeinfo");
  if (real != nullptr) real(info);
}

fi_info* fi_dupinfo(const fi_info* info) {
  static const auto real = in_libfabric<decltype(fi_dupinfo)>("fi_dupinfo");
  return real != nullptr ? real(info) : nullptr;
}

int fi_fabric(fi_fabric_attr* attributes, fid_fabric** fabric, void* context) {
  static const auto real = in_libfabric<decltype(fi_fabric)>("fi_fabric");
  return real != nullptr ? real(attributes, fabric, context) : -FI_ENOSYS;
}

const char* fi_strerror(int error) {
  static const auto real = in_libfabric<decltype(fi_strerror)>("fi_strerror");
  return real != nullptr ? real(error) : std::strerror(error);
}

}  // extern "C"
