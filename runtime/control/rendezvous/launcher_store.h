// Clients for the key-value stores of launchers, through which rank 0 publishes the rendezvous address.
#pragma once

#include <cstdint>
#include <functional>
#include <string>

#include "base/clock.h"
#include "base/ids.h"
#include "base/result.h"

namespace gossamer {

struct LauncherStore {
  enum class Kind : std::uint8_t {
    none,
    torchrun,  // TCPStore (PyTorch 2.1 or later); `address` is host:port
    pmi,       // PMI-1 (MPICH, Intel MPI); `address` is a file descriptor number
    pmix,      // PMIx (Open MPI); libpmix.so.2 is loaded on demand
  };
  Kind kind = Kind::none;
  std::string address;
};

// Returns the `rendezvous` argument of rank 0. This is a collective call for all processes of the job. Under
// torchrun, the other ranks return only once rank 0 is listening. Polls `interrupted` every 100 ms.
//
// Errors: timed_out, interrupted, io, or unsupported if the store is unavailable.
Result<std::string> exchange_rendezvous_address(const LauncherStore& store, PeerId rank,
                                                const std::string& rendezvous, Duration timeout,
                                                const std::function<bool()>& interrupted);

}  // namespace gossamer
