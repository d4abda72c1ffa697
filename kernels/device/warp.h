// The Warp abstraction that device kernels are written against: 32 lanes executing in lockstep.
//
// A kernel is a struct that holds its arguments and defines warps(), the number of warps to launch, and
// operator()(Warp&, index), the work of one warp. Warp is a template parameter, so that host
// code can include the structs without CUDA. In its implementation (kernels/cuda/warp.cuh), each lane is a
// thread and a PerLane value is a register.
//
//   PerLane<T> v               one T per lane, accessed as v[lane]
//   each(f)                    runs f(lane) on every lane, followed by a warp barrier
//   once(f)                    runs f() on one lane
//   max(f)                     maximum of f(lane), as std::uint32_t
//   sum(f)                     sum of f(lane), in the tree order of kernels/reduce.h
//   ballot(f)                  mask whose bit `lane` is f(lane)
//   shuffle_xor(v, mask)       v[lane ^ mask] for each lane
//   broadcast(v, lane)         v[lane]
//   lane()                     the calling lane, for kernels in which all lanes run the same code throughout
//   shuffle(value, lane)       the `value` of that lane, which may differ between the calling lanes
//   exclusive_scan(f, &total)  exclusive prefix sum of f(lane), as std::uint32_t
//   add(p, n)                  atomic *p += n for an integer or a double; returns the old value
//   atomic_max(p, n)           atomic *p = max(*p, n)
//   atomic_or(p, bits)         atomic *p |= bits
//
// max, sum and ballot are collective: all lanes must call them, and all receive the same result.
#pragma once

namespace gossamer::device {

inline constexpr unsigned kLanes = 32;

}  // namespace gossamer::device
