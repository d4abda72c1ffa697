#include "kernels/cuda/nvtx.h"

#include <cstdio>

#ifdef GOSSAMER_HAVE_NVTX
#include <nvtx3/nvToolsExt.h>  // header-only; a profiler injects the implementation
#endif

namespace gossamer {

#ifdef GOSSAMER_HAVE_NVTX
NvtxRange::NvtxRange(const char* name) {
  // NVTX's own lazy initialization writes its function pointers while other threads read them.
  [[maybe_unused]] static const bool initialized = (nvtxInitialize(nullptr), true);
  char text[64];
  std::snprintf(text, sizeof text, "gossamer::%s", name);
  nvtxRangePushA(text);
}
NvtxRange::~NvtxRange() { nvtxRangePop(); }
#else
NvtxRange::NvtxRange(const char*) {}
NvtxRange::~NvtxRange() = default;
#endif

}  // namespace gossamer
