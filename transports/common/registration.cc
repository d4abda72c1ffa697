#include "transports/common/registration.h"

#include <fmt/format.h>
#include <sys/resource.h>

namespace gossamer {

std::string registration_remedy(MemoryKind kind) {
  if (kind != MemoryKind::host)
    return "check dmesg, the GPUDirect RDMA driver (dma-buf or nvidia-peermem) and the GPU's free BAR1 "
           "memory "
           "(`nvidia-smi -q`)";
  rlimit limit{};
  if (::getrlimit(RLIMIT_MEMLOCK, &limit) != 0 || limit.rlim_cur == RLIM_INFINITY)
    return "check dmesg and the host's free memory";
  return fmt::format("this process may lock only {} KiB, so run `ulimit -l unlimited`", limit.rlim_cur >> 10);
}

}  // namespace gossamer
