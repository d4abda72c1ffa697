// A long transfer of data, as the user sees it.
#pragma once

#include <cstdint>
#include <limits>
#include <optional>
#include <string>

#include "base/ids.h"

namespace gossamer {

struct TransferStatus {
  std::string name;                 // such as "averaging gradients" or, with `peer`, "sending to"
  std::optional<PeerId> peer = {};  // the other end, if there is only one
  std::uint64_t done = 0;           // bytes
  std::uint64_t total = 0;          // bytes; 0 if unknown
  double left_s = std::numeric_limits<double>::quiet_NaN();  // NaN if unknown
};

}  // namespace gossamer
