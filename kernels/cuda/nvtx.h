// NVTX ranges, which Nsight Systems shows on the timeline of a thread.
#pragma once

namespace gossamer {

// Names its lifetime "gossamer::NAME". Has no effect without a profiler, or in a build without CUDA.
class NvtxRange {
 public:
  explicit NvtxRange(const char* name);
  ~NvtxRange();
  NvtxRange(const NvtxRange&) = delete;
  NvtxRange& operator=(const NvtxRange&) = delete;
};

}  // namespace gossamer
