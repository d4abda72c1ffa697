// Notices that several processes of a job train on the same GPU.
//
// Each process binds a Unix socket in the abstract namespace, whose name consists of the job and the GPU's
// UUID. That needs no collective, so it also covers the processes of different nodes on one host, and those
// that join an elastic run later. The kernel releases the name when a process exits. Containers that have
// their own network namespaces do not see each other's claims.
#pragma once

#include <string_view>

#include "base/file_descriptor.h"
#include "base/log.h"

namespace gossamer {

class GpuClaim {
 public:
  // Claims the CUDA device with this index until the object is destroyed. The second process of `job` that
  // claims a GPU logs a warning, and further ones do not repeat it.
  GpuClaim(int device, std::string_view job, Log& log);

 private:
  FileDescriptor socket_;
};

}  // namespace gossamer
