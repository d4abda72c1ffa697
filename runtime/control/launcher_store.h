// The store that a launcher offers to the processes it has started.  Through it rank 0 tells the others where
// they meet, before any of them is connected.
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
    torchrun,  // the TCPStore of PyTorch 2.1 and later; its host:port is `address`
    pmi,       // PMI-1, as MPICH and Intel MPI have it; `address` is the number of a descriptor
    pmix,      // as Open MPI has it; libpmix.so.2 is loaded when it is needed
  };
  Kind kind = Kind::none;
  std::string address;
};

// Returns the host:port that rank 0 brings.  All processes of the launcher call it equally often.  With
// torchrun, which may start all of them again, it returns only when a process listens there. Errors:
// timed_out; interrupted, if `interrupted` returns true, which is asked every 100 ms; unsupported: there is
// no such store here.
Result<std::string> exchange_rendezvous_address(const LauncherStore& store, PeerId rank, const std::string& rendezvous,
                                 Duration deadline, const std::function<bool()>& interrupted);

}  // namespace gossamer
