// Splits a sweep into shards that run independently, for example as the tasks of a Slurm job array.
#pragma once

#include <string_view>
#include <vector>

#include "sweep/cells.h"

namespace gossamer::sweep {

struct Shard {
  std::size_t index = 0, count = 1;
};

// Parses "INDEX/COUNT", where 0 <= INDEX < COUNT.
Result<Shard> parse_shard(std::string_view text);

// Returns the accepted cells that belong to `shard`. Cells that share a hyperparameter search, or that differ
// only in their network, belong to the same shard so that their common trials run once.
std::vector<Cell> select_shard(const SweepFile& file, const std::vector<Cell>& cells, Shard shard);

}  // namespace gossamer::sweep
