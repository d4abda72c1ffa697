// The NCCL functions that NodeGroup uses, loaded on first use.
//
// They are declared here so that the build does not need NCCL. tests/runtime/node/fake_nccl.cc checks the
// declarations against NVIDIA's nccl.h where it is installed.
#pragma once

#include <climits>
#include <cstddef>
#include <string>

#include "base/result.h"

namespace gossamer::nccl {

using Status = int;          // ncclResult_t
using Communicator = void*;  // ncclComm_t
using CudaStream = void*;    // cudaStream_t

inline constexpr Status kSuccess = 0;
inline constexpr Status kInProgress = 7;
inline constexpr int kFloat32 = 7;         // ncclDataType_t
inline constexpr int kSum = 0;             // ncclRedOp_t
inline constexpr int kVersionMin = 21400;  // first version with non-blocking communicators

struct UniqueId {
  char bytes[128];
};

// The first fields of ncclConfig_t. `size` and `version` tell the library that there are no more.
struct Config {
  std::size_t size = sizeof(Config);
  unsigned magic = 0xcafebeef;
  unsigned version = kVersionMin;
  int blocking = 0;
  int cluster_size = INT_MIN;  // NCCL_CONFIG_UNDEF_INT
};

#define GOSSAMER_NCCL_FUNCTIONS(FUNCTION)                                                               \
  FUNCTION(ncclGetVersion, (int* version))                                                              \
  FUNCTION(ncclGetUniqueId, (UniqueId*))                                                                \
  FUNCTION(ncclCommInitRankConfig, (Communicator*, int ranks, UniqueId, int rank, Config*))             \
  FUNCTION(ncclCommGetAsyncError, (Communicator, Status*))                                              \
  FUNCTION(ncclCommFinalize, (Communicator))                                                            \
  FUNCTION(ncclCommDestroy, (Communicator))                                                             \
  FUNCTION(ncclCommAbort, (Communicator))                                                               \
  FUNCTION(ncclAllReduce,                                                                               \
           (const void* from, void* to, std::size_t count, int type, int op, Communicator, CudaStream)) \
  FUNCTION(ncclAllGather,                                                                               \
           (const void* from, void* to, std::size_t count, int type, Communicator, CudaStream))         \
  FUNCTION(ncclBroadcast,                                                                               \
           (const void* from, void* to, std::size_t count, int type, int root, Communicator, CudaStream))

struct Library {
#define GOSSAMER_DECLARE(name, parameters) Status(*name) parameters = nullptr;
  GOSSAMER_NCCL_FUNCTIONS(GOSSAMER_DECLARE)
#undef GOSSAMER_DECLARE
  const char* (*ncclGetErrorString)(Status) = nullptr;
  int version = 0;
};

// Loads NCCL, preferring a copy that is already in the process, such as PyTorch's. Errors: unsupported.
Result<const Library*> load();
// Loads the library with the given name. Exposed for tests.
Result<Library> open(const char* name);

std::string version_text(int version);  // formats 22809 as "2.28.9"

}  // namespace gossamer::nccl
