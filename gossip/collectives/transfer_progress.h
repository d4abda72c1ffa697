// How far an operation of the engine has come. It serves only to inform the user.
#pragma once

#include <cstdint>

#include "base/ids.h"

namespace gossamer {

struct TransferProgress {
  enum class Kind : std::uint8_t {
    send,     // a message of Transfers
    receive,  // likewise
    average,  // counts the bytes of the vector, and not the traffic that they cause
    round,    // counts the received bytes
  };

  Kind kind = Kind::send;
  PeerId peer = 0;             // the other end of a message
  std::uint64_t id = 0;        // tells successive operations of one kind apart
  std::uint64_t done = 0;      // bytes
  std::uint64_t total = 0;     // bytes; 0 if unknown
  bool in_background = false;  // it is not part of the caller's current collective
};

}  // namespace gossamer
