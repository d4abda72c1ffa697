// Instantiates every kernel for FiberWarp.
#include "tests/kernels/fiber_stream.h"

#include "tests/kernels/fiber_warp.h"

namespace gossamer::testing {

void FiberStream::launch(const device::Work& work) {
  launched_.insert(work.index());
  const auto run = [](const auto& kernel) {
    FiberWarp::launch(kernel.warps(), [&](FiberWarp& warp, std::uint64_t index) { kernel(warp, index); });
  };
  std::visit([&](const auto& item) { device::with_kernel(item, run); }, work);
}

}  // namespace gossamer::testing
