// The copy of a gradient that ExactSteps averages during the backward pass.
//
// No round runs at that time, so the copy lives in the engine's snapshots, if it has any. Only what does
// not fit there is allocated.
#pragma once

#include <vector>

#include "kernels/buffer.h"
#include "runtime/group/data_plane/data_plane.h"

namespace gossamer {

class GradientCopy {
 public:
  // The reference must outlive this object.
  explicit GradientCopy(DataPlane& data) : data_(data) {}

  // Makes room for a gradient with the size and the types of `layout`, whose memory is not accessed. The
  // engine must no longer be using the previous copy.
  Result<> prepare(VectorView layout);
  VectorView view() const { return VectorView(segments_); }
  // The number of elements at the beginning that have not been added.
  std::size_t missing() const { return missing_; }

  // Copies `part` to the end of the missing elements, on the part's own stream. For device memory, returns a
  // function that tells whether the copy has finished; pass it to PipelinedAllReduce::provide().
  std::function<bool()> add(const Vector& part);
  void release() { extra_ = {}; }

 private:
  DataPlane& data_;
  std::vector<VectorSegment> segments_;
  Buffer<float> extra_;
  std::size_t missing_ = 0;
};

}  // namespace gossamer
