// Forwards the non-inline libfabric functions to a library that is loaded on first use, so that Gossamer
// starts on hosts without libfabric.
#include <rdma/fabric.h>
#include <rdma/fi_errno.h>

#include <cstdint>
#include <cstdlib>
#include <cstring>
#include <filesystem>

#include "base/dynamic_library.h"
#include "transports/gpu_affinity.h"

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

}  // namespace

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
