// The processes that together form one peer, as seen by checkpoints and metrics.
#pragma once

#include <functional>
#include <string>
#include <vector>

#include "base/result.h"

namespace gossamer {

struct LocalGroup {
  std::size_t rank = 0;
  std::size_t size = 1;
  // Each process holds a different shard of the model (FSDP) instead of a full replica.
  bool sharded = false;
  // Blocking all-gather of small messages of any length, indexed by local rank. Required if size > 1.
  std::function<Result<std::vector<std::string>>(const std::string&)> collective = {};

  bool is_leader() const { return rank == 0; }
  Result<std::vector<std::string>> all_gather(const std::string& message) const {
    if (size == 1) return std::vector{message};
    return collective(message);
  }
};

}  // namespace gossamer
