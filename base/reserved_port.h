// Reserves a loopback TCP port for the lifetime of the object. The socket is bound but not listening, so a
// socket with SO_REUSEADDR can still listen on the port, while the kernel will not assign it to another
// program.
#pragma once

#include <cstdint>

#include "base/file_descriptor.h"
#include "base/result.h"

namespace gossamer {

struct ReservedPort {
  FileDescriptor socket;
  std::uint16_t number = 0;
};

// Prefers ports outside the ephemeral range, where an unrelated outgoing connection could take the port and
// make listen() fail.
Result<ReservedPort> reserve_port();

}  // namespace gossamer
