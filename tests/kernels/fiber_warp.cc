#include "tests/kernels/fiber_warp.h"

#include <sanitizer/tsan_interface.h>

#include <iterator>

// Saves the callee-saved registers and the stack pointer, and continues on another stack. swapcontext() would
// make a system call for each of the millions of switches.
extern "C" void gossamer_switch_stack(void** from, void* to);
asm(R"(
  .pushsection .text
gossamer_switch_stack:
  .irp saved, rbp, rbx, r12, r13, r14, r15
  push %\saved
  .endr
  mov %rsp, (%rdi)
  mov %rsi, %rsp
  .irp saved, r15, r14, r13, r12, rbx, rbp
  pop %\saved
  .endr
  ret
  .popsection
)");

namespace gossamer::testing {
namespace {

using device::kLanes;

constexpr unsigned kSavedRegisters = 6;
// The cost of a barrier grows with the number of fibers.
constexpr unsigned kDistinctWarps = 3;

struct Fiber {
  void* stack_pointer;
  void* sanitizer_state;
};

struct WarpFibers {
  Fiber lanes[kLanes];
  std::uint64_t barriers[2];  // by phase; only their addresses are used
  alignas(16) void* stacks[kLanes][1 << 14];
};

struct Launch {
  const FiberWarp::Kernel* kernel;
  std::uint64_t index;       // of the running warp
  std::uint64_t begin, end;  // only their addresses are used
};

Fiber host_fiber;
WarpFibers all_warps[kDistinctWarps];
unsigned started_fibers = 0;
Launch running;

template <class T>
T shared_values[2][kLanes];  // by phase

WarpFibers& running_warp() { return all_warps[running.index % kDistinctWarps]; }

void switch_fiber(Fiber& from, const Fiber& to) {
  __tsan_switch_to_fiber(to.sanitizer_state, __tsan_switch_to_fiber_no_sync);
  gossamer_switch_stack(&from.stack_pointer, to.stack_pointer);
}

[[noreturn]] void run_lane() {
  const unsigned lane = started_fibers++ % kLanes;
  Fiber* const lanes = running_warp().lanes;
  for (;;) {
    __tsan_acquire(&running.begin);
    FiberWarp warp(lane);
    (*running.kernel)(warp, running.index);
    __tsan_release(&running.end);
    switch_fiber(lanes[lane], lane + 1 < kLanes ? lanes[lane + 1] : host_fiber);
  }
}

void create_fibers() {
  host_fiber.sanitizer_state = __tsan_get_current_fiber();
  for (WarpFibers& warp : all_warps)
    for (unsigned lane = 0; lane < kLanes; ++lane) {
      // The first switch returns into run_lane(), with the stack aligned as after a call.
      void** const return_address = std::end(warp.stacks[lane]) - 2;
      *return_address = reinterpret_cast<void*>(run_lane);
      warp.lanes[lane] = {return_address - kSavedRegisters, __tsan_create_fiber(0)};
    }
}

}  // namespace

void FiberWarp::launch(std::uint64_t warps, const Kernel& kernel) {
  if (host_fiber.sanitizer_state == nullptr) create_fibers();
  running.kernel = &kernel;
  __tsan_release(&running.begin);
  for (running.index = 0; running.index < warps; ++running.index)
    switch_fiber(host_fiber, running_warp().lanes[0]);
  __tsan_acquire(&running.end);
}

void FiberWarp::wait_for_all_lanes() {
  Fiber* const lanes = running_warp().lanes;
  switch_fiber(lanes[lane_], lanes[(lane_ + 1) % kLanes]);
}

void FiberWarp::barrier() {
  phase_ ^= 1;
  void* const address = &running_warp().barriers[phase_];
  __tsan_release(address);
  wait_for_all_lanes();
  __tsan_acquire(address);
}

template <class T>
void FiberWarp::share(T value) {
  phase_ ^= 1;
  shared_values<T>[phase_][lane_] = value;
  wait_for_all_lanes();
}

template <class T>
T FiberWarp::value_of(unsigned lane) const {
  return shared_values<T>[phase_][lane];
}

template <class T>
T FiberWarp::total_of(unsigned lanes) const {
  T sums[kLanes];
  for (unsigned lane = 0; lane < kLanes; ++lane) sums[lane] = lane < lanes ? value_of<T>(lane) : T{};
  for (unsigned width = kLanes / 2; width > 0; width /= 2)
    for (unsigned lane = 0; lane < width; ++lane) sums[lane] += sums[lane + width];
  return sums[0];
}

std::uint32_t FiberWarp::largest() const {
  std::uint32_t result = 0;
  for (const std::uint32_t value : shared_values<std::uint32_t>[phase_])
    if (value > result) result = value;
  return result;
}

#define GOSSAMER_INSTANTIATE(T)                      \
  template void FiberWarp::share(T);                 \
  template T FiberWarp::value_of<T>(unsigned) const; \
  template T FiberWarp::total_of<T>(unsigned) const
GOSSAMER_INSTANTIATE(std::int32_t);
GOSSAMER_INSTANTIATE(std::uint32_t);
GOSSAMER_INSTANTIATE(std::uint64_t);
GOSSAMER_INSTANTIATE(float);
GOSSAMER_INSTANTIATE(double);
#undef GOSSAMER_INSTANTIATE

}  // namespace gossamer::testing
