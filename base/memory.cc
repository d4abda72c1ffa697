#include "base/memory.h"

#include <sys/mman.h>
#include <unistd.h>

#include <cstdint>

namespace gossamer {

void prefer_huge_pages(void* data, std::size_t size) {
  constexpr std::size_t kMinBytes = std::size_t{4} << 20;  // always contains an aligned 2 MiB page
  if (size < kMinBytes) return;
  const auto page = static_cast<std::uintptr_t>(::sysconf(_SC_PAGESIZE));
  const std::uintptr_t from = (reinterpret_cast<std::uintptr_t>(data) + page - 1) / page * page;
  const std::uintptr_t to = (reinterpret_cast<std::uintptr_t>(data) + size) / page * page;
  (void)::madvise(reinterpret_cast<void*>(from), to - from,
                  MADV_HUGEPAGE);  // advisory, so errors are ignored
}

}  // namespace gossamer
