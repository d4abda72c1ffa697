// CPU hint for spin-wait loops.
#pragma once

#if defined(__x86_64__) || defined(__i386__)
#include <immintrin.h>
#endif

namespace gossamer {

// Call between two polls of a shared variable. Otherwise contention for the cache line slows the writer, by
// about 20% if the cores share no cache. It also frees execution resources for a sibling hyperthread. Takes
// tens of nanoseconds.
inline void cpu_relax() {
#if defined(__x86_64__) || defined(__i386__)
  _mm_pause();
#elif defined(__aarch64__)
  asm volatile("isb" ::: "memory");  // `yield` does nothing on most ARM processors
#endif
}

}  // namespace gossamer
